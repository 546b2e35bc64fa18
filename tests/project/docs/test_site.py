"""The site's navigation has every page, and links to files outside `docs/` work on the site."""

import sys
from types import SimpleNamespace

import pytest
import yaml

from tests.project.tree import ROOT
from tools import site_hook

CONFIG = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
DOCS = sorted(page.relative_to(ROOT).as_posix() for page in (ROOT / "docs").rglob("*.md"))


def pages_in(navigation):
    if isinstance(navigation, str):
        return [navigation]
    entries = navigation.values() if isinstance(navigation, dict) else navigation
    return [page for entry in entries for page in pages_in(entry)]


def rewritten(markdown, uri):
    return site_hook.on_page_markdown(markdown, SimpleNamespace(file=SimpleNamespace(src_uri=uri)))


def test_every_page_is_in_the_navigation_once():
    listed = [page for page in pages_in(CONFIG["nav"]) if not page.startswith(site_hook.OUTSIDE)]
    assert sorted(f"docs/{page}" for page in listed) == DOCS


@pytest.mark.slow
def test_the_hook_adds_every_outside_page_of_the_navigation():
    added = {site_hook.site_path(path) for path in site_hook.linked_outside(DOCS)}
    assert {page for page in pages_in(CONFIG["nav"]) if page.startswith(site_hook.OUTSIDE)} <= added
    assert "repository/examples/saga.py.md" in added  # linked only from examples/README.md


def test_links_into_and_out_of_docs_are_rewritten_except_in_code():
    assert rewritten("[a](../../CONTRIBUTING.md#tests)", "reference/x.md") == (
        "[a](../repository/CONTRIBUTING.md#tests)"
    )
    assert rewritten("[a](../docs/stores.md) [b](saga.py)", "repository/examples/README.md") == (
        "[a](../../stores.md) [b](saga.py.md)"
    )
    unchanged = "[a](https://example.com/a) [b](#c) [c](stores.md)\n```python\nx[0](../y)\n```\n"
    assert rewritten(unchanged, "index.md") == unchanged


def test_docs_holds_only_pages_and_pictures():
    files = [
        path for path in (ROOT / "docs").rglob("*") if path.is_file() and "__pycache__" not in path.parts
    ]
    assert [path.name for path in files if path.suffix not in (".md", ".png", ".svg")] == []


@pytest.mark.slow
def test_the_plain_text_files_begin_with_the_essentials_and_cover_every_page(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.path", [*sys.path])
    site_hook.on_post_build({"site_dir": tmp_path})
    index, whole = ((tmp_path / name).read_text(encoding="utf-8") for name in ("llms.txt", "llms-full.txt"))
    essentials = (ROOT / "docs/essentials.md").read_text(encoding="utf-8")
    assert index.startswith(essentials)
    assert whole.startswith(essentials)
    for path in {path.removeprefix("docs/") for path in DOCS if "contributing" not in path} - {
        "essentials.md"
    }:
        assert f"]({path})" in index
        assert f"<!-- {path} -->" in whole
        assert (tmp_path / path).is_file()
