"""Actions on the web page, with and without its script."""

import pytest
from playwright.async_api import expect

from tests.support.held_back import held_runs
from tests.support.outage import failing_runs
from tests.system.browser.site import PHONE, button, confirm, link, stop_clock

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

with_and_without_scripts = pytest.mark.parametrize("scripts", [True, False], ids=["scripts", "no scripts"])


@pytest.mark.parametrize(
    "options",
    [{}, {"viewport": PHONE, "color_scheme": "dark"}, {"java_script_enabled": False}],
    ids=["desktop", "phone at night", "no scripts"],
)
async def test_a_reason_leads_to_its_executions_and_is_gone_after_a_replay(open_page, shop, options):
    *runs, other = await shop.invoices(1, 3, 5, 100)
    page = await open_page("/", **options)
    await expect(page.locator("h1")).to_have_text("4 failed, for 2 reasons")
    await link(page, "did not accept invoice …").click()
    await expect(page.locator("h1")).to_have_text("3 runs failed")
    await link(page, "send_invoice").first.click()
    await expect(page.locator(".note.bad")).to_contain_text("in step send")
    await expect(page.locator("#input")).to_contain_text('"customer"')
    await page.go_back()

    shop.is_broken = False
    await link(page, "Replay all").click()
    await confirm(page, "Replay 3")
    await expect(page.locator("#flash")).to_contain_text("3 runs replayed")
    assert [await run.result() for run in runs] == ["sent"] * 3
    assert (shop.rendered, await other.state()) == (4, "failed")
    await link(page, "Overview").click()
    await expect(page.locator("h1")).to_have_text("1 failed, for 1 reason")


async def test_an_answer_can_be_undone_for_five_seconds(open_page, shop):
    run = await shop.question()
    page = await open_page("/ui/inbox")
    await stop_clock(page)
    await button(page, "Refuse").click()
    await expect(button(page, "Undo")).to_be_focused()
    await page.clock.run_for(4_900)
    await page.keyboard.press("Enter")
    await expect(button(page, "Refuse")).to_be_focused()
    await page.clock.run_for(10_000)

    await button(page, "Approve").click()
    await page.clock.run_for(5_000)
    await expect(page.locator("h1")).to_have_text("No open questions")
    assert await run.result() is True


async def test_answers_are_sent_when_the_page_is_left(open_page, shop):
    runs = await shop.question(), await shop.question("choose_carrier")
    page = await open_page("/ui/inbox")
    await stop_clock(page)
    await button(page, "Approve").click()
    await button(page, "By air").click()
    await link(page, "Lanes").click()
    assert [await run.result() for run in runs] == [True, "air"]


@with_and_without_scripts
async def test_a_form_is_sent_by_its_buttons_and_not_by_enter(open_page, shop, scripts):
    run = await shop.question("refund")
    page = await open_page("/ui/inbox", java_script_enabled=scripts)
    await page.get_by_label("Cents").fill("250")
    await page.keyboard.press("Enter")
    await page.get_by_label("Method").select_option("voucher")
    await page.get_by_text("Comment").first.click()
    await page.get_by_label("Comment").fill("zu spät")
    await button(page, "Refuse").click()
    assert await run.result() == [
        {"approved": False, "cents": 250, "method": "voucher", "comment": "zu spät"}
    ]


@with_and_without_scripts
async def test_pausing_a_lane_can_be_undone(open_page, shop, scripts):
    await shop.invoices(2)
    page = await open_page("/ui/lanes", java_script_enabled=scripts)
    await link(page, "Pause").click()
    await confirm(page, "Pause")
    await expect(page.locator("#lanes")).to_contain_text("Paused by ana: on call")
    if scripts:
        await expect(button(page, "Undo")).to_be_focused()
    await button(page, "Undo").click()
    await expect(page.locator("#flash")).to_contain_text("Lane mail is open")
    await expect(page.locator("#lanes")).not_to_contain_text("Paused")


async def test_a_dialog_takes_the_focus_and_gives_it_back(open_page, shop):
    await shop.invoices(1)
    page = await open_page("/")
    await link(page, "Replay…").click()
    await expect(page.get_by_label("Reason")).to_be_focused()
    await page.keyboard.press("Escape")
    await expect(link(page, "Replay…")).to_be_focused()


async def test_keys_move_through_the_rows_until_they_are_turned_off(open_page, shop):
    await shop.invoices(1, 2, 3)
    page = await open_page("/ui/executions")
    await page.keyboard.type("jjjk")
    await expect(page.locator(".row").nth(1)).to_be_focused()
    await page.keyboard.type("/jk")
    await expect(page.get_by_role("searchbox")).to_have_value("jk")
    await page.locator(".menu summary").click()
    await page.get_by_label("Keyboard shortcuts").uncheck()
    await page.reload()
    await page.keyboard.type("j")
    await expect(page.locator(".row:focus")).to_have_count(0)


@with_and_without_scripts
async def test_filters_are_in_the_address_and_in_the_history(open_page, shop, scripts):
    await shop.invoices(1, 2, 3)
    page = await open_page("/ui/executions", java_script_enabled=scripts)
    await page.get_by_role("searchbox").fill("order.id=2")
    await page.keyboard.press("Enter")
    await expect(page).to_have_url("/ui/executions?tag=order.id%3D2")
    await expect(page.locator(".row")).to_have_count(1)
    await page.go_back()
    await expect(page.locator(".row")).to_have_count(3)


async def test_forms_work_over_plain_http_inside_a_network(open_page, site):
    page = await open_page("/", base_url=site.address.replace("127.0.0.1", "flowfabric.test"))
    await page.locator(".menu summary").click()
    await button(page, "Sign out").click()
    await expect(page.locator("h1")).to_have_text("Sign in")


async def test_a_link_on_another_site_needs_no_second_sign_in(open_page, site):
    page = await open_page("/")
    await page.goto(f"data:text/html,<a href='{site.address}/ui/lanes'>look</a>")
    await link(page, "look").click()
    await expect(page.locator("h1")).to_have_text("Lanes")


@with_and_without_scripts
async def test_the_overview_leads_to_failing_runs_and_runs_them_now(open_page, shop, scripts):
    runs = await failing_runs(shop.ff, *(f"Down: order {number} timed out" for number in range(3)), "Refused")
    page = await open_page("/", java_script_enabled=scripts)
    await expect(page.locator("main h1")).to_contain_text("4 runs failing")
    await page.locator("#failing tr", has_text="Down: order … timed out").get_by_text("Run now").click()
    await expect(page.locator(".sheet h1")).to_have_text("Run 3 runs now?")
    await confirm(page, "Run now")
    await expect(page.locator("#flash")).to_contain_text("Ended the delay of 3 runs")
    assert [await run.state() for run in runs] == ["waiting", "waiting", "waiting", "delayed"]

    await link(page, "Refused").click()
    await expect(page.locator("main tbody")).to_contain_text("step charge · next try in")
    await link(page, "checkout").first.click()
    await link(page, "Run now").click()
    await confirm(page, "Run now")
    await expect(page.locator("#flash")).to_contain_text("The delay of checkout has ended")


@with_and_without_scripts
async def test_the_overview_leads_to_held_back_runs_and_their_waiver(open_page, shop, scripts):
    await held_runs(shop.ff, *["'pay' runs again"] * 3)
    page = await open_page("/", java_script_enabled=scripts)
    await link(page, "3 runs held back").click()
    await link(page, "checkout").first.click()
    await link(page, "Waive").click()
    await expect(page.locator(".sheet")).to_contain_text("Then: 'pay' runs again.")
    await confirm(page, "Waive")
    await expect(page.locator("#flash")).to_contain_text("continues as with strict=False")

    await link(page, "Overview").click()
    await link(page, "2 runs held back").click()
    await link(page, "Waive all").click()
    await expect(page.locator("#effects")).to_have_text("2 runs: 'pay' runs again.")
    await confirm(page, "Waive 2")
    await expect(page.locator("#flash")).to_contain_text("2 runs waived")
    await expect(page.locator("main h1")).to_have_text("0 runs held back")
