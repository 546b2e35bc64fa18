"""Before a run completes, it undoes the steps with ``undo=`` that its handler has given up."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import suppress

import anyio
import pytest

from flowfabric import Fatal, FlowFabric, SyncTask, Task, step
from flowfabric.contracts import ListEventsArgs
from flowfabric.testing import crash_at_each_step
from tests.support.caches import EVERY_RUN
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.editions import earlier_workers
from tests.support.polling import block_until, until
from tests.support.simulations import also_served, on

KEPT = ["cancelled_step_kept"]


class Airline:
    """It books at once. For a seat that begins with "slow", it answers after its caller was given up."""

    def __init__(self):
        self.log, self.asked, self.given_up = [], threading.Event(), threading.Event()
        self.before_freeing = None

    async def free(self, ticket: str, seat: str) -> None:
        if self.before_freeing is not None:
            await self.before_freeing()
        self.log.append(f"-{seat}")

    @step(undo=free)
    async def book(self, seat: str) -> str:
        is_slow = seat.startswith("slow") and f"+{seat}" not in self.log
        self.log.append(f"+{seat}")
        if is_slow:
            self.asked.set()
            await until(self.given_up.is_set)
            await asyncio.sleep(0.03)
        return seat.upper()

    @step(undo=lambda self, _, seat: self.log.append(f"-{seat}"))
    def book_in_thread(self, seat: str) -> None:
        self.log.append(f"+{seat}")
        self.asked.set()
        block_until(self.given_up.is_set)
        time.sleep(0.1)

    @step
    async def give_up(self, *, fails=False) -> None:
        """End as soon as the slow booking has begun."""
        await until(self.asked.is_set)
        self.given_up.set()
        if fails:
            raise LookupError

    @property
    def effects(self):
        return " ".join(self.log)


@pytest.fixture
def airline():
    return Airline()


def codes(sim):
    return [one.code for one in sim.warnings]


async def undone_steps(sim, run):
    events = (await sim.engine.execute(ListEventsArgs(execution_id=run.execution_id))).events
    return [one.data["call"] for one in events if getattr(one, "name", "") == "step_undone"]


# Who has cancelled the step


async def race(task, airline, work):
    await task.race(work(), airline.give_up())


async def quorum(task, airline, work):
    await task.quorum(2, [work(), airline.give_up(), task.step("quick", int)])


async def timeout(task, airline, work):
    async def expire():
        await airline.give_up()
        limit.reschedule(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit:
            other = asyncio.create_task(expire())
            await work()
    await other


async def cancel(task, airline, work):
    other = asyncio.create_task(work())
    await airline.give_up()
    other.cancel()


async def cancel_in_a_task_group(task, airline, work):
    async with asyncio.TaskGroup() as group:
        other = group.create_task(work())
        await airline.give_up()
        other.cancel()


async def cancel_in_a_gather(task, airline, work):
    await task.gather(cancel_in_a_task_group(task, airline, work), task.step("quick", int))


async def gather_fails(task, airline, work):
    with suppress(LookupError):
        await task.gather(work(), airline.give_up(fails=True))


async def task_group_fails(task, airline, work):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(airline.give_up(fails=True))


async def task_group_cancels_its_body(task, airline, work):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(airline.give_up(fails=True))
            await work()


async def body_of_a_task_group_fails(task, airline, work):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            await airline.give_up(fails=True)


async def anyio_group_fails(task, airline, work):
    with suppress(ExceptionGroup):
        async with anyio.create_task_group() as group:
            group.start_soon(work)
            group.start_soon(lambda: airline.give_up(fails=True))


async def gather_fails_in_the_winner(task, airline, work):
    await task.race(gather_fails(task, airline, work), task.sleep(600))


async def in_a_task_group(task, airline):
    async with asyncio.TaskGroup() as group:
        group.create_task(airline.book("slow"))


GIVING_UP = [race, quorum, timeout, cancel, cancel_in_a_task_group, cancel_in_a_gather]
FAILING = [
    *(gather_fails, task_group_fails, task_group_cancels_its_body, body_of_a_task_group_fails),
    *(anyio_group_fails, gather_fails_in_the_winner),
]
NESTINGS = {
    "alone": lambda task, airline: airline.book("slow"),
    "gather": lambda task, airline: task.gather(airline.book("slow"), task.sleep(600)),
    "map": lambda task, airline: task.map(airline.book, ["slow"]),
    "task group": in_a_task_group,
}


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("canceller", GIVING_UP + FAILING)
async def test_a_cancelled_step_is_undone_unless_a_siblings_failure_is_the_cause(
    ff, sim, airline, canceller, nesting
):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        async def work():
            await NESTINGS[nesting](task, airline)

        await canceller(task, airline, work)
        if len(canceller.__name__ + nesting) % 2:
            await task.sleep(60)

    await (await ff.submit(trip)).result()
    assert (airline.effects, codes(sim)) == (
        ("+slow -slow", []) if canceller in GIVING_UP else ("+slow", KEPT)
    )


def travel(ff, airline, *, then=None, **options):
    @ff.handler(strict=True, **options)
    async def trip(task: Task) -> int:
        await airline.book("a")
        await race(task, airline, lambda: airline.book("slow"))
        await airline.book("b")
        if then is not None:
            await then(task)
        return 7

    return trip


@also_served
async def test_each_undo_is_an_event_and_precedes_on_end(ff, sim, airline):
    run = await ff.submit(
        travel(ff, airline, then=lambda task: task.on_end("end", airline.log.append, "end"))
    )
    assert (await run.result(), airline.effects, sim.warnings) == (7, "+a +slow +b -slow end", [])
    assert await undone_steps(sim, run) == ["book"]


@on("memory", "http")
async def test_a_sync_handler_undoes_the_loser_of_its_race(ff, sim, airline):
    @ff.handler(strict=True)
    def trip(task: SyncTask) -> None:
        task.race(lambda: airline.book_in_thread("slow"), lambda: task.step(airline.give_up))

    await (await ff.submit(trip)).result()
    assert (airline.effects, sim.warnings) == ("+slow -slow", [])


async def test_all_items_of_a_cancelled_map_are_undone_in_reverse_and_none_of_a_failed_one(ff, sim, airline):
    @ff.handler(strict=True)
    async def trip(task: Task, fails: bool) -> None:
        canceller = task_group_cancels_its_body if fails else timeout
        await canceller(task, airline, lambda: task.map(airline.book, ["a", "slow", "never"], concurrency=1))
        await task.sleep(60)

    for fails, effects in (False, "+a +slow -slow -a"), (True, "+a +slow"):
        airline.__init__()
        await (await ff.submit(trip, fails)).result()
        assert airline.effects == effects


async def test_a_step_that_has_returned_to_a_losing_branch_stays(ff, sim, airline):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        async def both():
            await airline.book("a")
            await airline.book("slow")

        await race(task, airline, both)

    await (await ff.submit(trip)).result()
    assert airline.effects == "+a +slow -slow"


@pytest.mark.parametrize("again", ["undo=", "on_rollback"])
async def test_a_step_stays_if_the_handler_has_got_one_with_an_equal_compensation(ff, sim, airline, again):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await timeout(task, airline, lambda: airline.book("slow"))
        if again == "undo=":
            await airline.book("slow")
        else:
            await task.on_rollback("free", airline.free, "SLOW", "slow")

    await (await ff.submit(trip)).result()
    assert ("-" in airline.effects, codes(sim)) == (False, KEPT)


@pytest.mark.parametrize("reads_result", [False, True])
async def test_another_result_counts_only_if_the_compensation_reads_it(ff, sim, airline, reads_result):
    requests, freed = iter("12"), []
    by_request, by_seat = lambda request, _: freed.append(request), lambda _, seat: freed.append(seat)

    @step(undo=by_request if reads_result else by_seat)
    async def reserve(seat: str) -> str:
        if (request := next(requests)) == "1":
            airline.asked.set()
            await until(airline.given_up.is_set)
            await asyncio.sleep(0.03)
        return request

    @ff.handler
    async def trip(task: Task) -> None:
        await timeout(task, airline, lambda: reserve("4A"))
        await reserve("4A")

    await (await ff.submit(trip)).result()
    assert freed == ["1"] * reads_result


async def test_two_lambdas_with_the_same_arguments_are_not_equal(ff, sim, airline):
    @step(undo=lambda _: airline.log.append("-card"))
    async def card() -> None:
        airline.asked.set()
        await until(airline.given_up.is_set)
        await asyncio.sleep(0.03)

    @step(undo=lambda _: airline.log.append("-invoice"))
    async def invoice() -> None:
        pass

    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await timeout(task, airline, card)
        await invoice()

    await (await ff.submit(trip)).result()
    assert airline.effects == "-card"


# Retries, rounds, replays and forks


async def test_a_retry_that_uses_the_late_result_undoes_nothing(ff, sim, airline):
    @ff.handler(retries=1, strict=True)
    async def trip(task: Task) -> str:
        async with asyncio.timeout(LIMIT_S):
            return await airline.book("slow")

    run = await ff.submit(trip)
    await until(airline.asked.is_set)
    skip_time()
    airline.given_up.set()
    await run.wait()
    assert (await run.view()).total_attempt_count == 2
    assert (await run.result(), airline.effects, sim.warnings) == ("SLOW", "+slow", [])


async def test_a_retry_after_the_fallback_undoes_the_step_once(ff, sim, airline):
    errors = [ConnectionError()]

    def pay():
        if errors:
            raise errors.pop()

    await (await ff.submit(travel(ff, airline, then=lambda task: task.step("pay", pay), retries=1))).result()
    assert airline.effects == "+a +slow +b -slow"


async def test_each_round_undoes_its_own_steps(ff, sim, airline):
    @ff.handler(strict=True)
    async def trip(task: Task, number: int) -> None:
        await race(task, airline, lambda: airline.book(f"slow{number}"))
        await task.step("reset", airline.asked.clear)
        return await task.restart(2) if number == 1 else None

    await (await ff.submit(trip, 1)).result()
    assert airline.effects == "+slow1 -slow1 +slow2 -slow2"


async def test_a_resident_handler_undoes_the_step_after_its_waits(ff, simulating, airline):
    async def wait(task):
        airline.before_freeing = lambda: task.sleep(60)
        for _ in range(3):
            await task.sleep(60)

    trip = travel(ff, airline, then=wait, resident=True)
    async with simulating(ff, **EVERY_RUN):
        await (await ff.submit(trip)).result()
    assert airline.effects == "+a +slow +b -slow"


@pytest.mark.parametrize("is_open", [False, True])
async def test_neither_a_fork_nor_a_replay_with_the_journal_repeats_the_undo(ff, sim, airline, is_open):
    async def finish(task):
        await task.step("last", int)
        await task.sleep(60)

    run = await ff.submit(travel(ff, airline, then=finish))
    await (sim.settle() if is_open else run.result())
    fork = await run.fork("last")
    await fork.result(), await run.result()
    await run.replay(keep_journal=True)
    await run.result(), await (await fork.fork("last")).result()
    assert airline.effects == "+a +slow +b -slow"


async def test_a_run_with_earlier_rules_keeps_the_step(ff, simulating, airline):
    trip = travel(ff, airline)
    with earlier_workers():
        async with simulating(ff) as sim:
            await (await ff.submit(trip)).result()
            assert (airline.effects, codes(sim)) == ("+a +slow +b", KEPT)


# While the compensation runs


@on("memory", "http")
@pytest.mark.parametrize("remedy", ["repair", "waiver", "cancellation"])
async def test_a_compensation_that_fails_for_good_holds_the_run_back(ff, sim, airline, remedy):
    async def refuse():
        raise Fatal("a secret")

    airline.before_freeing = refuse
    run = await ff.submit(travel(ff, airline))
    await sim.advance(600)
    sentence = (await run.explain()).sentence
    assert "its compensation 'undo book' has raised Fatal" in sentence
    assert ("secret" in sentence, await ff.runs(held_back=True).count()) == (False, 1)
    if remedy == "waiver":
        await run.waive()
    else:
        airline.before_freeing = None
    if remedy == "cancellation":
        await run.cancel()
    await sim.advance(7_200)
    assert (await run.state(), airline.effects.removeprefix("+a +slow +b"), codes(sim)) == {
        "repair": ("completed", " -slow", []),
        "waiver": ("completed", "", KEPT),
        "cancellation": ("cancelled", " -b -slow -a", []),
    }[remedy]


async def test_a_compensation_is_retried(ff, sim, airline):
    errors = [ConnectionError()] * 8

    async def flaky():
        if errors:
            raise errors.pop()

    airline.before_freeing = flaky
    await (await ff.submit(travel(ff, airline))).result()
    assert (airline.effects, sim.warnings) == ("+a +slow +b -slow", [])


async def test_a_task_that_wakes_meanwhile_begins_no_step(ff, sim, airline):
    woken, tasks = asyncio.Event(), []

    async def remind():
        await woken.wait()
        await airline.book("never")

    async def start(task):
        tasks.append(asyncio.create_task(remind()))

    airline.before_freeing = lambda: woken.set() or asyncio.wait(tasks)
    await (await ff.submit(travel(ff, airline, then=start))).result()
    assert (airline.effects, sim.warnings) == ("+a +slow +b -slow", [])


async def test_a_cancellation_waits_for_the_compensation_and_does_not_repeat_it(ff, sim, airline):
    async def cancel_the_run():
        airline.before_freeing = None
        await run.cancel()
        await asyncio.sleep(0.02)

    airline.before_freeing = cancel_the_run
    run = await ff.submit(travel(ff, airline))
    await run.wait()
    assert (airline.effects, sim.warnings) == ("+a +slow +b -slow -b -a", [])
    assert "3 of 3 steps undone" in (await run.explain()).sentence


async def test_changed_code_that_uses_an_undone_step_is_held_back(simulating, airline):
    def app(*, is_patient):
        ff = FlowFabric(strict=False)

        @ff.handler
        async def trip(task: Task) -> None:
            async def book():
                await airline.book("slow")

            other = asyncio.create_task(book())
            await airline.give_up()
            if not is_patient:
                other.cancel()
            await asyncio.wait([other])

        return ff

    before = app(is_patient=False)
    async with simulating(before) as sim:
        run = await before.submit("trip")
        await run.result()
        await sim.deploy(app(is_patient=True))
        await run.replay(keep_journal=True)
        await sim.advance(60)
        assert "which was given up and undone" in (await run.explain()).sentence


# Crashes


async def in_a_race(task, book, declared):
    return await task.race(book("lost"), book("won"))


async def in_a_timeout(task, book, declared):
    with suppress(TimeoutError):
        return await asyncio.wait_for(book("lost"), 0.02)
    return await book("won")


async def at_the_end(task, book, declared):
    other = asyncio.create_task(book("lost"))
    won = await book("won")
    return won if other.cancel() else [*won, *other.result()]


async def in_a_map(task, book, declared):
    await task.on_end("end", int)
    return await task.race(task.map(declared, ["lost", "lost too"]), book("won"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", [in_a_race, in_a_timeout, at_the_end, in_a_map, "sync"])
async def test_after_any_crash_a_step_stays_only_if_the_handler_got_it_or_it_is_named(ff, caplog, program):
    booked, freed = Counter(), Counter()

    @step(undo=lambda _, seat: freed.update([seat]))
    def book(seat: str) -> str:
        booked[seat] += 1
        time.sleep(0.02 if seat == "won" else 0.12)
        return seat

    @ff.handler(strict=True)
    async def trip(task: Task) -> list[str]:
        async def one(seat):
            return [await task.step(book, seat)]

        return await program(task, one, book)

    @ff.handler(strict=True)
    def sync_trip(task: SyncTask) -> list[str]:
        return [task.race(lambda: book("lost"), lambda: book("won"))]

    async for crash in crash_at_each_step(ff, sync_trip if program == "sync" else trip):
        got = set(crash.result)
        assert got.isdisjoint(freed), crash
        assert freed.total() <= len(freed) + (crash.place.startswith("in ") and " done" in crash.place), crash
        is_named = "may have had an effect" in caplog.text
        assert booked.keys() == got | freed.keys() or is_named, crash
        assert not (is_named and (crash.place == "undisturbed" or " done" in crash.place)), crash
        booked.clear(), freed.clear(), caplog.clear()
