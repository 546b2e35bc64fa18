"""Every code block of the manual works."""

import pytest

from flowfabric.util.warning_codes import Code
from tests.project.docs.pages import PAGES, blocks, name_of
from tests.project.docs.running import calls_of_the_command, parse_commands, read_documents, with_needs

SHOWN_MISTAKES = {"docs/how-it-works.md": {"argument_changed"}}


@pytest.mark.slow
@pytest.mark.parametrize("page", [with_needs(page) for page in PAGES if blocks(page, "python")], ids=name_of)
async def test_the_python_of_a_page_runs(page, run_page, caplog):
    await run_page(page)
    warned = {str(code) for code in Code if f"[{code}]" in caplog.text} - {"storage_unsafe"}
    assert warned == SHOWN_MISTAKES.get(name_of(page), set()), caplog.text


@pytest.mark.parametrize("page", [page for page in PAGES if any(calls_of_the_command(page))], ids=name_of)
def test_the_command_line_takes_the_commands_of_a_page(page):
    parse_commands(page)


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "json", "toml")], ids=name_of)
def test_the_documents_of_a_page_can_be_read(page):
    read_documents(page)


@pytest.mark.parametrize(
    "code", ["assert await sleep(0)", "# shop.py\nassert False", "# tools/build.py\nnot in there"]
)
async def test_a_wrong_block_fails_its_page(code, run_page, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"```python\nfrom asyncio import sleep\n```\n\n```python\n{code}\n```\n")
    with pytest.raises(AssertionError):
        await run_page(page)
