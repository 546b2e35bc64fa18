"""Whoever answers learns whether the answer was recorded, and the timeline shows what became of it."""

import asyncio

import pytest
import pytest_asyncio
from playwright.async_api import expect

from flowfabric import Task
from flowfabric.server import Role, UserEntry, entry_for
from tests.server.shop import address_of, reach
from tests.system.browser.sign_in_proxy import PROXY, USER, open_proxy
from tests.system.browser.site import PATIENCE_MS, button, link, open_site, sign_in, stop_clock

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

LOST = "Your answer to “Publish the new catalogue?” was not recorded"


@pytest_asyncio.fixture(loop_scope="session")
async def site(tmp_path):
    users = (UserEntry(USER, (Role.OPERATOR,)),)
    async with open_site(f"sqlite:///{tmp_path}/shop.db", proxy=PROXY, users=users) as opened:
        yield opened


@pytest.fixture
def console():
    """The browser reports each failed request, which these tests cause."""
    messages = []
    yield messages
    expected = ("Failed to load resource", "Content Security Policy", "EventSource's response")
    assert [message for message in messages if not any(text in message for text in expected)] == []


def notices(page):
    return page.locator("#notices")


async def keep_stale(page):
    """Open the page again without its live updates, so that it keeps a card that has closed."""
    await page.route("**/ui/live/**", lambda route: None)
    await stop_clock(page)


async def test_a_late_answer_is_reported_at_once_and_until_it_is_dismissed(open_page, shop):
    run = await shop.question()
    page = await open_page("/ui/inbox")
    await keep_stale(page)
    await run.approve(by="ben")
    await button(page, "Refuse").click()
    await expect(notices(page)).to_contain_text(
        f"{LOST}. The question is closed: it has already been answered"
    )
    await link(page, "Lanes").click()
    await expect(page.locator("h1")).to_have_text("Lanes")
    await expect(notices(page)).to_contain_text(LOST)
    await button(page, "Dismiss").click()
    await expect(notices(page)).to_be_empty()
    assert await page.evaluate("localStorage.length") == 0


async def test_the_next_page_reports_each_answer_that_was_sent_on_leaving(open_page, shop):
    late, timely = await shop.question(), await shop.question("choose_carrier")
    page = await open_page("/ui/inbox")
    await keep_stale(page)
    for name in ("Refuse", "By air"):
        async with page.expect_response(lambda response: response.status == 204):
            await button(page, name).click()
    await late.approve(by="ben")
    await link(page, "Lanes").click()
    assert await timely.result() == "air"
    await page.clock.resume()
    await expect(notices(page)).to_contain_text(LOST)
    await expect(page.locator("#flash")).to_have_text("Your answer to “How shall it travel?” was recorded.")


async def test_an_answer_whose_response_is_lost_is_confirmed_later(open_page, shop):
    run = await shop.question()
    page = await open_page("/ui/inbox")
    await keep_stale(page)
    async with page.expect_response(lambda response: response.status == 204):
        await button(page, "Approve").click()

    async def lose_response(route):
        await route.fetch(headers=await route.request.all_headers())
        await route.abort()

    await page.route("**/ui/inbox/*/*", lose_response)
    await page.clock.run_for(5_000)
    await expect(notices(page)).to_contain_text("may not have been recorded")
    assert await run.result() is True
    await page.clock.resume()
    await expect(page.locator("#flash")).to_contain_text("“Publish the new catalogue?” was recorded.")
    await expect(notices(page)).to_be_empty()


@pytest.mark.parametrize("scripts", [True, False], ids=["scripts", "no scripts"])
async def test_an_answer_after_the_end_of_a_session_is_reported_as_lost(open_page, shop, scripts):
    run = await shop.question()
    page = await open_page("/ui/inbox", java_script_enabled=scripts)
    await page.wait_for_load_state()
    await page.context.clear_cookies()
    await button(page, "Approve").click()
    if scripts:
        await expect(notices(page)).to_contain_text(f"{LOST}, because your sign-in had ended.")
        async with page.context.expect_page() as opened:
            await link(page, "Sign in again").click()
        page = await opened.value
    else:
        await expect(page.locator("main")).to_contain_text("your answer or action was not recorded")
    await sign_in(page)
    await expect(button(page, "Approve")).to_be_visible()
    assert await run.state() == "suspended"


@pytest_asyncio.fixture(loop_scope="session")
async def proxied(browser, site):
    async with (
        open_proxy(site.address) as proxy,
        await browser.new_context(base_url=proxy.address) as context,
    ):
        context.set_default_timeout(PATIENCE_MS)
        yield proxy, await context.new_page()


@pytest.mark.parametrize("refusal", [302, 401, 403, 200])
async def test_a_proxys_sign_in_ends_while_the_page_is_open(proxied, shop, refusal):
    (proxy, page), run = proxied, await shop.question()
    await page.clock.install()
    await page.goto("/ui/inbox")
    await expect(page.locator("#connection")).to_have_text("live")
    await page.get_by_text("Comment").first.click()
    await page.get_by_label("Comment").fill("looks good")

    proxy.is_signed_in, proxy.refusal = False, refusal
    await button(page, "Approve").click()
    await expect(notices(page)).to_contain_text(f"{LOST}, because your sign-in had ended.")
    await expect(page.locator("#connection")).to_have_text("signed out")
    await shop.question("choose_carrier")
    await page.clock.run_for(10_000)
    await expect(page.locator("#connection")).to_have_text("signed out")
    assert await run.state() == "suspended"

    proxy.is_signed_in = True
    await expect(page.locator(".card")).to_have_count(2)
    await expect(page.locator("#connection")).to_have_text("live")
    await expect(page.get_by_label("Comment")).to_have_value("looks good")
    await button(page, "Approve").click()
    await page.clock.run_for(5_000)
    assert await run.result() is True
    await expect(page.locator(".card")).to_have_count(1)
    await expect(notices(page)).to_be_empty()


async def test_an_idle_page_goes_to_the_proxys_sign_in_when_it_can_no_longer_update(proxied, shop):
    proxy, page = proxied
    await page.goto("/ui/inbox")
    await expect(page.locator("#connection")).to_have_text("live")
    proxy.is_signed_in = False
    await shop.question()
    await expect(page.locator("h1")).to_have_text("Company sign-in")


async def test_a_dialog_says_that_the_proxys_sign_in_has_ended(proxied, shop):
    (proxy, page), run = proxied, await shop.question()
    await page.goto(address_of(run))
    await link(page, "Cancel…").click()
    await page.get_by_label("Reason for").fill("on call")
    proxy.is_signed_in = False
    await button(page, "Cancel the run").click()
    await expect(page.locator("dialog [role=alert]")).to_contain_text(
        "not done, because your sign-in has ended"
    )
    await expect(page.get_by_label("Reason for")).to_have_value("on call")


async def test_an_approver_changes_an_answer_and_an_outsider_has_no_buttons(open_page, shop, site):
    run = await shop.question("refund")
    site.service.tokens.replace(
        [
            entry_for("ben", "ben", [Role.SIGNAL], None),
            entry_for("zoe", "zoe", [Role.READ, Role.SIGNAL], None),
        ]
    )
    outsider = await open_page("/ui/inbox", "zoe")
    await expect(outsider.locator(".card")).to_contain_text("You are not among the people who may answer.")
    await expect(outsider.locator(".card button")).to_have_count(0)

    page = await open_page("/ui/inbox", "ben")
    await stop_clock(page)
    await run.approve(by="ben")
    await button(page, "Refuse").click()
    await page.clock.run_for(5_000)
    await expect(page.locator("#flash")).to_contain_text("Refused: Refund")
    assert [answer["approved"] for answer in await run.result()] == [False]


async def test_the_second_approver_and_the_timeline_see_an_edit(open_page, shop):
    def pay(cents: int):
        return cents

    @shop.ff.handler(lane="payments")
    async def payout(task: Task):
        return await task.approve_call(pay, {"cents": 999}, editable=True, quorum=2)

    async with shop.ff.worker(lanes=["payments"], drain_timeout_s=0.1):
        run = await reach(await shop.ff.submit(payout), "suspended")
        await run.approve("pay", by="cleo")
        page = await open_page(address_of(run))
        await run.approve("pay", by="ben", arguments={"cents": 99_900})
        await expect(page.locator(".card h2")).to_have_text('Call pay with {"cents":99900}?')
        await expect(page.locator("#explanation")).not_to_contain_text("?.")
        await button(page, "Approve").click()
        assert await asyncio.wait_for(run.result(), 60) == {"cents": 99_900}
    row = page.locator("#timeline .row", has_text="Approval")
    await expect(row).to_contain_text(
        '{"cents":99900}? approved by ben and ana · edited by ben · not counted: cleo'
    )
    await row.click()
    await expect(page.locator("#selection")).to_contain_text(
        "not counted: the arguments were edited afterwards"
    )
