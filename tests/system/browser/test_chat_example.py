"""The chat example, as its user sees it."""

import asyncio
import os
import re
import sys
from contextlib import asynccontextmanager

import httpx
import pytest
from playwright.async_api import expect

from tests.project.tree import ROOT
from tests.support.ports import free_port

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

RECORD_ANSWERS = """() => {
    window.answers = new Set();
    const list = document.querySelector("ol");
    new MutationObserver((changes) => changes.forEach((change) => {
        if (change.target !== list) change.addedNodes.forEach((node) => answers.add(node.textContent));
    })).observe(list, {childList: true, subtree: true});
}"""


@asynccontextmanager
async def chat_server(folder, port):
    """Run the example, and kill it at the end of the block."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        ROOT / "examples/chat/demo.py",
        cwd=folder,
        env=variables | {"PORT": str(port), "OPENAI_API_KEY": ""},
    )
    try:
        async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport(retries=9)) as client:
            await client.get(f"http://127.0.0.1:{port}/")
        yield
    finally:
        process.kill()
        await process.wait()


async def say(page, text):
    await page.get_by_label("Message", exact=True).fill(text)
    await page.get_by_role("button", name="Send").click()


async def test_a_chat_streams_keeps_a_long_history_and_waits_for_an_approval_across_a_crash(
    browser, tmp_path
):
    port = free_port()
    async with await browser.new_context() as context:
        page = await context.new_page()
        lines, status = page.get_by_role("listitem"), page.locator("output")
        async with chat_server(tmp_path, port):
            await page.goto(f"http://127.0.0.1:{port}/")
            await expect(status).to_contain_text("0 tokens today")
            await page.evaluate(RECORD_ANSWERS)
            await say(page, "<b>hello</b>")
            await expect(status).to_contain_text(re.compile(r"history, [1-9]\d* tokens today"))
            first, *later = await page.evaluate("[...answers]")
            assert first == "I "
            assert "".join(later) == "remember 0 messages. Ask for a refund, or for the manual. "
            await say(page, "the manual, please")
            await expect(status).to_contain_text(re.compile(r"^1[1-9]\d{5} bytes of history"))
            await say(page, "a refund, please")
            await expect(page.get_by_label("Refund, in cents")).to_have_value("999")
        async with chat_server(tmp_path, port):
            await page.reload()
            await page.get_by_label("Refund, in cents").fill("500")
            await page.get_by_role("button", name="Approve").click()
            await expect(lines).to_have_count(6)
            await expect(lines.last).to_contain_text("500 cents are refunded")
            await expect(lines.first).to_have_text("<b>hello</b>")
