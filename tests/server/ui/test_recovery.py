"""The pages for recovery, over HTTP: older failures, dates, and the choices of a replay."""

import logging
import re

import pytest

from flowfabric import Flow, FlowFabric, Task
from flowfabric.contracts.events import ReadOperatorLogArgs
from flowfabric.server import ServerOptions
from tests.server.shop import address_of
from tests.server.ui.reading import link, read, text

pytestmark = pytest.mark.slow

DAY_S = 86_400
BULK = "/ui/replay?state=failed"


@pytest.fixture
def calls():
    return []


@pytest.fixture
def broken():
    return {"ship"}


@pytest.fixture
def ff(calls, broken):
    ff = FlowFabric("memory://", namespace="shop")

    async def do(name):
        calls.append(name)
        if name in broken:
            raise ValueError(f"cannot {name}")

    @ff.handler
    async def order(task: Task, refunds: bool):
        await task.step("charge", do, "charge")
        if refunds:
            await task.with_options(retries=0).on_rollback("refund", do, "refund")
        await task.step("ship", do, "ship")

    @ff.handler(retries=1)
    async def deliver(task: Task):
        await task.step("ship", do, "ship")

    @ff.handler(lock="account")
    async def book(task: Task, step: str):
        balance = await task.state() or 0
        await task.step("quote", str, balance)
        await task.step("book", do, step)
        await task.set_state(balance + 1)

    @ff.handler
    async def remind(task: Task, days: int):
        logging.getLogger("shop").warning("first reminder")
        await task.sleep(days * DAY_S)
        logging.getLogger("shop").warning("last reminder")

    return ff


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def options():
    return ServerOptions()


@pytest.fixture
def client(client):
    client.base_url = "http://localhost"
    client.headers["Sec-Fetch-Site"] = "same-origin"
    return client


@pytest.fixture
def ran(ff, sim):
    async def ran(*args, **options):
        run = await ff.submit(*args, **options)
        await sim.settle()
        return run

    return ran


def choices(page):
    """The offered values of the field ``journal``, with a star after the selected one."""
    found = re.findall(r'name="journal" value="(\w+)" ?(checked)?', page)
    return " ".join(value + "*" * bool(checked) for value, checked in found)


# Replays


@pytest.mark.parametrize(
    ("refunds", "fault", "offered", "promise", "repeated"),
    [
        (False, "ship", "keep* trust clear", "including the one that stopped the run", ["ship"]),
        (True, "ship", "clear*", "Every step runs again", ["charge", "ship"]),
        (True, "refund", "keep* trust clear", "Only the remaining compensations", ["refund"]),
    ],
)
@pytest.mark.parametrize("scope", ["run", "bulk", "flow"])
async def test_a_replays_selected_choice_is_accepted_and_does_what_it_says(
    client, ff, sim, calls, broken, *, scope, refunds, fault, offered, promise, repeated
):
    broken.add(fault)
    if scope == "flow":
        flow = Flow("orders")
        flow.add("order", refunds)
        address = f"/ui/flows/{(await ff.submit_flow(flow)).flow_id}/replay"
    else:
        run = await ff.submit("order", refunds)
        address = BULK if scope == "bulk" else f"{address_of(run)}/replay"
    await sim.settle()
    broken.clear()
    calls.clear()

    page = await read(client, address)
    assert choices(page) == offered
    assert promise in re.search("checked required.*?</label>", page, re.DOTALL)[0]
    await sim.settle()
    assert not calls
    assert not (await sim.engine.execute(ReadOperatorLogArgs())).actions

    sent = await client.post(address, data={"reason": "fixed", "journal": offered.partition("*")[0]})
    await sim.advance(5)
    assert (sent.status_code, calls) == (303, repeated)


async def test_no_riskier_choice_is_selected_in_place_of_a_refused_default(client, ran):
    run = await ran("book", "ship")
    await ran("book", "pay")
    page = await read(client, f"{address_of(run)}/replay")
    assert choices(page) == "trust clear"
    assert "The state of the lock 'account' has changed" in text(page)
    assert 'value="clear" required' in page


async def test_a_completed_run_may_keep_its_journal_under_another_lock(client, ff, sim, ran, calls):
    @ff.handler(lock=lambda name: name)
    async def register(task: Task, name: str):
        await task.step("mail", calls.append, "mail")
        await task.set_state(1)

    address = f"{address_of(await ran('register', 'a'))}/replay"
    page = await read(client, address)
    assert choices(page) == "keep trust clear*"
    assert "Only with another lock." in text(page)
    await client.post(address, data={"reason": "wrong name", "journal": "keep", "input": "b", "lock": "b"})
    await sim.settle()
    assert (await ff.state("b"), calls) == (1, ["mail"])


async def test_a_run_that_cannot_be_replayed_gets_the_reason_and_no_button(client, ran):
    page = await read(client, f"{address_of(await ran('remind', 1))}/replay")
    assert text(page).startswith("Nothing to replay")
    assert "<button" not in page.partition("<main")[2]


async def test_a_bulk_replay_counts_the_runs_that_would_refuse_a_choice(client, ran, monkeypatch):
    for refunds in (False, True, True):
        await ran("order", refunds)
    page = await read(client, BULK)
    assert choices(page) == "default* keep trust clear"
    assert text(page).count("Would be refused for 2 of 3 runs.") == 2

    monkeypatch.setattr("flowfabric.server.ui.replay_choices.CHECKED_MAX", 1)
    await ran("order", True)
    await ran("order", True)
    assert "keep" in choices(await read(client, BULK))


async def test_a_bulk_replay_by_handler_decides_for_each_run_and_skips_completed_ones(
    client, sim, ran, calls, broken
):
    await ran("order", False), await ran("order", True)
    broken.clear()
    await ran("order", False)
    calls.clear()
    address = "/ui/replay?kind=order"
    page = await read(client, address)
    assert choices(page) == "default* keep trust clear"
    assert text(page).startswith("Replay 2 runs?")
    assert "Excluded: 1." in text(page)
    await client.post(address, data={"reason": "mended", "journal": "default"})
    await sim.settle()
    assert sorted(calls) == ["charge", "ship", "ship"]
    assert "filter by that state" in text(await read(client, address))


# The overview


async def test_older_failures_show_whatever_the_period(client, sim, ran, broken):
    older = [await ran("order", False), await ran("order", False), await ran("remind", 1, deadline=5)]
    assert "not replayed" not in await read(client, "/ui/")
    await sim.advance(2 * DAY_S)
    assert "2 failed and 1 expired" in text(await read(client, "/ui/"))
    await ran("order", False)
    page = await read(client, "/ui/")
    assert text(page).startswith("1 failed")
    assert "4 runs failed and are not replayed" in text(page)
    assert text(await read(client, link(page, "3 failed"))).startswith("3 runs failed")
    assert "not replayed" not in await read(client, "/ui/?since=7d")

    broken.clear()
    for run in older:
        await run.replay()
    assert 'id="older-failures"' not in await read(client, "/ui/")


@pytest.mark.central
async def test_the_count_of_older_failures_is_capped(client, sim, ran, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.counts.COUNT_MAX", 2)
    for _ in range(4):
        await ran("order", False)
    await sim.advance(DAY_S)
    assert "2+ runs failed and are not replayed" in text(await read(client, "/ui/"))


# Dates and words


async def test_the_times_of_a_long_run_have_dates(client, sim, ran):
    async def dates(address):
        return re.findall(r"(?:(\d{4}-\S+) )?\S+ UTC · WARNING", text(await read(client, address)))

    address = address_of(await ran("remind", 4))
    assert await dates(address) == [""]
    await sim.advance(4 * DAY_S + 1)
    assert await dates(address) == await dates(f"{address}/logs") == ["2027-01-04", "2027-01-08"]
    assert "completed +4d (2027-01-08 UTC)" in text(await read(client, address))


async def test_a_run_that_will_be_retried_shows_its_state(client, ran):
    for address in (address_of(await ran("deliver")), "/ui/executions"):
        assert "delayed retrying" in text(await read(client, address))


async def test_stored_names_are_shown_in_the_pages_words(client, ran):
    await (await ran("book", "pay")).replay()
    await ran("order", False, delay=60)
    assert "was completed" in text(await read(client, "/ui/log"))
    await client.post("/ui/cancel?kind=order&state=active", data={"reason": "stop"})
    log = await read(client, "/ui/log")
    assert "handler: order · state: running" in text(log)
    assert "Handler order State running" in text(await read(client, link(log, "Cancelled 0 runs")))
    assert "state: running · handler: order" in text(await read(client, "/ui/costs?kind=order&state=active"))
