"""The guides teach: they are short, hold few tables, and describe only today's product."""

import re

import pytest

from tests.docs.pages import FENCE, name_of
from tests.project.tree import ROOT

WORDS_MAX = 1_500
GUIDES = sorted((ROOT / "docs").glob("*.md"))
EARLIER_RELEASES = re.compile(
    r"(earlier|previous|older|former) (release|version of FlowFabric)|\bformats? [1-5]\b|store format",
    re.IGNORECASE,
)
HEADER = re.compile(r"^\|(.*?)\|.*\n\| *:?---", re.MULTILINE)


def visible(page):
    return re.sub(r"<!--.*?-->", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def prose(page):
    """Return a page's text without its code and the targets of its links."""
    return re.sub(r"`[^`]*`|\]\([^)]*\)", "", FENCE.sub("", visible(page)))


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


@pytest.mark.parametrize("page", [page for page in GUIDES if page.name != "upgrading.md"], ids=name_of)
def test_only_the_upgrade_page_speaks_of_earlier_releases(page):
    assert EARLIER_RELEASES.search(visible(page)) is None


@pytest.mark.parametrize("page", [page for page in GUIDES if page.name != "index.md"], ids=name_of)
def test_a_guide_calls_a_unit_of_work_a_run(page):
    assert re.findall(r"(?<!durable )\bexecutions?\b", prose(page), re.IGNORECASE) == []
