"""Actions during an outage touch only the runs that the page has shown."""

import asyncio

import pytest
from playwright.async_api import expect

from flowfabric.contracts.executions import FailExecutionArgs
from tests.support.outage import start_next
from tests.system.browser.site import confirm, link

pytestmark = [pytest.mark.server, pytest.mark.subprocess, pytest.mark.asyncio(loop_scope="session")]


async def test_a_replay_of_one_status_repeats_no_other(open_page, shop):
    ff, runs = shop.ff, []
    for order, status in enumerate([503, 402, 402, *[503] * 4]):
        runs.append(await ff.submit("checkout", lane="outage"))
        [claim] = await start_next(ff, 1)
        named = {"execution_id": claim.execution_id, "fence": claim.fence, "attempt_index": 0}
        reason = f"order {order} got HTTP {status}"
        await ff.engine.execute(FailExecutionArgs(**named, failure_reason=reason, failure_category="error"))
    page = await open_page("/")
    await expect(page.locator("#reasons .reason")).to_have_text(
        ["order … got HTTP 503", "order … got HTTP 402"]
    )
    await link(page.locator("#reasons"), "Replay").first.click()
    await confirm(page, "Replay 5")
    await expect(page.locator("#flash")).to_contain_text("5 runs replayed")
    assert [await run.state() for run in runs] == ["waiting", "failed", "failed", *["waiting"] * 4]


async def test_a_dialog_for_hung_runs_cancels_none_that_took_their_places(open_page, shop):
    ff = shop.ff
    for _ in range(5):
        await ff.submit("checkout", lane="outage")
    hung = await start_next(ff, 2)
    page = await open_page("/ui/executions?state=active")
    await link(page, "Cancel all").click()
    await expect(page.locator("#dialog-title")).to_have_text("Cancel 2 runs?")
    await asyncio.sleep(0.005)  # The store's clock counts milliseconds.
    for claim in hung:
        await ff.run(claim.execution_id).cancel()
    await start_next(ff, 2)
    await confirm(page, "Cancel 2")
    await expect(page.locator("#flash")).to_contain_text("0 runs cancelled. Left out: 2 runs")
    assert await ff.runs(state="active").count() == 2
