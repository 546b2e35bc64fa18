"""Times in UTC or in the browser's zone."""

import re
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from playwright.async_api import expect

from tests.server.shop import address_of
from tests.system.browser.site import PHONE, PICTURES, link, stop_clock

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]

KATHMANDU = "Asia/Kathmandu"
"""No other zone has its offset, which is the same all year."""
IN_UTC = re.compile(r".{0,40}(?:\d\d:\d\d(?::\d\d\.\d{3})?Z|\bUTC(?!\+5:45)).{0,20}")
SHOWN = """main => [
    main.textContent,
    ...[...main.querySelectorAll("*")]
        .flatMap(one => [one.title, one.ariaLabel, one.matches(".since") && one.value]),
].filter(Boolean).join("\\n").replace(/such as \\S+/g, "")"""


async def choose_local_times(page):
    await page.locator(".menu summary").press("Enter")
    await page.get_by_label("Local times").press("Space")
    await page.locator(".menu summary").press("Enter")


async def test_the_choice_changes_the_times_of_all_kinds_of_pages_and_is_remembered(open_page, shop):
    [failed] = await shop.invoices(1)
    await shop.history()
    await shop.ff.submit("send_newsletter")
    await shop.ff.runs(kind="send_newsletter", since=3_600).cancel("sent by mistake")
    page = await open_page("/ui/executions?state=failed", timezone_id=KATHMANDU, viewport=PHONE)
    ended = page.locator("td[data-label=Ended]").first
    at = datetime.fromisoformat(await ended.locator("time").first.get_attribute("datetime"))
    await expect(ended).to_contain_text(f"{at:%Y-%m-%d %H:%M:%S} UTC · ")
    await choose_local_times(page)
    await expect(ended).to_contain_text(f"{at.astimezone(ZoneInfo(KATHMANDU)):%Y-%m-%d %H:%M:%S} UTC+5:45 · ")
    await page.locator(".menu summary").click()
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme)
        await page.screenshot(path=PICTURES / f"local-times-phone-{scheme}.png")

    await page.set_viewport_size({**PHONE, "width": 360})
    await shop.ff.submit("later", delay=3_600)
    for address in ("/ui/?since=90m", "/ui/executions", "/ui/kinds?since=7d", "/ui/log", address_of(failed)):
        await page.goto(address)
        assert IN_UTC.findall(await page.locator("main").evaluate(SHOWN)) == [], address
        assert await page.evaluate("document.documentElement.scrollWidth") == 360, address


async def test_updates_and_dialogs_have_local_times_until_the_choice_is_undone(open_page, shop):
    page = await open_page("/ui/executions?state=failed&until=2100-01-01T00:00Z", timezone_id=KATHMANDU)
    await choose_local_times(page)
    await expect(page.get_by_label("Until")).to_have_value("2100-01-01T05:45+05:45")
    await shop.invoices(1)
    ended = page.locator("td[data-label=Ended]")
    await expect(ended).to_contain_text("UTC+5:45 · ")
    await link(page, "Replay all…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("until: 2100-01-01 05:45:00.000+05:45")
    await page.keyboard.press("Escape")

    await choose_local_times(page)
    await expect(ended).to_contain_text(" UTC · ")
    await expect(page.get_by_label("Until")).to_have_value("2100-01-01T00:00Z")
    await page.reload()
    await expect(ended).to_contain_text(" UTC · ")


async def test_times_and_typed_dates_follow_daylight_saving_time(open_page):
    page = await open_page("/ui/executions", timezone_id="America/New_York")
    await choose_local_times(page)
    for since, shown in (
        ("2100-11-07T05:30Z", "2100-11-07 01:30 UTC-4"),
        ("2100-11-07T06:30Z", "2100-11-07 01:30 UTC-5"),
        ("2100-11-07", "2100-11-06 20:00 UTC-4"),
    ):
        await page.goto(f"/ui/executions?since={since}")
        await expect(page.locator(".empty")).to_contain_text(f"No runs since {shown}.")

    await page.get_by_label("Since").fill("2100-11-07")
    await page.get_by_label("Until").fill("2100-11-08")
    await page.get_by_label("Until").press("Enter")
    await page.wait_for_url("**?since=2100-11-07T00%3A00-04%3A00&until=2100-11-08T00%3A00-05%3A00")


async def test_a_later_day_of_a_run_is_a_later_day_in_the_chosen_zone(open_page, shop):
    page = await open_page(address_of(await shop.question()), timezone_id=KATHMANDU)
    await stop_clock(page)
    day = page.locator("[data-style=other-day]").first
    # The run began a minute before the local midnight, and the event is a minute after it.
    origin = datetime(2027, 1, 4, 23, 59, tzinfo=ZoneInfo(KATHMANDU))
    await day.evaluate(
        "(time, [origin, at]) => { time.dataset.origin = origin; time.dateTime = at; }",
        [origin.timestamp() * 1_000, (origin + timedelta(minutes=2)).isoformat()],
    )
    await choose_local_times(page)
    await expect(day).to_have_text("(2027-01-05 UTC+5:45)")


async def test_without_scripts_times_are_in_utc_and_there_is_no_choice(open_page, shop):
    await shop.invoices(1)
    page = await open_page("/ui/executions", timezone_id=KATHMANDU, java_script_enabled=False)
    await expect(page.locator("td[data-label=Ended]")).to_contain_text(" UTC · ")
    await page.locator(".menu summary").click()
    await expect(page.locator("#version")).to_be_visible()
    await expect(page.get_by_label("Local times")).to_be_hidden()
