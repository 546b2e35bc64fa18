"""What the page advises can be done on the page, or the page gives the command."""

import html
import re
import shlex

import pytest

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.cli.parser import build_parser
from flowfabric.contracts.blocking import PauseExecutionArgs
from tests.server.shop import address_of
from tests.server.ui.html_forms import open_form
from tests.server.ui.reading import link, read, text
from tests.support.outage import PATIENT, add_shop, failing_runs

pytestmark = pytest.mark.slow

REASON = {"reason": "it is back"}
UNDONE = "Steps that have a compensation are undone."


@pytest.fixture
def ff():
    app = FlowFabric("memory://", namespace="shop")
    provider = add_shop(app)

    @app.handler
    async def trip(task: Task):
        await task.step("book", int)
        await task.with_options(**PATIENT).on_rollback("refund", provider.charge)
        await task.wait_for_signal("paid")

    @app.handler
    async def refund():
        raise Fatal("no such order")

    return app


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    return client


async def pause(ff, *runs):
    for run in runs:
        await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))


async def confirm(client, address, fields=REASON):
    """Send a dialog's form, and return the page that follows."""
    answer = await (await open_form(client, address)).send(client, fields)
    return html.unescape(await read(client, answer.headers["location"]))


@pytest.mark.parametrize("start", ["/ui/", "/ui/executions?failing=true", "/ui/run-now?failing=true"])
async def test_paused_failing_runs_are_never_due_and_can_be_unpaused(client, ff, sim, start):
    runs = await failing_runs(ff, "down", "down")
    await pause(ff, *runs)
    await sim.advance(2 * 3_600)
    for address in ("/ui/", "/ui/executions?failing=true"):
        page = text(await read(client, address))
        assert ("once unpaused" in page, "due now" in page) == (True, False)
    assert "All matching runs are paused" in await read(client, "/ui/run-now?failing=true")
    assert all(run["failing"]["paused"] for run in (await client.get("/v1/runs")).json()["runs"])
    assert "2 runs unpaused" in await confirm(client, link(await read(client, start), "Unpause"))
    assert "due now" in await read(client, "/ui/executions?failing=true")
    assert "Nothing to unpause" in await read(client, "/ui/unpause?failing=true")


async def test_run_now_says_which_runs_stay_paused(client, ff):
    paused, _ = await failing_runs(ff, "down", "down")
    await pause(ff, paused)
    assert "1 paused" in text(await read(client, "/ui/"))
    assert "1 of them will not start until unpaused" in await read(client, "/ui/run-now?failing=true")
    assert "1 run will not start until unpaused" in await confirm(client, "/ui/run-now?failing=true")
    assert "is paused, and starts only once" in await confirm(client, f"{address_of(paused)}/run-now")


@pytest.mark.parametrize("kind", ["order", "reminder", "trip"])
async def test_a_paused_run_has_a_button_that_unpauses_it(client, ff, sim, kind):
    run = await ff.submit(kind)
    await sim.settle()
    await pause(ff, run)
    page = await read(client, address_of(run))
    assert "Run now" not in page
    assert "paused" in text(page).lower()
    assert ("try 2 starts once unpaused" in text(page)) == (kind == "order")
    await confirm(client, link(page, "Unpause"), {})
    assert "Unpause…" not in await read(client, address_of(run))


@pytest.mark.parametrize(("query", "first"), [("", "filter by a handler and "), ("&kind=reminder", "")])
async def test_run_now_says_why_it_has_left_sleeping_runs(client, ff, sim, query, first):
    await ff.submit("reminder")
    await sim.settle()
    page = await confirm(client, f"/ui/run-now?state=delayed{query}")
    assert f"1 run had no delay to end: already due, or asleep. To end sleeps, {first}tick" in page


async def test_cancelling_announces_the_rollback_and_then_gives_the_command_that_ends_it(client, ff, sim):
    run = await ff.submit("trip")
    await sim.settle()
    dialog = f"{address_of(run)}/cancel"
    assert f"{UNDONE} So far, this run has 1 such step." in await read(client, dialog)
    assert UNDONE in await read(client, "/ui/cancel?kind=trip")
    await confirm(client, dialog)
    await sim.settle()
    assert "Nothing to cancel" in await read(client, dialog)
    for address in (address_of(run), dialog):
        [command] = re.findall('class="command">(.*?)<', await read(client, address))
        given = build_parser().parse_args(shlex.split(html.unescape(command))[1:])
        assert (given.execution_ids, given.no_rollback, given.namespace) == ([run.execution_id], True, "shop")


@pytest.mark.parametrize("tags", [{}, {"celery_id": "7"}])
async def test_debug_is_not_advised_for_a_celery_task(client, ff, sim, tags):
    run = await ff.submit("refund", tags=tags)
    await sim.settle()
    assert ("flowfabric debug" in await read(client, address_of(run))) == (not tags)
