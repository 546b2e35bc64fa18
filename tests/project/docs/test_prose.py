"""The manual is short, has one vocabulary, and speaks of the past only where it explains upgrades."""

import re
from collections import Counter

import pytest

from tests.project.docs.pages import FENCE, PAGES, name_of, prose, visible
from tests.project.tree import ROOT
from tools.build import PAGES as GENERATED
from tools.build import REFERENCE

CHANGELOG_WORDS_MAX = 400
README_WORDS_MAX = 900
CONTRACT_WORDS_MAX = 450
ESSENTIALS_WORDS_MAX = 900

WRITTEN = [page for page in sorted(REFERENCE.glob("*.md")) if page.name not in GENERATED]
GUIDES = sorted((ROOT / "docs").glob("*.md"))
FOR_USERS = [page for page in PAGES if "contributing" not in name_of(page).lower()]
EARLIER_RELEASES = re.compile(
    r"(earlier|previous|older|former) (release|version of FlowFabric)|\bformats? [1-6]\b|store format",
    re.IGNORECASE,
)


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text(encoding="utf-8").split()) <= README_WORDS_MAX


def test_the_essentials_are_short():
    assert len((ROOT / "docs/essentials.md").read_text(encoding="utf-8").split()) <= ESSENTIALS_WORDS_MAX


def test_no_two_pages_have_the_same_title():
    titles = Counter(re.search("(?m)^# .*", visible(page))[0] for page in (ROOT / "docs").rglob("*.md"))
    assert [title for title, count in titles.items() if count > 1] == []


def test_the_contract_is_short():
    text = FENCE.sub("", (ROOT / "docs/contract.md").read_text(encoding="utf-8"))
    assert len(text.split()) <= CONTRACT_WORDS_MAX


def test_the_readmes_ratios_are_those_of_the_benchmarks_page():
    table = "".join(re.findall(r"(?m)^\|.*", visible(ROOT / "README.md")))
    ratios = re.findall(r"(\w+) (\d+\.\d+)", table)
    assert {peer for peer, _ in ratios} == {"Celery", "DBOS", "dramatiq", "pgqueuer", "taskiq"}
    for peer, ratio in ratios:
        pattern = rf"{peer}.*\| {re.escape(ratio)} \||{re.escape(ratio)} against {peer}"
        assert re.search(pattern, visible(REFERENCE / "benchmarks.md")), (peer, ratio)
    slower = re.findall(r"\d+\.\d+", "".join(re.findall(r"\*\*.*?\*\*", table)))
    assert slower == [ratio for _, ratio in ratios if float(ratio) < 1]


def test_the_changelog_is_short_apart_from_its_upgrade_steps_and_links_to_the_upgrade_page():
    text = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    features = re.sub(r"(?ms)^### Upgrade steps$.*?(?=^###? )", "", text)
    assert len(features.split()) <= CHANGELOG_WORDS_MAX
    assert "(docs/upgrading.md)" in text


@pytest.mark.slow
def test_only_the_pages_on_upgrades_speak_of_earlier_releases():
    pages = [ROOT / "README.md", *GUIDES, *WRITTEN]
    found = {page.name for page in pages if EARLIER_RELEASES.search(visible(page))}
    assert found == {"compatibility.md", "older-stores.md", "upgrading.md"}


def test_the_promise_of_compatibility_is_short():
    assert len((ROOT / "docs/compatibility.md").read_text(encoding="utf-8").split()) < 400


@pytest.mark.parametrize("page", FOR_USERS, ids=name_of)
def test_a_page_calls_a_unit_of_work_a_run(page):
    assert re.findall(r".{0,30}(?<!durable )\bexecutions?\b", prose(page), re.IGNORECASE) == []
