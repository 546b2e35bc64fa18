"""Finding things in a real browser: who did what, a lock's holder, a customer's runs, and a chart's scale."""

import re

import pytest
from playwright.async_api import expect

from flowfabric import Task
from flowfabric.engine.operations import lists
from tests.server.shop import address_of, reach
from tests.system.browser.site import DESKTOP, PHONE, PICTURES, confirm, link

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.parametrize("viewport", [DESKTOP, {**PHONE, "width": 360}], ids=["desktop", "phone"])
async def test_every_page_is_one_tap_away_and_no_label_is_cut(open_page, shop, viewport):
    await shop.invoices(1)
    await shop.question()
    page = await open_page("/", viewport=viewport)
    await expect(page.locator("#connection")).to_have_text("live")
    links = await page.locator("#nav a").all()
    assert len(links) == 10
    for one in links:
        await expect(one).to_be_in_viewport(ratio=0.95)
        assert await one.evaluate("link => link.scrollWidth <= link.clientWidth && link.clientHeight >= 40")
    assert (await page.locator("#find input").bounding_box())["width"] >= 120


async def test_the_log_is_one_click_away_and_a_bulk_action_arrives_as_one_line(open_page, shop):
    await shop.invoices(1, 3, 5)
    watcher, page = await open_page("/ui/lanes"), await open_page("/")
    await link(watcher, "Operator log").click()
    await expect(watcher.locator("#connection")).to_have_text("live")
    shop.is_broken = False
    await link(page, "Replay…").click()
    await confirm(page, "Replay 3")
    await expect(watcher.locator("tbody tr")).to_have_text(
        [re.compile(r"ana\s+Replayed 3 runs.*on call", re.DOTALL)]
    )


@pytest.mark.parametrize("scripts", [True, False])
async def test_a_lock_is_looked_up_by_name_and_leads_to_its_holder(open_page, shop, scripts):
    holder = await shop.cart()
    page = await open_page("/ui/locks", java_script_enabled=scripts)
    await page.get_by_label("Name of a lock").fill("cart/7")
    await page.keyboard.press("Enter")
    await expect(page.locator("#queue tbody tr")).to_contain_text(["chair", "lamp"])
    await expect(page.locator("#state")).to_contain_text("lamp")
    await page.locator("#holder .row").click()
    await expect(page).to_have_url(re.compile(address_of(holder)))


async def test_a_lock_page_follows_its_queue(open_page, shop):
    holder = await shop.cart()
    page = await open_page("/ui/locks?name=cart/7")
    await holder.signal("in stock")
    await expect(page.locator("#holder")).to_contain_text("No run holds the lock")
    await expect(page.locator("#state")).to_contain_text("chair")


@pytest.mark.parametrize("scripts", [True, False])
async def test_typed_tags_and_a_typed_period_survive_the_filter_form(open_page, shop, scripts):
    await shop.tour()
    await shop.invoices(2)
    page = await open_page("/ui/executions?state=Completed", java_script_enabled=scripts)
    await page.get_by_label("Since").fill("1h30m")
    for number, term in enumerate(("customer:acme", "tour=north"), 1):
        await page.get_by_role("searchbox").fill(term)
        await page.keyboard.press("Enter")
        await expect(link(page, "Remove the filter")).to_have_count(number)
    await expect(page.get_by_label("Since")).to_have_value("1h30m")
    await expect(page).to_have_url(
        "/ui/executions?state=completed&since=1h30m&tag=customer%3Dacme&tag=tour%3Dnorth"
    )
    await expect(page.locator("tbody tr").last).to_contain_text("key tour-17")


@pytest.mark.parametrize("scripts", [True, False])
async def test_a_period_is_typed_beside_its_links_and_keeps_the_charted_kind(open_page, shop, scripts):
    await shop.invoices(1, 2, 4)
    await shop.ff.engine.tallies.save()
    page = await open_page("/ui/kinds", java_script_enabled=scripts)
    await link(page, "Chart of send_invoice").click()
    await page.get_by_label("Since").fill("1w")
    await page.keyboard.press("Enter")
    await expect(page.locator("#chart")).to_contain_text("Failed per day")
    await expect(page.locator("#chart h2")).to_contain_text("send_invoice")
    await expect(page.get_by_label("Since")).to_have_value("1w")
    await link(page, "Get an alert").click()
    await expect(page.get_by_text("on_failure=alert")).to_be_in_viewport()


async def test_few_failures_are_not_drawn_taller_than_many_completions(open_page, shop):
    await shop.invoices(1, 2, 4, 6, 8)
    await shop.ff.engine.tallies.save()
    page = await open_page("/ui/?since=7d")
    await expect(page.locator(".chart .scale")).to_have_count(2)
    heights = [
        max([(await bar.bounding_box())["height"] for bar in await panel.locator("rect").all()])
        for panel in await page.locator(".chart svg").all()
    ]
    assert heights[0] <= heights[1]


async def test_replaying_a_failed_child_leads_to_its_parent(open_page, shop):
    @shop.ff.handler(lane="tours")
    async def update(task: Task):
        await task.call("import_prices", "n/a")

    async with shop.ff.worker(lanes=("tours",)):
        parent = await reach(await shop.ff.submit(update), "failed")
        page = await open_page("/", viewport=PHONE)
        await (
            page.locator("#reasons tr", has_text="could not convert")
            .filter(has_not_text="an awaited run failed")
            .get_by_role("link", name="Replay…")
            .click()
        )
        dialog = page.get_by_role("dialog")
        await expect(dialog).to_contain_text("Replay their parents instead")
        await page.screenshot(path=PICTURES / "parents-phone-light.png")
        shop.is_broken = False
        await link(dialog, "Replay…").click()
        await page.get_by_label("Reason for").fill("on call")
        await dialog.get_by_role("button", name="Replay").click()
        await reach(parent, "completed")
        await expect(dialog).to_be_hidden()  # its title is a heading too
        await expect(page.get_by_role("heading", level=1)).to_contain_text("No failures")


async def test_a_bar_and_a_typed_end_replay_only_the_earlier_outage(open_page, shop):
    await shop.invoices(1, 3)
    await shop.invoices(5)
    later = await anext(aiter(shop.ff.runs(state="failed")))
    page = await open_page("/ui/?since=7d")
    await shop.ff.engine.tallies.save()
    await page.reload()
    await page.locator(".chart .bad a").first.click()
    await page.get_by_label("Until").fill(str((await later.view()).completed_at))
    await page.keyboard.press("Enter")
    await expect(page.locator("h1")).to_have_text("2 runs failed")
    await link(page, "Replay all").click()
    await confirm(page, "Replay 2")
    await expect(page.locator("#flash")).to_contain_text("2 runs replayed")
    assert (await later.view()).generation == 0


async def test_one_click_continues_a_search_up_to_an_old_run(open_page, shop, monkeypatch):
    await shop.ff.submit("welcome", {"to": "Grace@example.org"})
    page = await open_page("/ui/executions")
    await shop.ff.submit_many("welcome", range(20))
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 4)
    await page.get_by_role("searchbox").fill("grace@example.org")
    await page.keyboard.press("Enter")
    await link(page, "Look in inputs and results").click()
    await page.wait_for_url(re.compile("contains="))
    await link(page, "Keep looking").click()
    await expect(page.locator("tbody tr")).to_contain_text("Grace@example.org")
    await expect(page.locator("#searched")).to_contain_text("Examined 21 runs")
    await page.go_back()
    await expect(page.locator("#searched")).to_contain_text("Examined 4 runs, back to")
