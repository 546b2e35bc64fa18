"""The page below a proxy's path prefix, and at the end of its token."""

import pytest
import pytest_asyncio
from playwright.async_api import expect

from flowfabric.server.auth import Role, entry_for
from tests.server.shop import address_of
from tests.system.browser.site import confirm, link, open_site

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]


@pytest_asyncio.fixture(loop_scope="session")
async def site(tmp_path):
    async with open_site(f"sqlite:///{tmp_path}/shop.db", "http://127.0.0.1/flows") as opened:
        yield opened


async def test_dialogs_and_live_updates_stay_below_the_prefix(open_page, shop, site):
    run = await shop.reply()
    page, asked = await open_page(f"/flows{address_of(run)}"), []
    page.on("request", lambda request: asked.append(request.url))
    await page.reload()
    shop.words.put_nowait("lamp")
    await expect(page.locator("#output")).to_have_text("lamp")
    await link(page, "Cancel…").click()
    await confirm(page, "Cancel the run")
    await expect(page.locator("#flash")).to_contain_text("is being stopped")
    assert (await run.wait()).public_state == "cancelled"
    assert {url.startswith(f"{site.address}/flows/ui/") for url in asked} == {True}


async def test_an_open_page_asks_for_a_token_once_its_own_is_removed(open_page, site):
    page = await open_page("/flows/ui/executions")
    await expect(page.locator("#connection")).to_have_text("live")
    site.service.tokens.replace([entry_for("another", "ben", [Role.READ], None)])
    await expect(page.get_by_label("API token")).to_be_visible()
