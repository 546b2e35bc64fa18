"""Finding an execution, watching its steps and logs, correcting its input, and deleting it."""

import asyncio

import pytest
from playwright.async_api import expect

from flowfabric import Task
from flowfabric.contracts.ids import parse_any_execution_id
from tests.server.shop import MARKUP, Parcel, address_of, log, reach
from tests.system.browser.site import ADMIN_TOKEN, PHONE, button, click_and_fill, confirm, link

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

in_every_setting = pytest.mark.parametrize(
    "options",
    [{}, {"viewport": PHONE, "color_scheme": "dark"}, {"java_script_enabled": False}],
    ids=["desktop", "phone at night", "no scripts"],
)


@in_every_setting
async def test_a_key_leads_to_a_failed_child_whose_input_is_corrected(open_page, shop, options):
    await shop.tour()
    page = await open_page("/ui/lanes?ns=shop", **options)
    await page.get_by_role("searchbox").fill("tour-17")
    await page.keyboard.press("Enter")
    await expect(page.locator("#facts")).to_contain_text("tour-17")
    await page.locator("#logs summary", has_text="could not ship order 2").click()
    await expect(page.locator("#logs pre")).to_be_visible()
    await page.locator("#children .row").first.click()
    await link(page, "Replay…").click()
    await expect(page.get_by_label("Zip")).to_have_value("8O331")
    await click_and_fill(page.get_by_label("Zip"), "80331")
    await confirm(page, "Replay")
    await expect(page.locator("#flash")).to_contain_text("with the new input")
    child_id = parse_any_execution_id(page.url.rpartition("/")[2].partition("?")[0])
    assert await shop.ff.run(child_id).result() == "80331"


async def test_the_search_box_stays_when_a_search_opens_an_execution_in_place(open_page, shop):
    await shop.tour()
    page = await open_page("/ui/executions")
    await page.get_by_role("searchbox").fill("tour-17")
    await page.keyboard.press("Enter")
    await expect(page.locator("main h1")).to_contain_text("ship_all")
    await page.keyboard.type("/customer=acme\n")
    await expect(page).to_have_url("/ui/executions?tag=customer%3Dacme")
    await expect(page.get_by_role("searchbox")).to_have_count(1)


async def test_a_running_step_and_its_logs_appear_without_a_reload(open_page, shop):
    begin, finish = asyncio.Event(), asyncio.Event()

    @shop.ff.handler(lane="slow")
    async def upload(task: Task):
        async def send():
            log.warning("still sending")
            await finish.wait()

        await begin.wait()
        await task.step(MARKUP, send)

    async with shop.ff.worker(lanes=("slow",), lease_ttl_ms=6_000, drain_timeout_s=0.01):
        page = await open_page(address_of(await reach(await shop.ff.submit(upload), "active")))
        begin.set()
        await expect(page.locator("#explanation b")).to_have_text(MARKUP)
        await expect(page.locator("#timeline .call:has(small.run)")).to_contain_text(MARKUP)
        await expect(page.locator("#logs")).to_contain_text("still sending")
        finish.set()
        await expect(page.locator("#explanation")).to_have_count(0)


@in_every_setting
async def test_an_admin_deletes_a_customer_after_seeing_the_costs(open_page, shop, options):
    await shop.tour()
    other = await reach(await shop.ff.submit("ship", Parcel(9, "10115")), "completed")
    page = await open_page("/ui/executions?tag=customer%3Dacme", ADMIN_TOKEN, **options)
    await link(page, "Cost by tag").click()
    await expect(page.locator("tbody")).to_contain_text("acme 14")
    await link(page, "acme").click()
    await link(page, "Delete…").click()
    await confirm(page, "Delete 1")
    await expect(page.locator("main h1")).to_have_text("0 runs")
    await page.locator("#flash a").click()
    await expect(page.locator("main h1")).to_contain_text("Deletion of 1 run")

    await page.goto(address_of(other))
    await link(page, "Delete…").click()
    await expect(button(page, "Delete 1 run")).to_be_visible()
    await confirm(page, "Delete 1 run")
    await expect(page.locator("main h1")).to_have_text("0 runs")
    assert await shop.ff.runs().count() == 0


@in_every_setting
async def test_a_download_saves_a_file_and_keeps_the_list(open_page, shop, options):
    await shop.invoices(1, 2, 3)
    page = await open_page("/ui/executions?state=failed", **options)
    async with page.expect_download() as started:
        await link(page, "Download CSV").click()
    download = await started.value
    assert (download.suggested_filename, (await download.path()).read_text().count("TimeoutError")) == (
        "runs.csv",
        2,
    )
    await expect(page.locator("main h1")).to_have_text("2 runs failed")


async def test_a_live_page_says_that_its_execution_was_deleted(open_page, shop, console):
    run = await shop.question()
    page = await open_page(address_of(run))
    await expect(page.locator("#connection")).to_have_text("live")
    # The page does not refresh while a field has the focus, so it cannot see the cancellation first.
    await page.get_by_role("searchbox").focus()
    await run.cancel()
    await run.delete("on request")
    await page.get_by_role("searchbox").blur()
    await expect(page.get_by_role("alert")).to_contain_text("was deleted")
    await page.close()
    console[:] = [message for message in console if "404" not in message]
