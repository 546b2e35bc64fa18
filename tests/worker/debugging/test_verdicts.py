"""Unchanged code fits its run, and code that has lost a recorded step does not."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import Fatal, FlowFabric, Task
from flowfabric.contracts.journal import ReadJournalArgs
from tests.support.recordings import debug_both_ways
from tests.support.simulations import on

pytestmark = pytest.mark.slow

effects = []


async def act(value=None):
    effects.append(value)
    if value == "slow":
        await asyncio.Event().wait()
    if str(value).startswith("bad"):
        await asyncio.sleep(0.01)
        raise ValueError(value)
    return value


def register(app, body, retries=0):
    @app.handler(retries=retries)
    async def order(task: Task):
        return await body(task)

    return app


@pytest.fixture
def debug(ff, sim):
    async def debug(body, edited=None, retries=0):
        run = await register(ff, body, retries).submit("order")
        await sim.advance(3_600)
        effects.clear()
        first, second = await debug_both_ways(register(FlowFabric(), edited or body), sim, run)
        assert (first.kind, first.finding, effects) == (second.kind, second.finding, [])
        return first

    return debug


def in_turn(*calls):
    async def body(task):
        return [await call(task) for call in calls][-1]

    return body


def step(name, value=None):
    return lambda task: task.step(name, act, value)


BOOKKEEPING = {
    "tags": lambda task: task.set_tags({"a": "b"}),
    "note": lambda task: task.note(a=1),
    "usage": lambda task: task.report_usage(tokens=3),
    "race": lambda task: task.race(act(), act("slow")),
    "on_end": lambda task: task.on_end("release", act),
}


@pytest.mark.parametrize("name", BOOKKEEPING)
async def test_a_handler_that_only_keeps_books_is_not_called(debug, name):
    stop = await debug(in_turn(lambda _: act(), BOOKKEEPING[name]))
    assert (stop.kind, stop.finding) == ("not_called", None)


async def fan_out(task):
    async with asyncio.TaskGroup() as group:
        for value in ("slow", "bad"):
            group.create_task(task.step("price", act, value))


async def test_the_failed_one_of_equally_named_steps_is_shown(debug):
    stop = await debug(in_turn(step("first"), fan_out))
    assert (stop.kind, stop.function.args, stop.finding) == ("failed_step", ("bad",), None)


async def test_no_step_is_blamed_if_the_run_does_not_say_which_has_failed(debug):
    stop = await debug(fan_out)
    assert (stop.kind, stop.function, stop.finding) == ("failed_step", None, None)
    assert "one of 2 calls" in stop.calls[0].outcome


async def caught(task):
    try:
        await task.step("mail", act, "bad")
    except ValueError as error:
        return str(error)


async def gathered(task):
    return str((await task.gather(step("a")(task), step("b", "bad")(task), return_exceptions=True))[1])


async def timed_out(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(task.step("mail", act, "slow"), 0.05)
    return "bad"


@on("distant", "memory")
@pytest.mark.parametrize("last", [caught, gathered, timed_out])
async def test_a_run_that_has_survived_its_last_step_returns(debug, last):
    stop = await debug(in_turn(step("first"), last))
    assert (stop.kind, stop.value, stop.finding) == ("returned", "bad", None)


async def test_a_new_step_after_a_caught_failure_does_not_fit(debug):
    stop = await debug(in_turn(step("first"), caught), in_turn(step("first"), caught, step("new")))
    assert (stop.calls[0].name, stop.finding.held_back) == ("new", True)


async def wrapped(task):
    await task.step("first", act)
    raise Fatal(await caught(task))


async def test_an_error_that_follows_a_caught_failure_is_raised(debug):
    stop = await debug(wrapped)
    assert (stop.kind, str(stop.error), stop.finding) == ("raised", "bad", None)


async def test_a_stored_ending_is_not_listed_and_a_replay_repeats_its_step(ff, sim):
    run = await register(ff, wrapped).submit("order")
    await sim.advance(1)
    effects.clear()
    await run.replay(keep_journal=True)
    await sim.advance(1)
    page = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    assert ([one.name for one in page.entries], effects) == (["first"], ["bad"])


async def test_an_ending_is_not_a_journals_first_entry(ff, sim):
    register(ff, lambda task: task.gather(*(task.step("price", act, one) for one in ("bad", "bad too"))))
    run = await ff.submit("order")
    await sim.advance(60)
    page = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id, with_order=True))
    assert ((await run.view()).public_state, page.entries) == ("failed", ())


async def test_the_steps_of_earlier_attempts_must_be_reached(debug):
    stop = await debug(in_turn(step("first"), step("charge", "bad")), lambda _: asyncio.sleep(0), retries=2)
    assert (stop.finding.held_back, "'first'" in stop.finding.reason) == (True, True)


FAN_OUTS = {
    "map[0]/2": lambda items: lambda task: task.map(act, items),
    "mail 2": lambda items: (
        lambda task: asyncio.gather(*(task.step(f"mail {at}", act, one) for at, one in enumerate(items)))
    ),
}


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("lost", FAN_OUTS)
async def test_a_recorded_item_beyond_a_shortened_list_is_reported(debug, lost, retries):
    stop = await debug(FAN_OUTS[lost]([1, "bad", 3]), FAN_OUTS[lost]([1, 3]), retries)
    assert (stop.finding.held_back, lost in stop.finding.reason) == (True, True)


async def test_an_item_that_only_waits_for_its_turn_is_not_lost(debug):
    items = [1, "bad", 3]
    stop = await debug(lambda task: task.map(act, items), lambda task: task.map(act, items, concurrency=1))
    assert (stop.kind, stop.finding) == ("failed_step", None)
