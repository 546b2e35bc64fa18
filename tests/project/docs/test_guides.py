"""The manual has one short page for each subject, and few tables."""

import re

import pytest

from tests.project.docs.pages import name_of, visible, words_of
from tests.project.tree import ROOT
from tools.build import PAGES as GENERATED

PAGE_WORDS_MAX = 2_000
MANUAL_WORDS_MAX = 70_000
GUIDES = sorted((ROOT / "docs").glob("*.md"))
REFERENCE = sorted((ROOT / "docs" / "reference").glob("*.md"))
MANUAL = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
WRITTEN = [page for page in MANUAL if not (page in REFERENCE and page.name in GENERATED)]
HEADER = re.compile(r"^\|(.*?)\|.*\n\| *:?---", re.MULTILINE)


@pytest.mark.parametrize("page", [page for page in GUIDES + REFERENCE if page in WRITTEN], ids=name_of)
def test_a_page_for_users_is_short(page):
    assert len(words_of(page)) <= PAGE_WORDS_MAX


def test_all_written_pages_together_are_short():
    assert sum(len(words_of(page)) for page in WRITTEN) <= MANUAL_WORDS_MAX


def test_no_subject_has_a_second_page():
    assert {page.name for page in GUIDES} & {page.name for page in REFERENCE} == set()


@pytest.mark.parametrize("page", GUIDES, ids=name_of)
def test_a_guide_has_no_table_of_cases(page):
    headers = [header.strip().lower() for header in HEADER.findall(visible(page))]
    assert [header for header in headers if re.match(r"(case|if|when|situation)s?\b", header)] == []


def test_tables_hold_at_most_a_fifth_of_the_guides_words():
    lines = [line for page in GUIDES for line in visible(page).splitlines()]
    in_tables = sum(len(line.split()) for line in lines if line.startswith("|"))
    assert in_tables <= sum(len(line.split()) for line in lines) / 5
