"""The chat example, as its user sees it."""

import asyncio
import re
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.project.examples.chats import HELLO, chat_terminal, recording_model, refunds, start_chat
from tests.project.tree import ROOT
from tests.support.ports import free_port

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

REFUNDED = ["a refund, please", "refund", "500 cents are refunded."]
ASKED_AGAIN = ["my refund?", "You have had your refund already."]


@pytest.fixture
def model():
    with recording_model() as model:
        yield model


@pytest.fixture
def server(tmp_path, model):
    with (
        httpx.Client(base_url=f"http://127.0.0.1:{free_port()}", trust_env=False) as client,
        chat_terminal(tmp_path, model, client) as terminal,
    ):
        process = start_chat(terminal, client)

        def restart():
            terminal.kill(process)
            start_chat(terminal, client)

        yield SimpleNamespace(url=str(client.base_url), terminal=terminal, restart=restart)


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser, server):
    errors = []
    async with await browser.new_context(viewport={"width": 700, "height": 500}) as context:
        page = await context.new_page()
        page.on("pageerror", errors.append)
        await page.goto(server.url)
        await expect(page.locator("output")).to_contain_text("0 tokens today")
        yield page
    assert errors == []


async def say(page, text):
    await page.get_by_label("Message", exact=True).fill(text)
    await press(page, "Send")


async def press(page, button):
    await page.get_by_role("button", name=button).click()


async def approve(page, cents):
    await page.get_by_label("Refund, in cents").fill(str(cents))
    await press(page, "Approve")


async def shows(page, *lines, is_working=False):
    await expect(page.get_by_role("listitem")).to_have_text(list(lines))
    await expect(page.get_by_role("button", name="Stop")).to_be_enabled(enabled=is_working)


async def shows_after_a_reload_too(page, *lines, is_working=False):
    await shows(page, *lines, is_working=is_working)
    await page.reload()
    await shows(page, *lines, is_working=is_working)


async def photograph(page, name):
    await page.screenshot(path=ROOT / f"build/pictures/chat-{name}.png")


async def test_a_stopped_answer_stays_as_far_as_it_came_and_all_text_stays_text(page, model):
    model.go_on.clear()
    model.answers["<b>hello</b>"] = [{"content": "<img src=x> "}, {"content": "never"}]
    await say(page, "<b>hello</b>")
    await shows_after_a_reload_too(page, "<b>hello</b>", "<img src=x>", is_working=True)
    await press(page, "Stop")
    await shows_after_a_reload_too(page, "<b>hello</b>", "<img src=x>", "Stopped.")

    model.go_on.set()
    await say(page, "again")
    await shows(page, "<b>hello</b>", "<img src=x>", "again", HELLO.format(2))
    assert model.requests[-1] == ["<b>hello</b>", "<img src=x> ", "again"]


async def test_a_stop_withdraws_an_approval_and_a_refusal_pays_nothing(page, server):
    await say(page, "a refund, please")
    await expect(page.get_by_label("Refund, in cents")).to_have_value("999")
    await press(page, "Stop")
    stopped = ["a refund, please", "refund", re.compile("It has not run")]
    await shows(page, *stopped, "Stopped.")
    await expect(page.get_by_label("Refund, in cents")).to_have_count(0)

    await say(page, "a refund after all")
    await press(page, "Refuse")
    await shows(page, *stopped, "a refund after all", "refund", "Refused.", "The tool says: Refused.")
    assert refunds(server.terminal) == []


async def test_a_refund_is_remembered_after_a_stop(page, model, server):
    model.go_on.clear()
    await say(page, "a refund, please")
    await approve(page, 500)
    await shows_after_a_reload_too(page, *REFUNDED, "The", is_working=True)
    await expect(page.get_by_label("Refund, in cents")).to_have_count(0)
    await press(page, "Stop")
    await shows(page, *REFUNDED, "The", "Stopped.")
    await photograph(page, "stopped")

    model.go_on.set()
    await say(page, "my refund?")
    await shows(page, *REFUNDED, "The", *ASKED_AGAIN)
    assert refunds(server.terminal) == [500]


async def test_a_follow_up_reaches_the_next_request_or_becomes_the_next_turn(page, model):
    model.go_on.clear()
    await say(page, "a refund, please")
    await expect(page.get_by_label("Refund, in cents")).to_be_visible()
    async with page.expect_response("**/messages/*"):
        await say(page, "hurry")
    await shows_after_a_reload_too(page, *REFUNDED[:2], "hurry", is_working=True)
    await expect(page.get_by_label("Refund, in cents")).to_be_visible()
    await photograph(page, "approval")
    await approve(page, 500)
    await shows(page, *REFUNDED, "hurry", "I", is_working=True)

    await say(page, "hurry")
    await shows_after_a_reload_too(page, *REFUNDED, "hurry", "I", "hurry", is_working=True)
    await expect(page.locator(".unread")).to_have_count(1)
    model.go_on.set()
    await shows_after_a_reload_too(page, *REFUNDED, "hurry", HELLO.format(3), "hurry", HELLO.format(5))
    assert [request.count("hurry") for request in model.requests] == [0, 1, 2]


async def test_a_refund_is_remembered_after_the_model_has_failed(page, model, server):
    model.answers["500 cents are refunded."] = [{"content": "Half "}, ConnectionError]
    await say(page, "a refund, please")
    await approve(page, 500)
    await shows_after_a_reload_too(page, *REFUNDED, "Failed: ModelConnectionError")
    await say(page, "my refund?")
    await shows(page, *REFUNDED, *ASKED_AGAIN)
    assert refunds(server.terminal) == [500]


async def test_an_approval_and_a_long_history_outlast_the_server(page, server):
    await say(page, "the manual, please")
    await expect(page.locator("output")).to_contain_text(re.compile(r"^1[1-9]\d{5} characters of history"))
    earlier = await page.get_by_role("listitem").all_text_contents()
    await say(page, "a refund, please")
    await expect(page.get_by_label("Refund, in cents")).to_have_value("999")
    await asyncio.to_thread(server.restart)
    await page.reload()
    await approve(page, 500)
    await shows(page, *earlier, *REFUNDED, "The tool says: 500 cents are refunded.")


async def test_an_open_page_continues_after_the_server_was_killed_in_mid_answer(page, model, server):
    model.go_on.clear()
    await say(page, "a refund, please")
    await approve(page, 500)
    await shows(page, *REFUNDED, "The", is_working=True)

    model.answers["500 cents are refunded."] = [{"content": "Another "}, {"content": "answer."}]
    await asyncio.to_thread(server.restart)
    await shows(page, *REFUNDED, "Another", is_working=True)
    model.go_on.set()
    await shows(page, *REFUNDED, "Another answer.")
    assert refunds(server.terminal) == [500]


async def test_a_message_that_is_sent_while_the_server_is_down_arrives_once(page, model, server):
    server.terminal.kill(server.terminal.started[0])
    await say(page, "hello")
    await asyncio.to_thread(server.restart)
    await shows_after_a_reload_too(page, "hello", HELLO.format(0))
    assert model.requests == [["hello"]]
