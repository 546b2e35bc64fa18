"""Renews the pictures in the manual: ``python -m tests.system.browser.picture``.

The shop works for a simulated hour, so that the overview has a chart.
"""

import asyncio
import logging
import random

import httpx
from playwright.async_api import async_playwright

from flowfabric import FlowFabric
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.urls import store_for
from flowfabric.testing import simulate
from tests.project.tree import ROOT
from tests.server.shop import Shop, address_of, order
from tests.server.stories import SkippingClock, Stories
from tests.system.browser.chromium import FLAGS, find_chromium

OUTAGES = {*range(17, 22), *range(44, 49)}
"""The minutes in which the mail server is down."""


async def overview():
    shop, chance, number = Shop(FlowFabric("memory://", namespace="shop")), random.Random(1), 73_000
    shop.pace_s = 0
    async with simulate(shop.ff, lanes=("default", "mail", "catalogue")) as sim:
        for minute in range(59):
            shop.is_broken = minute in OUTAGES
            first, number = number, number + chance.randint(14, 30)
            await shop.ff.submit_many("send_invoice", map(order, range(first, number)))
            await sim.advance(60)
        shop.is_broken = True
        await shop.ff.submit("import_prices", "12,5O")
        await shop.ff.submit_many("transcribe_call", range(4), lane="audio")
        await sim.advance(50)
        await photograph(sim.engine, "/ui/", "page.png", 640)


async def timeline():
    clock, store = SkippingClock(), store_for("memory://")
    clock.attach(store)
    stories = Stories(FlowFabric(store=store, namespace="support"), clock, pace_s=0.1)
    async with stories.ff, stories.ff.worker():
        await photograph(stories.ff.engine, address_of(await stories.agent()), "timeline.png", 600)


async def photograph(engine, address, name, height):
    """Take a picture of a page, with the first row that is folded unfolded."""
    transport = httpx.ASGITransport(make_app(Service(engine, ServerOptions())))
    async with httpx.AsyncClient(transport=transport) as client, async_playwright() as playwright:

        async def answer(route):
            response = await client.get(route.request.url)
            await route.fulfill(body=response.content, content_type=response.headers["content-type"])

        browser = await playwright.chromium.launch(executable_path=find_chromium(), args=FLAGS)
        page = await browser.new_page(viewport={"width": 1240, "height": height}, java_script_enabled=False)
        await page.route("**", answer)
        await page.goto(f"http://localhost{address}")
        for toggle in (await page.locator(".toggle[aria-expanded=false]").all())[:1]:
            await page.goto(f"http://localhost{(await toggle.get_attribute('href')).partition('#')[0]}")
        await page.screenshot(path=ROOT / "docs" / name)
        await browser.close()


if __name__ == "__main__":
    logging.disable()
    asyncio.run(overview())
    asyncio.run(timeline())
