"""Live updates of pages, which do not disturb the reader."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.server.shop import address_of
from tests.system.browser.site import link, stop_clock

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

HIDE = """hidden => {
    Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
    document.dispatchEvent(new Event("visibilitychange", {bubbles: true}));
}"""


async def test_a_refresh_keeps_the_focus_the_open_step_and_the_output(open_page, shop):
    run = await shop.reply()
    page = await open_page(address_of(run))
    step = page.locator("#timeline .row", has_text="read ticket")
    await step.click()
    await expect(page.locator("#selection")).to_be_visible()
    for word in ("<b>Your", " lamp"):
        shop.words.put_nowait(word)
    await expect(page.locator("#output")).to_have_text("<b>Your lamp")
    await run.signal("hurry")
    shop.words.put_nowait(" is")
    await expect(page.locator("#events")).to_contain_text("hurry")
    await expect(page.locator("#output")).to_have_text("<b>Your lamp is")

    shop.words.put_nowait("")
    await expect(page.locator("h1")).to_contain_text("completed")
    await expect(step).to_be_focused()
    await expect(page.get_by_text('"language": "en"')).to_be_visible()
    await expect(page.locator("#output")).to_have_text("<b>Your lamp is")
    await expect(page.locator("#connection")).to_be_empty()


async def test_output_arrives_without_a_refresh(open_page, shop):
    page = await open_page(address_of(await shop.reply()))
    await stop_clock(page)
    shop.words.put_nowait("<i>now")
    await expect(page.locator("#output")).to_have_text("<i>now")


async def test_a_refresh_does_not_overtake_the_readers_navigation(open_page, shop):
    await shop.invoices(2)
    page = await open_page("/ui/executions")
    held = asyncio.Queue()
    await page.route("**/ui/executions", held.put)
    await shop.question()
    refresh = await held.get()
    async with page.expect_event("requestfailed", lambda request: request == refresh.request):
        await page.get_by_label("Handler").select_option("publish")
    await refresh.continue_()
    await expect(page).to_have_url("/ui/executions?kind=publish")
    await expect(page.locator(".row")).to_have_text(["publish"])


async def test_a_refresh_waits_while_a_field_has_focus_and_keeps_its_input(open_page, shop):
    await shop.question("refund")
    page = await open_page("/ui/inbox")
    await page.get_by_label("Cents").fill("12")
    await shop.question()
    await page.wait_for_timeout(3_000)
    await expect(page.locator(".card")).to_have_count(1)
    await expect(page.locator("#connection")).to_have_text("paused")
    await page.get_by_label("Cents").blur()
    await expect(page.locator(".card")).to_have_count(2)
    await expect(page.get_by_label("Cents")).to_have_value("12")


async def test_a_cursor_in_a_filter_stops_no_update(open_page, shop):
    await shop.invoices(2)
    page = await open_page("/ui/executions")
    since = page.locator("[name=since]")
    await since.click()
    await shop.invoices(4)
    await expect(page.locator(".row")).to_have_count(2)
    await expect(since).to_be_focused()
    await expect(page.locator("#connection")).to_have_text("live")
    await page.keyboard.type("1h")
    await expect(page.locator("#connection")).to_have_text("paused")
    await page.keyboard.press("Enter")
    await expect(page).to_have_url("/ui/executions?since=1h")
    await shop.invoices(6)
    await expect(page.locator(".row")).to_have_count(3)
    await expect(page.locator("#connection")).to_have_text("live")


@pytest.mark.parametrize("cause", ["selection", "dialog"])
async def test_a_page_that_waits_for_its_reader_is_not_called_live(open_page, shop, cause):
    await shop.invoices(1)
    page = await open_page("/ui/executions?state=failed")
    await expect(page.locator("#connection")).to_have_text("live")
    if cause == "selection":
        await page.locator("main h1").dblclick(position={"x": 40, "y": 12})
    else:
        await link(page, "Replay all").click()
    await expect(page.locator("#connection")).to_have_text("paused")
    await shop.invoices(3)
    await page.keyboard.press("Escape")
    await page.evaluate("getSelection().removeAllRanges()")
    await expect(page.locator("#connection")).to_have_text("live")
    await expect(page.locator(".row")).to_have_count(2)


async def test_a_page_whose_refresh_hangs_is_not_called_live(open_page, shop):
    page = await open_page("/ui/inbox")
    await page.clock.install()
    held = asyncio.Queue()
    await page.route("**/ui/inbox", held.put)
    await shop.question()
    refresh = await held.get()
    await page.clock.run_for(5_000)
    await expect(page.locator("#connection")).to_have_text("no response")
    await refresh.continue_()
    await expect(page.locator("#connection")).to_have_text("live")


async def test_a_hidden_tab_holds_no_stream_and_catches_up(open_page, site):
    page = await open_page("/ui/inbox")
    await expect(page.locator("#connection")).to_have_text("live")
    await page.evaluate(HIDE, True)
    await expect(page.locator("#connection")).to_have_text("paused")
    while site.service.live:
        await asyncio.sleep(0.02)
    await site.shop.question()
    await page.evaluate(HIDE, False)
    await expect(page.locator(".card")).to_have_count(1)
    await expect(page.locator("#connection")).to_have_text("live")


async def test_a_lost_connection_is_shown_and_comes_back(open_page, shop, console):
    page = await open_page("/ui/inbox")
    await page.route("**/ui/inbox", lambda route: route.abort())
    await shop.question()
    await expect(page.locator("#connection")).to_have_text("no connection")
    await page.unroute_all(behavior="wait")
    await expect(page.locator(".card")).to_have_count(1)
    await expect(page.locator("#connection")).to_have_text("live")
    console[:] = [message for message in console if "ERR_FAILED" not in message]


async def test_a_page_is_one_request_and_one_stream_and_then_silent(open_page, shop):
    await shop.invoices(1, 2)
    page = await open_page("/ui/flows")
    await link(page, "Runs").click()
    await page.wait_for_url("/ui/executions")
    await expect(page.locator("#connection")).to_have_text("live")
    await page.wait_for_timeout(3_000)
    fetched = "performance.getEntriesByType('resource').filter(one => one.transferSize).map(one => one.name)"
    assert await page.evaluate(fetched) == []
