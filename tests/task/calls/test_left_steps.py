"""A shielded step is undone although notes precede its registration, and is named if it is left."""

import asyncio
import threading
from contextlib import suppress
from contextvars import Context
from functools import partial

import pytest

from flowfabric import Fatal, SyncTask, Task, step
from flowfabric.contracts import ListExecutionSummariesArgs
from flowfabric.reruns.branches import current_branch
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import block_until, until
from tests.support.simulations import also_served
from tests.worker.reruns import entries_of

CODE = "shielded_step_not_undone"


class Trip:
    """The calls of a handler. A booking takes effect at once, and ``during`` delays its answer."""

    def __init__(self, ff):
        self.ff, self.log, self.asked = ff, [], asyncio.Event()
        self.outages = [ConnectionError()]

    async def reserve(self, seat, during) -> str:
        self.log.append(f"+{seat}")
        self.asked.set()
        if during is not None:
            await during()
        return seat

    def book(self, seat, during=None, **options):
        return self.task.with_options(shield=True, **options).step(seat, self.reserve, seat, during)

    def register(self, seat):
        return self.task.on_rollback(f"free {seat}", self.log.append, f"-{seat}")

    async def leg(self, seat, during=None, *between, **options):
        await self.book(seat, during, **options)
        for call in between:
            await call()
        await self.register(seat)

    def note(self):
        return self.task.note(is_booked=True)

    def tag(self):
        return self.task.set_tags({"booked": "yes"})

    def other(self):
        return self.task.step("other", int)

    async def cancel(self):
        await self.ff.run(self.task.execution_id).cancel()

    async def cancel_outside_calls(self):
        await asyncio.create_task(self.cancel(), context=Context())

    async def hang(self):
        await asyncio.Event().wait()

    async def outlast_limit(self):
        skip_time()
        await self.hang()

    async def outlast_group(self):
        await until(lambda: current_branch().is_stopped)

    async def meet(self):
        await until(lambda: len(self.log) > 1)

    async def refuse(self):
        await self.asked.wait()
        raise Fatal("no rooms left")

    def fail(self):
        return self.task.step("hotel", self.refuse)


async def in_order(*calls):
    for call in calls:
        await call()


async def in_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def outcome(sim, run, log):
    """Return the effects and the steps that ``explain`` names. Every warning must be about those."""
    await run.wait()
    explained = await run.explain()
    left = explained.details.get("steps_not_undone", ())
    [row] = (await sim.engine.execute(ListExecutionSummariesArgs())).executions
    assert sorted(row.steps_not_undone) == sorted(left)
    for text in (explained.sentence, *(warning.message for warning in sim.warnings)):
        assert all(repr(name) in text for name in left)
    return " ".join(log), " ".join(sorted(left)), [warning.code for warning in sim.warnings]


async def run_program(ff, sim, program, **options):
    trip = Trip(ff)

    @ff.handler(strict=True, **options)
    async def travel(task: Task) -> None:
        trip.task = task
        await program(trip)

    return await outcome(sim, await ff.submit(travel), trip.log)


PROGRAMS = {}


def program(effects, left="", **options):
    def add(function):
        PROGRAMS[function.__name__] = function, effects, left, options

    return add


# Notes and tags


@program("+a -a")
async def a_note_and_a_tag_follow_a_cancelled_step(t):
    await t.leg("a", t.cancel, t.note, t.tag)
    await t.leg("never")


@program("+a -a")
async def the_cancellation_arrives_just_before_the_note(t):
    await t.leg("a", None, t.cancel_outside_calls, t.note)


@program("+a -a")
async def a_note_follows_a_step_beside_a_failed_one(t):
    await t.task.gather(t.leg("a", t.outlast_group, t.note, t.tag), t.fail())


@program("+a -a", retries=1)
async def the_group_fails_in_every_attempt(t):
    async def busy():
        await t.asked.wait()
        raise ConnectionError

    await t.task.gather(t.leg("a", t.outlast_group, t.note), t.task.step("hotel", busy))


@program("+a +b -b -a")
async def each_registration_after_a_group_has_a_note(t):
    for seat in await t.task.gather(t.book("a", t.meet), t.book("b", lambda: in_order(t.meet, t.cancel))):
        await t.note()
        await t.register(seat)
    await t.note()
    await t.register("never")


@program("+a -a")
async def a_note_after_the_registration_still_stops_the_handler(t):
    await t.leg("a", t.cancel)
    await t.note()
    await t.register("never")


@program("+a -later")
async def a_note_after_the_step_that_the_cancellation_meets_passes(t):
    await t.book("a")
    await t.task.step("cancel", t.cancel)
    await t.note()
    await t.register("later")
    await t.note()
    await t.register("never")


# Steps that are left


@program("+a", "a")
async def a_task_group_fails(t):
    await in_group(t.leg("a", t.hang), t.fail())


@program("+z +a -z", "a")
async def a_task_group_fails_after_a_registration(t):
    await t.leg("z")
    t.asked.clear()
    await in_group(t.leg("a", t.hang), t.fail())


@program("+a", "a")
async def the_steps_timeout_passes(t):
    await t.leg("a", t.hang, timeout=0.01)


@program("+a", "a", timeout=LIMIT_S)
async def the_attempts_timeout_passes(t):
    await t.leg("a", t.outlast_limit)


@program("+a +b -b", "a")
async def a_race_is_lost_long_before_the_failure(t):
    await t.task.race(t.leg("a", t.hang), t.leg("b", t.meet))
    await t.task.sleep(60)
    await t.fail()


@program("+a", "a")
async def another_step_precedes_the_registration(t):
    await t.leg("a", t.cancel, t.other)


@program("+a", "a")
async def a_wait_precedes_the_registration(t):
    await t.leg("a", t.cancel, t.note, lambda: t.task.sleep(60))


@program("+a", "a")
async def a_failed_group_stops_the_branch_and_the_handler_goes_on(t):
    try:
        await t.task.gather(t.leg("a", t.outlast_group, t.other), t.fail())
    finally:
        await t.task.step("alert", int)


@program("+a", "a")
async def the_registration_follows_a_group_that_fails(t):
    await t.task.gather(t.book("a", t.outlast_group), t.fail())
    await t.register("a")


@program("+a +b", "one")
async def the_registrations_follow_a_map_that_is_cancelled(t):
    async def one(seat) -> str:
        return await t.reserve(seat, t.cancel if seat == "b" else None)

    for seat in await t.task.with_options(shield=True).map(one, "abc", concurrency=1):
        await t.register(seat)


# Correct programs


@program("+a +b -b -a")
async def each_step_is_registered(t):
    await t.leg("a")
    await t.leg("b", t.cancel)
    await t.leg("never")


@program("+a +b -a")
async def a_shielded_step_fails_by_itself(t):
    await t.leg("a")
    await t.leg("b", t.refuse)


@program("+a")
async def it_fails_after_the_cancellation(t):
    await t.leg("a", lambda: in_order(t.cancel, t.refuse))


@program("+a -a")
async def a_gather_lets_the_step_finish(t):
    await t.task.gather(t.leg("a", t.outlast_group), t.fail())


@program("+a +b -both")
async def one_compensation_undoes_a_group(t):
    await t.task.gather(t.book("a"), t.book("b", lambda: in_order(t.meet, t.cancel)))
    await t.register("both")
    await t.other()


@program("+a")
async def a_step_needs_no_compensation_and_a_later_one_fails(t):
    await t.book("a")
    await t.fail()


@program("+z +a -z")
async def a_step_needs_no_compensation_and_a_later_one_is_cancelled(t):
    await t.leg("z")
    await t.book("a")
    await t.task.step("cancel", t.cancel)
    await t.other()


@program("+a")
async def the_handler_rejects_the_steps_result(t):
    await t.book("a")
    raise Fatal("declined")


@program("+a")
async def the_cancelled_step_is_the_last(t):
    await t.book("a", t.cancel)


@program("+a")
async def the_step_reacts_to_a_failure(t):
    t.asked.set()
    try:
        await t.fail()
    finally:
        await t.book("a")


@program("+a +b")
async def a_race_is_lost_and_the_run_completes(t):
    await t.task.race(t.leg("a", t.hang), t.leg("b", t.meet))


@program("+a +a -a")
async def the_next_try_succeeds_after_a_timeout(t):
    await t.leg("a", lambda: t.outlast_limit() if len(t.log) == 1 else t.meet(), timeout=LIMIT_S, retries=1)
    await t.fail()


@program("+a +a -a", retries=1)
async def the_next_attempt_finishes_an_interrupted_step(t):
    async def busy():
        await t.asked.wait()
        if t.outages:
            raise t.outages.pop()

    await in_group(t.leg("a", lambda: t.hang() if t.outages else t.meet()), t.task.step("car", busy))
    await t.fail()


@program("+a +a -a")
async def the_step_waits_and_then_succeeds(t):
    await t.leg("a", lambda: t.task.sleep(60))
    await t.fail()


@program("+a -a")
async def the_step_is_inside_a_registered_one(t):
    await t.task.step("outer", t.book, "a", t.cancel)
    await t.register("a")
    await t.other()


@pytest.mark.parametrize("name", PROGRAMS)
async def test_a_shielded_step_is_undone_or_named_and_a_correct_program_causes_no_warning(ff, sim, name):
    function, effects, left, options = PROGRAMS[name]
    assert await run_program(ff, sim, function, **options) == (effects, left, [CODE] if left else [])


@also_served
async def test_a_step_that_is_left_is_named_on_every_store(ff, sim):
    async def program(t):
        await t.leg("a")
        await t.leg("b", t.cancel, t.note, t.other)

    assert await run_program(ff, sim, program) == ("+a +b -a", "b", [CODE])


@pytest.mark.parametrize("stop", ["cancel", "sibling"])
@pytest.mark.parametrize(
    ("between", "expected"), [("note", ("+a -a", "", [])), ("step", ("+a", "a", [CODE]))]
)
async def test_the_same_holds_for_a_sync_handler(ff, sim, stop, between, expected):
    log, asked, cancelled = [], threading.Event(), threading.Event()

    @ff.handler(strict=True)
    def travel(task: SyncTask) -> None:
        def reserve():
            log.append("+a")
            asked.set()
            block_until(lambda: cancelled.is_set() or current_branch().is_stopped)

        def leg():
            task.with_options(shield=True).step("a", reserve)
            task.note(is_booked=True) if between == "note" else task.step("other", int)
            task.on_rollback("free", log.append, "-a")

        def refuse():
            asked.wait(30)
            raise Fatal("no rooms left")

        leg() if stop == "cancel" else task.gather(leg, lambda: task.step("hotel", refuse))

    run = await ff.submit(travel)
    if stop == "cancel":
        await until(asked.is_set)
        await run.cancel()
        cancelled.set()
    assert await outcome(sim, run, log) == expected


async def test_a_step_whose_worker_dies_while_a_cancellation_waits_for_it_is_named(ff, sim):
    async def program(t):
        await t.leg("z")
        await t.leg("a", lambda: in_order(t.cancel, sim.crash))

    assert await run_program(ff, sim, program) == ("+z +a -z", "a", [CODE])


async def killed_after_it_has_lost_a_race(t, die):
    async def lose():
        await t.task.step(
            step(name="a", undo=lambda *_: None)(t.reserve),
            "a",
            lambda: in_order(pause, die),
        )

    async def pause():
        await until(lambda: "+b" in t.log and current_branch().cancel_scopes[0].is_stopped)
        await asyncio.sleep(0.05)

    await t.task.race(lose(), in_order(t.asked.wait, lambda: t.leg("b")))


async def killed_and_tried_again(t, die):
    await t.leg("a", die)
    await t.fail()


async def killed_and_failed_in_its_next_try(t, die):
    await t.leg("a", lambda: in_order(die, t.refuse))


async def killed_after_its_caught_failure(t, die):
    with suppress(Fatal):
        await t.leg("a", t.refuse)
    await t.task.step("die", die)


@pytest.mark.parametrize(
    ("program", "effects", "left"),
    [
        (killed_after_it_has_lost_a_race, "+a +b", "a"),
        (killed_and_tried_again, "+a +a -a", ""),
        (killed_and_failed_in_its_next_try, "+a +a", ""),
        (killed_after_its_caught_failure, "+a", ""),
    ],
)
async def test_a_step_of_a_lost_lease_is_named_until_a_later_try_ends(ff, sim, program, effects, left):
    deaths = [sim.crash]

    async def die():
        if deaths:
            await deaths.pop()()

    assert await run_program(ff, sim, lambda t: program(t, die)) == (effects, left, [CODE] if left else [])


@also_served
async def test_a_step_that_is_killed_beside_a_failed_sibling_is_named(ff, sim, sim_backend):
    log = []

    @step(undo=lambda _: log.append("-flight"))
    async def flight() -> None:
        log.append("+flight")
        await asyncio.Event().wait()

    @step(undo=lambda _: log.append("-car"))
    async def car() -> None:
        await until(lambda: current_branch().cancel_scopes[0].is_stopped)
        log.append("+car")

    @step
    async def hotel() -> None:
        await until(lambda: log)
        await asyncio.sleep(0.05)
        raise Fatal("no rooms left")

    @ff.handler(name="async")
    async def travel(task: Task) -> None:
        await task.gather(flight(), car(), hotel())

    @ff.handler(name="sync")
    def travel_in_threads(task: SyncTask) -> None:
        task.gather(*(partial(task.step, one) for one in (flight, car, hotel)))

    run = await ff.submit("sync" if sim_backend in ("sqlite", "http") else "async")
    while not any(one.role == "compensation" for one in await entries_of(sim, run)):
        await asyncio.sleep(0.01)
    await sim.crash()
    assert await outcome(sim, run, log) == ("+flight +car -car", "flight", [CODE])


async def test_a_step_that_waits_when_its_run_is_cancelled_is_explained_until_a_replay(ff, sim):
    trip = Trip(ff)

    @ff.handler
    async def travel(task: Task) -> None:
        trip.task = task
        await trip.leg("a", lambda: task.wait_for_signal("confirmed"))
        await trip.fail()

    run = await ff.submit(travel)
    await sim.settle()
    await run.cancel()
    assert await outcome(sim, run, trip.log) == ("+a", "a", [])
    await run.replay(keep_journal=True)
    await run.signal("confirmed")
    assert (await outcome(sim, run, trip.log[-1:])) == ("+a", "", [])
    assert trip.log[-1] == "-a"


async def test_an_endless_loop_of_notes_does_not_stall_the_rollback(ff, sim):
    async def program(t):
        await t.book("a", t.cancel)
        while True:
            await t.note()

    assert await run_program(ff, sim, program) == ("+a", "a", [CODE])


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("step", "effects", "left"), [("finished", "+a -a", None), ("interrupted", "+a", ("a",))]
)
async def test_a_run_that_is_cancelled_after_a_hand_over(ff, caplog, step, effects, left):
    log, answer = [], threading.Event()

    def reserve() -> None:
        log.append("+a")
        answer.wait(30)

    async def hang() -> None:
        log.append("+a")
        await asyncio.Event().wait()

    @ff.handler(name="finished")
    def travel(task: SyncTask) -> None:
        task.with_options(shield=True).step("a", reserve)
        task.note(is_booked=True)
        task.on_rollback("free", log.append, "-a")
        task.wait_for_signal("paid")

    @ff.handler
    async def interrupted(task: Task) -> None:
        await task.with_options(shield=True).step("a", hang)

    async with ff:
        worker = ff.worker(drain_timeout_s=0.01)
        running, run = asyncio.create_task(worker.run()), await ff.submit(step)
        await until(lambda: log)
        worker.stop()
        await until(lambda: "is stopped" in caplog.text)
        answer.set()
        await running
        await run.cancel()
        async with ff.worker():
            await run.wait()
        assert (" ".join(log), (await run.explain()).details.get("steps_not_undone")) == (effects, left)
