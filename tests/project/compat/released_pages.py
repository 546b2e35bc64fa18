"""The code blocks of a release's pages work. ``programs.py`` runs these tests in a tree that has those pages.

Unlike today's pages, they may cause warnings.
"""

import pytest

from tests.project.docs.pages import PAGES, blocks, name_of
from tests.project.docs.running import calls_of_the_command, parse_commands, read_documents, with_needs

RELEASED = [page for page in PAGES if name_of(page).startswith(("README.md", "docs/", "examples/"))]


@pytest.mark.parametrize(
    "page", [with_needs(page) for page in RELEASED if blocks(page, "python")], ids=name_of
)
async def test_the_python_runs(page, run_page):
    await run_page(page)


@pytest.mark.parametrize("page", [page for page in RELEASED if any(calls_of_the_command(page))], ids=name_of)
def test_the_command_line_takes_the_commands(page):
    parse_commands(page)


@pytest.mark.parametrize("page", [page for page in RELEASED if blocks(page, "json", "toml")], ids=name_of)
def test_the_documents_can_be_read(page):
    read_documents(page)
