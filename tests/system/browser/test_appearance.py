"""Every page in both schemes and sizes. The pictures are for people to look at; nothing compares them."""

from itertools import pairwise

import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import expect

from tests.system.browser.site import ADMIN_TOKEN, DESKTOP, PHONE, PICTURES

pytestmark = [
    pytest.mark.server,
    pytest.mark.subprocess,
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.timeout(600),
]


@pytest.mark.parametrize("size", ["desktop", "phone"])
async def test_every_page_is_accessible_in_both_schemes(open_page, shop, size):
    page = await open_page(
        "/ui/inbox", ADMIN_TOKEN, viewport=PHONE if size == "phone" else DESKTOP, bypass_csp=True
    )
    found = []

    async def inspect(name):
        for scheme in ("light", "dark"):
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(
                path=PICTURES / f"{name}-{size}-{scheme}.png", full_page=name == "execution-family"
            )
            broken = (await Axe().run(page)).response["violations"]
            found.extend(f"{name}, {scheme}: {rule['id']}: {rule['nodes'][0]['html']}" for rule in broken)

    await inspect("empty")
    pages = await shop.everything()
    for name, address in pages.items():
        await page.goto(address)
        await inspect(name)
    for name, start, label in (
        ("replay-input", "execution-failed", "Replay…"),
        ("delete", "execution-family", "Delete…"),
        ("delete-filter", "executions-failed", "Delete…"),
    ):
        await page.goto(pages[start])
        await page.get_by_role("link", name=label).click()
        await expect(page.get_by_role("dialog")).to_be_visible()
        await inspect(name)
    await page.goto(f"{pages['execution-running']}/delete")
    await inspect("delete-refused")
    await page.goto("/")
    await page.get_by_role("link", name="Replay…").first.click()
    await expect(page.get_by_role("dialog")).to_be_visible()
    await inspect("dialog")
    await page.goto("/ui/replay?state=failed")
    await inspect("dialog-as-page")
    await page.goto("/ui/replay?state=failed&kind=ship")
    await inspect("dialog-parents")
    await page.context.clear_cookies()
    await page.goto("/")
    await inspect("sign-in")
    assert not found, "\n".join(found)


@pytest.mark.parametrize("scripts", [True, False])
async def test_every_page_keeps_the_policy_and_fits_360_pixels(open_page, shop, scripts):
    page = await open_page("/", ADMIN_TOKEN, viewport={**PHONE, "width": 360}, java_script_enabled=scripts)
    for address in (await shop.everything()).values():
        assert (await page.goto(address)).ok
        await expect(page.get_by_role("heading", level=1)).to_be_visible()
        assert await page.evaluate("document.documentElement.scrollWidth") == 360, address


async def test_the_namespace_is_not_cut_off_in_a_header_without_a_search_field(open_page):
    page = await open_page("/ui/executions", viewport={**PHONE, "width": 360})
    await expect(page.locator("#connection")).to_have_text("live")
    assert await page.locator(".menu summary").evaluate("menu => menu.scrollWidth <= menu.clientWidth")


async def test_markup_stays_text(open_page, shop):
    page = await open_page("/", viewport={**PHONE, "width": 360})
    for address in await shop.everything_with_markup():
        assert (await page.goto(address)).ok
        await expect(page.locator("main")).to_contain_text("<img src=x id=injected>")
        await expect(page.locator("#injected, body script")).to_have_count(0)
        assert await page.evaluate("document.documentElement.scrollWidth") == 360, address


async def test_a_graph_is_laid_out_in_layers_also_after_a_refresh(open_page, shop):
    page = await open_page(f"/ui/flows/{(await shop.flow()).flow_id}")
    await shop.question()
    await expect(page.locator("#nav")).to_contain_text("Inbox 2")
    names = ("download", "import_part", "merge", "publish", "warm_cache")
    boxes = [await page.locator("#graph a", has_text=name).bounding_box() for name in names]
    assert all(left["x"] + left["width"] + 40 < right["x"] for left, right in pairwise(boxes))
    assert (await page.locator("#graph > svg path").get_attribute("d")).count("M") == 6


async def test_a_schedule_shows_its_times_in_the_zone_of_the_reader_too(open_page, shop):
    await shop.schedule()
    page = await open_page("/ui/schedule?ns=shop&name=close+books", timezone_id="Asia/Tokyo", locale="en-GB")
    await expect(page.locator("tbody tr", has_text="02:30:00 CE").filter(has_text="GMT+9")).to_have_count(5)
