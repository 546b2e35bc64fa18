"""The page behind a personal link, which needs no sign-in."""

import asyncio
import re
from typing import Annotated, Literal

import msgspec
import pytest
from playwright.async_api import expect

from flowfabric import FlowFabric, Task
from tests.system.browser.site import PHONE, button

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]


class Refund(msgspec.Struct):
    approved: bool
    amount: Annotated[int, msgspec.Meta(le=100)] = 0
    method: Literal["card", "voucher"] = "card"
    urgent: bool = False


async def test_a_link_shows_the_form_of_the_type_and_lets_its_person_correct_an_answer(
    browser, site, monkeypatch
):
    monkeypatch.setenv("FF_PUBLIC_URL", site.address)
    ff, requests = FlowFabric(site.shop.ff.url), asyncio.Queue()

    @ff.handler
    async def refund(task: Task) -> Refund:
        decision = await task.wait_for_approval(
            question="Refund <b>7</b>?", of=["ada"], payload_type=Refund, notify=requests.put
        )
        return decision.answers[0].payload

    async with ff, ff.worker(), await browser.new_context(viewport=PHONE) as context:
        run = await ff.submit(refund)
        link, page = (await requests.get()).link, await context.new_page()
        await page.goto(link)
        await expect(page.get_by_role("heading")).to_have_text("Refund <b>7</b>?")
        await page.reload()
        assert "#" not in page.url
        await page.get_by_label("Method").select_option("voucher")
        await page.get_by_label("Urgent").check()
        for amount, told in (("300", "at most 100"), ("", "must not be empty"), ("30", "Thank you")):
            await page.get_by_label("Amount").fill(amount)
            await button(page, "Approve").click()
            if amount == "30":
                await expect(page.get_by_role("status")).to_contain_text(told)
            else:
                await expect(page.get_by_label("Amount")).to_have_accessible_description(re.compile(told))
        assert await run.result() == Refund(approved=True, amount=30, method="voucher", urgent=True)
        await page.goto(link)
        await expect(page.get_by_role("status")).to_contain_text("closed")
