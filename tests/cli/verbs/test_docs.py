"""`flowfabric docs` lists, prints and searches the manual."""

import json
import re

import pytest

from flowfabric.cli import main
from flowfabric.cli.verbs.docs import PASSAGES_MAX
from flowfabric.util import manual
from tests.project.tree import project_texts


@pytest.fixture
def docs(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments, code=0):
        assert main(["docs", *arguments]) == code
        return capsys.readouterr()

    return run


def test_the_list_begins_with_the_essentials_and_no_store_is_opened(docs, tmp_path):
    lines = docs().out.splitlines()
    assert lines[0].split() == ["essentials", "Essentials"]
    assert {"retries", "reference/api"} <= {line.split()[0] for line in lines}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["retries", "Retries", "retries.md", "docs/retries.md"])
def test_a_page_is_printed_without_its_hidden_code(docs, name):
    text = docs(name).out
    assert text.startswith("# Retries\n")
    assert "```python" in text
    assert "<!--" not in text


def test_a_reference_page_needs_no_folder_and_a_section_has_its_subsections(docs):
    text = docs("api#api-task").out
    assert text.startswith("### Task\n")
    assert "\n#### Task.sleep\n" in text
    assert "\n### " not in text


@pytest.mark.subprocess
def test_every_address_in_the_code_the_deployment_files_and_the_pages_can_be_printed(docs):
    address = re.compile(r"flowfabric docs ([a-z][\w/#-]+)|\b(docs/(?!contributing)[\w/-]+\.md(?:#[\w-]+)?)")
    shipped = ("src/", "deploy/", "docs/", "examples/", "README.md")
    found = {
        command or path
        for name, text in project_texts()
        if name.startswith(shipped) and not name.startswith("docs/contributing")
        for command, path in address.findall(text)
    }
    assert {"essentials", "configuration", "docs/monitoring.md"} <= found
    for one in found:
        assert docs(one).out.startswith("#"), one


@pytest.mark.parametrize("name", ["changelog", "../CHANGELOG.md"])
def test_the_changelog_can_be_printed(docs, name):
    assert "\n### Upgrade steps\n" in docs(name).out


def test_all_sections_with_one_anchor_are_printed(docs):
    assert docs("api#api-once").out.count("### once\n") == 2


@pytest.mark.slow
def test_the_target_of_every_link_between_pages_can_be_printed():
    pages = manual.manual_pages()
    anchors = {
        name: {"", *(anchor for section in page.sections() for anchor in section.anchors)}
        for name, page in pages.items()
    }
    links = [link for page in pages.values() for link in re.findall(r"\]\((\S+?)\.md#?(\S*?)\)", page.text())]
    inside = [(name, anchor) for name, anchor in links if not name.startswith(("../", "contributing/"))]
    assert len(inside) > 500
    assert [(name, anchor) for name, anchor in inside if anchor not in anchors[name]] == []


@pytest.mark.slow
def test_a_search_prints_passages_with_every_word_under_an_address_that_can_be_printed(docs):
    rows = list(map(json.loads, docs("--search", "UNDO shielded", "--json").out.splitlines()))
    assert "steps" in {row["page"] for row in rows}
    for row in rows[:3]:
        assert row["text"] in docs(f"{row['page']}#{row['section']}").out


@pytest.fixture
def search(docs, tmp_path, monkeypatch):
    """Return a function that searches a manual of one guide and one reference page."""
    monkeypatch.setattr(manual, "_FOLDERS", [tmp_path])
    (tmp_path / "reference").mkdir()

    def search(text, guide, reference=""):
        (tmp_path / "essentials.md").write_text(f"# A\n\n{guide}\n")
        (tmp_path / "reference" / "api.md").write_text(f"# B\n\n{reference}\n")
        printed = docs("--search", text, "--json")
        return [json.loads(line)["text"] for line in printed.out.splitlines()]

    return search


def test_a_search_finds_one_row_item_or_paragraph_and_ignores_the_targets_of_links(search):
    page = "One\n`fox`.\n\n- hen\n- fox\n  runs\n\n| fox |\n| hen |\n\n[hen](fox.md)\n\n## Fox\n\nx\n\ny"
    heading, *others = search("fox", page)
    assert (heading, sorted(others)) == ("x", ["- fox\n  runs", "One\n`fox`.", "| fox |"])


@pytest.mark.parametrize(
    ("text", "found"),
    [
        pytest.param("late", ["A late run."], id="no part of a word"),
        pytest.param("RETRYING", ["It retries steps."], id="another form"),
        pytest.param("How do I retry a step?", ["It retries steps."], id="a question"),
        pytest.param("late run", ["A late run."], id="only passages with all words"),
        pytest.param("late zebra", ["A late run."], id="else those with some"),
        pytest.param('"late OR NOT (.* text:', ["A late run."], id="no operators"),
        pytest.param("zebra", [], id="nothing"),
        pytest.param("???", [], id="no word"),
    ],
)
def test_a_search_matches_words(search, text, found):
    assert search(text, "Run a template.\n\nA late run.\n\nIt retries steps.") == found


@pytest.mark.central
@pytest.mark.parametrize(
    ("word", "name"),
    [
        ("late", "acks_late"),
        ("wait_for", "wait_for_note"),
        ("hmac", "FF_WAITPOINT_HMAC_SECRET"),
        ("Exceeded", "BudgetExceeded"),
        ("postgres", "PostgreSQL"),
    ],
)
def test_a_part_of_a_name_is_found_after_the_whole_word(search, word, name):
    assert search(word, f"{name}\n\nNothing.", f"Here is {word} itself.") == [f"Here is {word} itself.", name]


def test_a_search_puts_guides_first_and_then_the_best_match(search):
    guide = ["The dead letter is kept.", "The letter is kept dead.", *"uvwxyz"]
    found = search("dead letter", "\n\n".join(reversed(guide)), "## Dead letter\n\nDead letter.")
    assert found == [*guide[:2], "Dead letter."]


@pytest.mark.slow
def test_a_search_says_when_no_passage_has_all_the_words(docs):
    assert "these have some" in docs("--search", "retry zebra").err
    assert "no passage has all the words of 'zebra'\n" in docs("--search", "zebra").err


@pytest.mark.slow
def test_a_search_names_the_pages_that_it_leaves_out_and_is_whole_within_a_page(docs):
    printed = docs("--search", "step")
    assert len(re.findall(r"(?m)^\S+#\S+:$", printed.out)) == PASSAGES_MAX
    assert "reference/api" in printed.err
    assert docs("api", "--search", "step").out.count("\nreference/api#") > PASSAGES_MAX
    assert len(docs("--search", "step", "--json").out.splitlines()) > PASSAGES_MAX


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["retrys"], "Did you mean retries?"),
        (["reference/retries"], "Did you mean retries?"),
        (["retries#nothing"], "has no section"),
        (["../README.md"], "is not installed"),
        (["--search", " "], "is empty"),
    ],
)
def test_a_mistake_gets_advice(docs, arguments, advice):
    assert advice in docs(*arguments, code=2).err


def test_an_installation_without_the_manual_says_so(docs, monkeypatch):
    monkeypatch.setattr(manual, "_FOLDERS", [])
    assert "lacks the manual" in docs(code=2).err
