"""The rows of an execution's timeline, for handlers in a simulation."""

import asyncio
import logging
import re
from contextlib import suppress
from functools import partial

import pytest

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.codec import Encrypt
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.core.records import JournalRecord, kind_of
from flowfabric.server import Role, ServerOptions, entry_for
from tests.server.links import PUBLIC, held
from tests.server.shop import address_of
from tests.server.ui.timeline_page import open_timeline, plain
from tests.support.simulations import also_served
from tests.support.step_names import every_name

log = logging.getLogger(__name__)
log.setLevel(logging.INFO)

DAY_S = 86_400


@pytest.fixture
def ff():
    ff = FlowFabric("memory://", namespace="shop")

    @ff.handler
    async def pack(task: Task, number: int):
        await task.step("wrap", abs, number)
        if number == 13:
            raise Fatal("unlucky")
        if number < 0:
            await task.wait_for_signal("go")
        return number

    return ff


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def visit(client):
    return partial(open_timeline, client)


@pytest.fixture
def start(ff, sim):
    async def start(function, **options):
        run = await ff.submit(ff.handler(**options)(function))
        await sim.settle()
        return run

    return start


@pytest.fixture
def tick(sim):
    """A step's function that lets a millisecond pass, so that steps have an order."""

    async def tick(result=None):
        sim._clock.advance(1)
        return result

    return tick


def failing(times):
    left = [times]

    def charge():
        log.warning("try with %d failures left", left[0])
        left[0] -= 1
        if left[0] >= 0:
            raise OSError(f"refusal {times - left[0]}")
        return "receipt"

    return charge


# Waits


@pytest.mark.central
@pytest.mark.slow
@also_served
async def test_a_wait_names_what_it_waits_for_and_keeps_its_length_once_it_is_over(start, visit, sim):
    async def order(task: Task):
        await task.wait_for_signal("paid", timeout=14 * DAY_S)
        await task.wait_for_approval(question="Ship it?", timeout=2 * DAY_S)
        await task.sleep(3 * DAY_S, name="cooling off")

    run = await start(order)
    await sim.advance(DAY_S)
    page = await visit(run)
    assert page.rows == ["Waiting for the signal paid times out in 13 days"]
    assert "Waiting for the signal <b>paid</b>. The wait times out in 13 days. Send the signal" in page.markup
    await run.signal("paid", {"cents": 1})
    await sim.advance(600)
    assert (await visit(run)).rows[1] == "Waiting for approval of Ship it? times out in 2 days"
    await run.approve(by="ana")
    await sim.advance(3_600)
    page = await visit(run)
    assert [(line.text, line.length) for line in page.lines[1:]] == [
        ("Signal paid", "1d"),
        ("Approval Ship it? approved by ana", "10m"),
        ("Sleeping cooling off ends in 3 days", "1h"),
    ]
    assert 'Payload { "cents": 1 }' in (await visit(page["Signal"].select)).selection


@pytest.mark.slow
async def test_concurrent_waits_keep_their_own_starts_and_timeouts(start, visit, sim):
    async def both(task: Task):
        async def later():
            await task.sleep(3_600)
            await task.wait_for_signal("packed")

        await task.gather(task.wait_for_signal("paid", timeout=5 * DAY_S), later())

    run = await start(both)
    await sim.advance(7_200)
    page = await visit(run)
    assert page["Waiting for the signal paid times out in 5 days"].length == "2h"
    assert page["Waiting for the signal packed no timeout"].length == "1h"
    await run.signal("paid")
    await sim.settle()
    assert (await visit(run))["Signal paid"].length == "2h"


async def test_a_wait_that_was_cut_short_ends_when_that_happened(start, visit, sim):
    async def races(task: Task):
        await task.race(
            task.sleep(DAY_S, name="lost"), task.wait_for_signal("never"), task.sleep(60, name="won")
        )
        with suppress(TimeoutError):
            await asyncio.wait_for(task.sleep(DAY_S, name="cut"), 120)
        with suppress(TimeoutError):
            await task.wait_for_signal("late", timeout=180)
        await task.wait_for_signal("last")

    run = await start(races)
    await sim.advance(600)
    await run.cancel("enough")
    await sim.advance(600)
    assert {line.text.strip(): line.length for line in (await visit(run)).lines[1:]} == {
        "3 in parallel race": "1m",
        "Sleep lost cancelled": "1m",
        "Signal never ended without an answer": "1m",
        "Sleep won": "1m",
        "Sleep cut cancelled": "2m",
        "Signal late timed out": "3m",
        "Signal last ended without an answer": "4m",
    }


async def test_a_wait_without_a_call_has_the_explanation_as_its_row(ff, visit):
    run = await ff.submit("pack", 1, lane="nobody")
    assert (await visit(run)).rows == [
        (
            "Waiting for a worker. None is running for the lane 'nobody'. "
            "In the lane's queue, it is the first run."
        )
    ]


# Steps


@pytest.mark.central
@pytest.mark.slow
async def test_the_tries_of_a_step_share_a_row_across_attempts(start, visit, sim):
    charge = failing(4)

    async def pay(task: Task):
        await task.with_options(retries=2, backoff=60).step("charge", charge)

    run = await start(pay, retries=1, backoff=600)
    assert (await visit(run)).rows[0].startswith("charge try 2 starts in")
    await sim.advance(3_600)
    page = await visit(run)
    assert page.rows == ["charge completed on try 5"]
    selection = (await visit(page["charge"].select)).selection
    assert re.findall(r"Try (\d)", selection) == list("12345")
    assert re.findall(r"refusal (\d)", selection) == list("1234")
    assert 'Result "receipt"' in selection
    assert re.findall(r"Attempt (\d)", (await visit(page["pay"].select)).selection) == ["1", "2"]


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_failed_step_without_retries_has_its_real_length(start, visit, sim, tick, is_caught):
    async def pay(task: Task):
        async def charge():
            await asyncio.sleep(0.062)  # Windows's clock may lose two ticks of 15.6 ms.
            sim._clock.advance(5_000)
            raise OSError("declined")

        with suppress(OSError if is_caught else ()):
            await task.step("charge", charge)
        await task.step("apologise", tick)

    line = (await visit(await start(pay)))["charge"]
    assert line.text == "charge failed · OSError: declined"
    assert 30 <= parse_duration_ms(line.length) < 5_000


async def test_steps_of_one_name_have_their_own_logs_results_and_costs(start, visit, tick):
    async def fetch_all(task: Task):
        async def fetch(number):
            log.info("fetching page %d", number)
            await task.report_usage(tokens=number)
            return number * 111

        await task.map(fetch, [1, 2, 3])

    page = await visit(await start(fetch_all))
    assert page.rows == ["3 in parallel map", "  fetch 1 tokens", "  fetch 2 tokens", "  fetch 3 tokens"]
    selection = (await visit(page["fetch 2"].select)).selection
    assert (re.findall(r"page \d", selection), "Result 222" in selection, "Cost 2 tokens" in selection) == (
        ["page 2"],
        True,
        True,
    )


@pytest.mark.slow
async def test_branches_nested_steps_and_the_rollback_are_rows_below_rows(start, visit, tick):
    async def trip(task: Task):
        turn = asyncio.Lock()

        async def leave_a_gap():
            for _ in range(2_000):  # The start of a step is computed from its real duration.
                await tick()

        async def book(what):
            async with turn:
                await task.step(f"find {what}", tick)
                await leave_a_gap()
            await task.step(f"book {what}", tick)
            await task.on_rollback("unbook", tick)

        async def pay():
            await task.step("authorise", tick)
            await tick()
            raise Fatal("declined")

        await task.gather(book("bed"), book("seat"))
        await leave_a_gap()
        await task.step("pay", pay)

    page = await visit(await start(trip))
    assert page.rows == [
        "2 in parallel gather",
        *("  Branch 1 of gather", "    find bed", "    book bed"),
        *("  Branch 2 of gather", "    find seat", "    book seat"),
        *("pay failed · flowfabric.Fatal: declined", "  authorise"),
        *("Rollback 2 of 2 undone", "  unbook", "  unbook"),
    ]
    folded = await visit(page["2 in parallel"].toggle)
    assert folded.rows[:2] == page.rows[:1] + page.rows[7:8]
    assert (await visit(folded["2 in parallel"].toggle)).rows == page.rows


@pytest.mark.parametrize(
    "name", ["a[0] failed", "a[0] > b", "x/1 > y", "usage report", "a[0] done", "n" * 250]
)
async def test_a_name_that_looks_like_one_of_the_engine_is_an_ordinary_step(start, visit, sim, tick, name):
    flaky = failing(1)

    async def odd(task: Task):
        async def outer():
            await task.with_options(retries=1, backoff=1).step(name, flaky)

        await task.step(name, outer)

    run = await start(odd)
    await sim.advance(5)
    assert (await visit(run)).rows == [name, f"  {name} completed on try 2"]


async def test_a_fork_shows_the_steps_that_it_has_copied(start, visit, sim, tick):
    async def two(task: Task):
        for name in "ab":
            await task.step(name, tick)

    run = await start(two)
    await sim.advance(3_600)
    fork = await run.fork("b")
    await sim.settle()
    assert (await visit(fork)).rows == ["a", "b"]


async def test_a_fresh_replay_shows_none_of_the_old_calls(start, visit, sim):
    names = ["new", "old"]

    async def changing(task: Task):
        await task.race(task.wait_for_signal(names[-1]), task.step(names[-1], str))
        await task.step(f"last {names.pop()}", int, "x")

    run = await start(changing)
    await run.replay(keep_journal=False)
    await sim.settle()
    assert "old" not in "".join((await visit(run)).rows)


# Children


@pytest.mark.slow
@also_served
async def test_a_child_is_one_row_that_unfolds_into_its_timeline(start, visit, sim):
    async def ship(task: Task):
        await task.call("pack", 1)
        await (await task.submit("pack", -1)).result(timeout=7_200)

    page = await visit(await start(ship))
    assert page.rows == ["Child pack", "Waiting for the child pack suspended · times out in 2 hours"]
    page = await visit(page["Waiting"].toggle)
    assert page.rows[2:] == ["  wrap", "  Waiting for the signal go no timeout"]
    assert "Result 1" in (await visit(page["wrap"].select)).selection
    assert "Input 1 Result 1" in (await visit(page["Child"].select)).selection


@pytest.mark.slow
async def test_many_children_are_one_row_with_pages(ff, start, visit, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.server.ui.timeline.rows.MEMBERS_SHOWN", 10)
    monkeypatch.setattr("flowfabric.server.ui.timeline.page.MEMBERS_SHOWN", 10)

    async def ship(task: Task):
        await task.map("pack", [*range(24), -1], return_exceptions=True)
        await task.sleep(DAY_S)

    run = await start(ship)
    await sim.advance(600)
    page = await visit(run)
    assert page.rows == ["Waiting for the children pack × 25 24 ended · 1 failed · no timeout"]
    page = await visit((await visit(page["Waiting"].toggle)).link("Later"))
    assert (page.rows[1], len(page.rows)) == ("  Child 11 pack", 11)
    assert page.rows[4] == "  Child 14 pack failed: flowfabric.Fatal: unlucky"
    async for child in ff.runs(kind="pack", state="suspended"):
        await child.signal("go")
    await sim.advance(600)
    assert (await visit(run))["Children pack × 25 1 failed"].length == "10m"


# Long journals


@pytest.fixture
async def long_run(start, tick, monkeypatch):
    monkeypatch.setattr("flowfabric.server.ui.timeline.story.LOADED_MAX", 30)
    # A step's duration is real time, which on a busy machine would make these steps overlap.
    monkeypatch.setattr("flowfabric.task.calls.tries.Tries.took_ms", 0)

    async def crawl(task: Task):
        await task.step("log in", tick)
        for number in range(150):
            with suppress(ValueError):
                await task.step(f"page {number}", *((int, "x") if number == 70 else (tick, number)))
            if number == 99:
                await task.sleep(DAY_S)

    return await start(crawl)


@pytest.mark.slow
async def test_repeated_steps_fold_and_only_a_few_are_loaded(long_run, visit, sim, engine, monkeypatch):
    await sim.advance(DAY_S + 1)
    load, loaded = engine.store.load, []

    async def record_and_load(keys):
        loaded.extend(key for key in keys if kind_of(key) == JournalRecord.KIND)
        return await load(keys)

    monkeypatch.setattr(engine.store, "load", record_and_load)
    page = await visit(long_run)
    assert [row[:15] for row in page.rows] == ["log in", "page … × 149", "page 70 failed ", "Sleep"]
    assert len(loaded) < 40
    assert plain(re.search('<text class="break".*?</tspan>', page.markup)[0]) == "1d"
    page = await visit((await visit(page["page …"].toggle)).link("Last"))
    assert page["page 149"]
    shared = re.sub(r"open=[\w-]+&", "", page["page 120"].select)
    assert "Result 120" in (await visit(shared)).selection


@pytest.mark.slow
async def test_a_time_range_shows_only_its_calls(long_run, visit):
    rows = (await visit(f"{address_of(long_run)}?from=10ms&to=14ms")).rows
    assert {f"page {number}" for number in range(8, 13)} <= set(rows)
    assert len(rows) <= 8
    for query in ("from=soon", "from=2s&to=1s"):
        assert 'role="alert"' in (await visit(f"{address_of(long_run)}?{query}")).markup


@pytest.mark.slow
async def test_a_journal_beyond_the_bound_says_so_and_leads_to_its_earlier_calls(
    long_run, visit, monkeypatch
):
    monkeypatch.setattr("flowfabric.server.ui.timeline.story.KEYS_MAX", 60)
    page = await visit(long_run)
    assert "log in" not in page.rows
    assert "log in" in (await visit(page.link("Show the calls before"))).rows


@pytest.mark.slow
async def test_many_calls_with_different_names_are_one_row(start, visit, tick):
    async def greet(task: Task):
        for number in range(70):
            await task.step(chr(0x4E00 + number), tick)

    assert (await visit(await start(greet))).rows == ["Other calls × 70"]


# Access


TOKENS = (
    *(entry_for(role, role, (Role(role),), None) for role in ("operator", "read")),
    entry_for("stranger", "sam", (Role.ADMIN,), "elsewhere"),
)


@pytest.mark.slow
@pytest.mark.parametrize("options", [ServerOptions(tokens=TOKENS)], ids=["tokens"])
async def test_a_reader_sees_no_token_and_no_credential_in_any_row(start, visit, client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    await client.post("/ui/sign-in", data={"token": "operator"})
    tokens = []

    async def ask(task: Task):
        tokens.append((await task.create_waitpoint("answer", expires_in=600)).token)

        def leak():
            log.warning("sent %s", tokens[0])
            return tokens[0]

        await task.step(f"send {tokens[0]}", leak)
        await task.step("https://ana:hunter2secret@example.org", str)
        with suppress(ValueError):
            await task.step("parse", int, tokens[0])
        await task.step("end", str)

    run = await start(ask)
    secret = tokens[0][-32:]
    assert secret in (await visit(run)).markup
    await client.post("/ui/sign-in", data={"token": "read"})
    for line in (await visit(run)).lines:
        markup = (await visit(line.select)).markup
        assert (secret in markup, "hunter2secret" in markup) == (False, False), line
    await client.post("/ui/sign-in", data={"token": "stranger"})
    assert (await client.get(line.select)).status_code == 404


@pytest.mark.parametrize(
    "ff", [FlowFabric("memory://", namespace="shop", codec=Encrypt({"k": b"k" * 32}))], ids=["encrypted"]
)
async def test_encrypted_values_are_described(start, visit):
    async def secretive(task: Task):
        with suppress(ValueError):
            await task.step("parse", int, "hush")
        await task.step("read", str, "hush")

    page = await visit(await start(secretive))
    for name in ("parse", "read"):
        selection = (await visit(page[name].select)).selection
        assert ("stored with the codec" in selection, "hush" in selection) == (True, False)


@pytest.mark.exhaustive
@every_name
@pytest.mark.parametrize("in_branch", [False, True])
async def test_a_step_has_one_row_under_the_name_that_its_user_chose(start, visit, tick, name, in_branch):
    async def order(task: Task):
        async def charge():
            await task.step(name, tick)

        await task.step("items", tick)
        await (asyncio.create_task(charge()) if in_branch else charge())

    page = await visit(await start(order))
    assert [row.strip() for row in page.rows].count(name) == 1, page.rows


@pytest.mark.slow
@pytest.mark.parametrize(("approved", "verb"), [(True, "approved"), (False, "refused")])
@pytest.mark.parametrize("way", ["name", "link"])
async def test_a_decision_reads_the_same_however_it_was_given(
    start, visit, client, sim, *, way, approved, verb
):
    async def order(task: Task):
        await task.wait_for_approval("ship", question="Ship it?")

    run = await start(order)
    if way == "link":
        link = held(await run.waitpoint_link("ship", public_url=PUBLIC))
        await client.post("/w/answer", json=link | {"payload": {"approved": approved}})
    else:
        await client.post(f"/v1/approvals/{run.execution_id}/ship", json={"approved": approved, "by": "ada"})
        assert f"{verb.title()} the run order" in plain((await client.get("/ui/log")).text)
    await sim.settle()
    assert (await visit(run)).rows == [f"Approval Ship it? {verb} by ada"]


async def test_drift_marks_its_row_and_its_fold(ff, sim, visit, tick):
    async def job(task: Task):
        await task.step("steady", tick)
        await task.step("stamp", str, sim.now)
        for _ in range(30):
            await task.step("send", str, sim.now)
        await task.sleep(60)

    run = await ff.submit(ff.handler(strict=False)(job))
    await run.result()
    page = await visit(run)
    assert sorted(row.strip() for row in page.rows if "drift" in row) == [
        "send \xd7 30 drift in 30 calls",
        "stamp drift",
    ]
    assert "stamp was given other arguments" in page.markup


async def test_a_restart_a_reply_and_a_clean_up_have_rows(start, visit, tick, sim):
    async def desk(task: Task, is_second: bool = False):
        if not is_second:
            await task.step("first round", tick)
            return await task.restart(True)
        await task.on_end("close", tick)
        return await task.reply(await task.wait_for_signal("add"), await task.step("count", tick))

    await (run := await start(desk)).ask("add")
    await run.result()
    rows = ["Restarted round 2", "Signal add", "count", "Reply to add", "Clean-up 1 of 1 done", "  close"]
    assert (await visit(run)).rows == rows
