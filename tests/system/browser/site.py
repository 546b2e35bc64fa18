"""A server on a port of this host, beside a shop and its worker."""

import asyncio
import socket
from contextlib import asynccontextmanager
from typing import NamedTuple

from msgspec.structs import replace

from flowfabric import FlowFabric
from flowfabric.engine.engine import Engine
from flowfabric.server import ServerOptions, Service
from flowfabric.server.auth import Role, entry_for
from flowfabric.server.runner import make_server
from flowfabric.server.settings import read_settings
from flowfabric.stores.urls import store_for
from tests.project.tree import ROOT
from tests.server.shop import Shop

PICTURES = ROOT / "build/pictures"
PATIENCE_MS = 30_000
DESKTOP = {"width": 1280, "height": 860}
PHONE = {"width": 390, "height": 844}
TOKEN = "token-of-ana"
ADMIN_TOKEN = "token-of-adam"


class Site(NamedTuple):
    address: str
    shop: Shop
    service: Service


@asynccontextmanager
async def open_site(url, public_url=None, **more_options):
    shop = Shop(FlowFabric(url, namespace="shop"))
    tokens = (
        entry_for(TOKEN, "ana", [Role.OPERATOR], None),
        entry_for(ADMIN_TOKEN, "adam", [Role.ADMIN], None),
    )
    options = ServerOptions(tokens=tokens, public_url=public_url, **more_options)
    async with shop.ff, shop.ff.worker(drain_timeout_s=0.1), Engine(store_for(url)) as engine:
        server = make_server(engine, replace(read_settings({}, {}, None), options=options))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(server.serve([listener]))
            try:
                yield Site(f"http://127.0.0.1:{listener.getsockname()[1]}", shop, server.service)
            finally:
                server.stop()
                await serving


async def click_and_fill(field, text):
    """Fill a field on a new page that has an autofocus field.

    Chromium applies autofocus in the first frame, and writes to the console if a field has the focus by then.
    A click waits for that frame, while ``fill`` does not.
    """
    await field.click()
    await field.fill(text)


async def sign_in(page, token=TOKEN):
    await click_and_fill(page.get_by_label("API token"), token)
    await page.get_by_role("button", name="Sign in").click()
    await page.wait_for_url(lambda url: "sign-in" not in url)


def link(page, name):
    return page.get_by_role("link", name=name)


def button(page, name):
    return page.get_by_role("button", name=name)


async def confirm(page, name):
    await click_and_fill(page.get_by_label("Reason for"), "on call")
    await button(page, name).click()


async def stop_clock(page):
    """From now on the page's timers run only when the test says so."""
    await page.clock.install(time=0)
    await page.clock.pause_at(3_600)
    await page.reload()
