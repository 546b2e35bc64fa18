"""The guides teach: they are short, and hold few tables."""

import re

import pytest

from tests.project.docs.pages import name_of, visible
from tests.project.tree import ROOT

WORDS_MAX = 1_500
GUIDES = sorted((ROOT / "docs").glob("*.md"))
HEADER = re.compile(r"^\|(.*?)\|.*\n\| *:?---", re.MULTILINE)


@pytest.mark.parametrize("page", GUIDES, ids=name_of)
def test_a_guide_is_short(page):
    assert len(page.read_text(encoding="utf-8").split()) <= WORDS_MAX


@pytest.mark.parametrize("page", GUIDES, ids=name_of)
def test_a_guide_has_no_table_of_cases(page):
    headers = [header.strip().lower() for header in HEADER.findall(visible(page))]
    assert [header for header in headers if re.match(r"(case|if|when|situation)s?\b", header)] == []


def test_tables_hold_at_most_a_fifth_of_the_guides_words():
    lines = [line for page in GUIDES for line in visible(page).splitlines()]
    in_tables = sum(len(line.split()) for line in lines if line.startswith("|"))
    assert in_tables <= sum(len(line.split()) for line in lines) / 5
