"""One Chromium for all tests, and for each a server with a shop of its own."""

from contextlib import AsyncExitStack

import pytest
import pytest_asyncio
from playwright.async_api import async_playwright, expect

from tests.system.browser.chromium import FLAGS, MISSING, find_chromium
from tests.system.browser.site import DESKTOP, PATIENCE_MS, TOKEN, open_site, sign_in

expect.set_options(timeout=PATIENCE_MS)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser():
    path = find_chromium() or pytest.exit(MISSING, returncode=1)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=path, args=FLAGS) as launched,
    ):
        yield launched


@pytest_asyncio.fixture(loop_scope="session")
async def site(tmp_path):
    async with open_site(f"sqlite:///{tmp_path}/shop.db") as opened:
        yield opened


@pytest.fixture
def shop(site):
    return site.shop


@pytest.fixture
def console():
    """What pages wrote to the console or threw. It has to stay empty, which also proves the policy."""
    messages = []
    yield messages
    assert messages == []


@pytest_asyncio.fixture(loop_scope="session")
async def open_page(browser, site, console):
    """Opens an address in a new browser profile, and signs in, by default as an operator."""
    async with AsyncExitStack() as stack:

        async def open_page(address, token=TOKEN, **options):
            options = {"base_url": site.address, "viewport": DESKTOP, "reduced_motion": "reduce", **options}
            page = await (await stack.enter_async_context(await browser.new_context(**options))).new_page()
            page.set_default_timeout(PATIENCE_MS)
            page.on("console", lambda message: console.append(f"{page.url}: {message.text}"))
            page.on("pageerror", lambda error: console.append(f"{page.url}: {error}"))
            await page.goto(address)
            await sign_in(page, token)
            return page

        yield open_page
