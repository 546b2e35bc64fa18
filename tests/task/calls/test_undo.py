"""A step with ``undo=`` is shielded, and registers its compensation within the same call."""

import asyncio
import threading
from contextlib import suppress
from functools import partial
from unittest import mock

import anyio
import pytest

from flowfabric import FlowFabric, RunFailed, SyncTask, Task, step
from flowfabric.testing import crash_at_each_step
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.support.simulations import also_served
from tests.worker.reruns import entries_of


class Airline:
    """It books at once. For the seat "slow", it answers some time after its caller was given up."""

    def __init__(self):
        self.log, self.asked, self.given_up = [], threading.Event(), threading.Event()

    def free(self, ticket: str, seat: str, then=None) -> None:
        assert threading.current_thread() is not threading.main_thread()
        self.log.append(f"-{ticket.lower()}")

    @step(undo=free, retries=1, backoff=0)
    async def book(self, seat: str, then=None) -> str:
        self.log.append(f"+{seat}")
        if seat == "slow":
            self.asked.set()
            await until(self.given_up.is_set)
            await asyncio.sleep(0.03)
        if then is not None:
            await then()
        return seat.upper()

    @step(undo=free)
    def book_in_thread(self, seat: str, then=None) -> str:
        self.log.append(f"+{seat}")
        if seat == "slow":
            self.asked.set()
            self.given_up.wait(30)
            threading.Event().wait(0.03)
        if then is not None:
            then()
        return seat.upper()

    @step
    async def give_up(self, *, fails=False) -> None:
        """End as soon as the slow booking has begun."""
        await until(self.asked.is_set)
        self.given_up.set()
        if fails:
            raise LookupError

    @step
    def print_ticket(self) -> None:
        self.log.append("printed")

    @property
    def effects(self):
        return " ".join(self.log)


@pytest.fixture
def airline():
    return Airline()


def codes(sim):
    return [one.code for one in sim.warnings]


@also_served
async def test_a_cancellation_waits_for_the_step_and_undoes_all_in_reverse(ff, sim, airline):
    @ff.handler(strict=True)
    def trip(task: SyncTask) -> None:
        airline.book_in_thread("a")
        task.step(airline.book, seat="slow")
        airline.book_in_thread("never")

    run = await ff.submit(trip)
    await until(airline.asked.is_set)
    await run.cancel()
    airline.given_up.set()
    await run.wait()
    assert (await run.state(), airline.effects, sim.warnings) == ("cancelled", "+a +slow -slow -a", [])
    registered = {one.name for one in await entries_of(sim, run) if one.role == "compensation"}
    assert registered == {"on_rollback undo book_in_thread", "on_rollback undo book"}


# Cancellations by the handler


async def race(task, airline, book):
    await task.race(book(), airline.give_up())


async def race_with_fail_fast(task, airline, book):
    with suppress(LookupError):
        await task.race(book(), airline.give_up(fails=True), fail_fast=True)


async def gather(task, airline, book):
    with suppress(LookupError):
        await task.gather(book(), airline.give_up(fails=True))


async def task_group(task, airline, book):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(book())
            group.create_task(airline.give_up(fails=True))


async def timeout(task, airline, book):
    async def expire():
        await airline.give_up()
        limit.reschedule(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await asyncio.gather(book(), expire())


async def anyio_scope(task, airline, book):
    async with anyio.create_task_group() as group:
        group.start_soon(book)
        await airline.give_up()
        group.cancel_scope.cancel()


async def cancel_without_waiting(task, airline, book):
    other = asyncio.create_task(book())
    await airline.give_up()
    other.cancel()


CANCELLATIONS = [race, race_with_fail_fast, gather, task_group, timeout, anyio_scope, cancel_without_waiting]
BOOKINGS = {
    "async": lambda task, airline: airline.book("slow"),
    "def": lambda task, airline: task.step(airline.book_in_thread, "slow"),
    "map": lambda task, airline: task.map(airline.book, ["slow"]),
    "nested steps": lambda task, airline: airline.book("slow", lambda: task.step(airline.print_ticket)),
    "nested def": lambda task, airline: task.step(airline.book_in_thread, "slow", airline.print_ticket),
}


@pytest.mark.parametrize("ending", ["fails", "fails after a wait", "completes", "completes after a wait"])
@pytest.mark.parametrize("booking", BOOKINGS)
@pytest.mark.parametrize("cancellation", CANCELLATIONS)
async def test_a_cancelled_try_is_finished_and_registered(ff, sim, airline, *, cancellation, booking, ending):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        async def book():
            await BOOKINGS[booking](task, airline)
            await airline.book("never")

        await cancellation(task, airline, book)
        if "wait" in ending:
            await task.sleep(60)
        if "fails" in ending:
            raise ValueError

    view = await (await ff.submit(trip)).wait()
    booked = "+slow printed" if "nested" in booking else "+slow"
    if "fails" in ending:
        assert (view.failure_category, airline.effects, codes(sim)) == (
            "handler_error",
            f"{booked} -slow",
            [],
        )
    elif cancellation not in (gather, task_group):
        assert (view.public_state, airline.effects, codes(sim)) == ("completed", f"{booked} -slow", [])
    else:
        assert (view.public_state, airline.effects, codes(sim)) == (
            "completed",
            booked,
            ["cancelled_step_kept"],
        )
        assert "book" in sim.warnings[0].message


async def test_a_try_that_starts_as_the_handler_fails_is_undone(ff, sim, airline):
    @ff.handler
    async def trip(task: Task, iterations: int) -> None:
        booking = asyncio.ensure_future(airline.book("a", partial(asyncio.sleep, 0.01)))
        for _ in range(iterations):
            await asyncio.sleep(0)
        raise LookupError(booking.done())

    effects = set()
    for iterations in range(30):
        airline.log.clear()
        await (await ff.submit(trip, iterations)).wait()
        effects.add(airline.effects)
    assert effects == {"", "+a -a"}


@pytest.mark.parametrize(("seat", "held_back"), [("a", 0), ("b", 1)])
async def test_a_corrected_input_holds_the_run_back_only_if_it_changes_the_undo(
    ff, sim, airline, *, seat, held_back
):
    @ff.handler
    async def trip(task: Task, order: dict) -> None:
        await airline.book(order["seat"])
        await task.sleep(60)

    run = await ff.submit(trip, {"seat": "a", "card": 1})
    await sim.settle()
    await run.cancel(rollback=False)
    await run.replay(keep_journal=True, input={"seat": seat, "card": 2})
    await sim.advance(100)
    assert (await ff.runs(held_back=True).count(), airline.effects) == (held_back, "+a")
    assert (await run.state() == "completed") != held_back


async def test_a_sync_race_waits_for_the_try_of_its_loser(ff, sim, airline):
    @ff.handler(strict=True)
    def trip(task: SyncTask) -> None:
        task.race(
            lambda: airline.book_in_thread("slow", airline.print_ticket), lambda: task.step(airline.give_up)
        )
        task.step("go on", airline.log.append, "on")
        task.sleep(60)
        raise ValueError

    await (await ff.submit(trip)).wait()
    assert (airline.effects, sim.warnings) == ("+slow printed on -slow", [])


async def test_a_try_with_nested_steps_outlasts_the_failure_of_its_handler(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        await asyncio.gather(BOOKINGS["nested steps"](task, airline), airline.give_up(fails=True))

    await (await ff.submit(trip)).wait()
    assert (airline.effects, sim.warnings) == ("+slow printed -slow", [])


async def fail():
    raise ConnectionError


@pytest.mark.parametrize(
    ("then", "warnings"),
    [
        (lambda task: fail(), []),
        (lambda task: task.wait_for_signal("never"), ["shielded_step_not_undone"]),
    ],
)
async def test_a_cancelled_try_that_raises_or_waits_is_the_last_and_is_not_undone(
    ff, sim, airline, then, warnings
):
    @ff.handler
    async def trip(task: Task) -> None:
        await airline.book("a")
        await race(task, airline, lambda: airline.book("slow", lambda: then(task)))
        await task.sleep(60)
        raise ValueError

    await (await ff.submit(trip)).wait()
    assert (airline.effects, codes(sim)) == ("+a +slow -a", warnings)


async def test_a_try_that_passes_its_own_limit_is_not_undone(ff, sim, airline):
    @ff.handler
    async def trip(task: Task) -> None:
        await task.with_options(timeout=0.01, retries=0).step(airline.book, "slow")

    await (await ff.submit(trip)).wait()
    assert (airline.effects, codes(sim)) == ("+slow", ["shielded_step_not_undone"])


@pytest.mark.realtime
@pytest.mark.parametrize("is_cancelled_before", [False, True])
async def test_the_end_of_the_attempt_interrupts_a_try(app, airline, is_cancelled_before):
    limits = []

    @app.handler(timeout=LIMIT_S)
    async def trip(task: Task) -> None:
        async with asyncio.timeout(LIMIT_S / 2 if is_cancelled_before else None) as limit:
            limits.append(limit)
            await airline.book("a", asyncio.Event().wait)

    async with app.worker():
        run = await app.submit(trip)
        await until(lambda: airline.log)
        skip_time(LIMIT_S / 2)
        await until(lambda: limits[0].expired() == is_cancelled_before)
        skip_time(LIMIT_S / 2)
        view = await run.wait(30)
    assert (view.public_state, airline.effects) == ("expired", "+a")


async def test_a_failed_map_is_undone_although_a_rerun_starts_none_of_its_items(ff, sim, airline):
    @step(undo=lambda _, seat: airline.log.append(f"-{seat}"))
    async def book(seat: str) -> None:
        if seat == "taken":
            await until(lambda: "+c" in airline.log)
            raise LookupError
        airline.log.append(f"+{seat}")

    @ff.handler(strict=True)
    async def trip(task: Task, *, is_caught: bool) -> None:
        with suppress(*[LookupError] * is_caught):
            await task.map(book, ["taken", "a", "b", "c"], concurrency=2)
        await task.sleep(60)
        raise ValueError

    for is_caught in (False, True):
        await (await ff.submit(trip.bind(is_caught=is_caught))).wait()
        assert (airline.effects, sim.warnings) == ("+a +b +c -c -b -a", [])
        airline.log.clear()


KEPT_ON_PURPOSE = {
    "a step": lambda task, airline: airline.book("a"),
    "a map": lambda task, airline: task.map(airline.book, "ab"),
    "a gather": lambda task, airline: task.gather(airline.book("a"), airline.book("b")),
    "asyncio.gather": lambda task, airline: asyncio.gather(airline.book("a"), airline.book("b")),
    "a returned failure": lambda task, airline: task.gather(
        airline.book("a"), fail(), return_exceptions=True
    ),
    "a failed try": lambda task, airline: asyncio.gather(airline.book("a", fail), return_exceptions=True),
    "the winner of a race": lambda task, airline: task.race(airline.book("a"), task.sleep(600)),
    "a timeout that is kept": lambda task, airline: asyncio.wait_for(airline.book("a"), 600),
    "a quorum of all": lambda task, airline: task.quorum(2, [airline.book("a"), airline.book("b")]),
    "a compensation": lambda task, airline: task.on_end("again", airline.book, "a"),
}


@pytest.mark.parametrize("program", KEPT_ON_PURPOSE)
async def test_a_run_that_completes_undoes_nothing_and_has_no_warning(ff, sim, airline, program):
    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await KEPT_ON_PURPOSE[program](task, airline)
        await task.sleep(60)

    await (await ff.submit(trip)).result()
    assert ("+a" in airline.log, "-" in airline.effects, sim.warnings) == (True, False, [])


@pytest.mark.central
@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda task, airline: task.step("outer", lambda: airline.book("a")), "inside another step"),
        (lambda task, airline: task.step("outer", task.map, airline.book, "a"), "inside another step"),
        (lambda task, airline: task.step(step(undo=lambda _, b: 0)(fail_for), seat="a"), "does not fit it"),
    ],
)
async def test_a_step_that_could_not_be_undone_is_refused_before_it_runs(ff, sim, airline, call, problem):
    @ff.handler
    async def trip(task: Task) -> None:
        await call(task, airline)

    with pytest.raises(RunFailed, match=problem):
        await (await ff.submit(trip)).result()
    assert airline.log == []


def fail_for(seat):
    raise AssertionError(seat)


async def test_a_declared_undo_has_its_name_and_options_and_can_be_mocked(ff, sim):
    @step(retries=1)
    def refund(receipt: int, order: int) -> None:
        raise AssertionError

    @step(undo=refund)
    async def charge(order: int) -> int:
        return -order

    @ff.handler
    async def buy(task: Task) -> None:
        await charge(7)
        raise ValueError

    with mock.patch.object(refund, "__wrapped__", side_effect=OSError) as fake:
        view = await (await ff.submit(buy)).wait()
    assert (fake.call_args_list, "'refund'" in view.failure_reason) == ([mock.call(-7, 7)] * 2, True)


# Crashes


async def in_sequence(task, book):
    for seat in "ab":
        await book(seat)
    await task.step("fail", fail)


async def beside_a_failure(task, book):
    async with asyncio.TaskGroup() as group:
        group.create_task(book("a"))
        group.create_task(book("b"))
        group.create_task(task.step("fail", fail))


async def in_a_lost_race(task, book):
    await task.race(book("a"), task.step("win", int))
    await task.sleep(60)
    await task.step("fail", fail)


async def in_a_timeout(task, book):
    with suppress(TimeoutError):
        await asyncio.wait_for(book("a"), 0.005)
    await task.map(book, "bc", concurrency=1)
    await task.step("fail", fail)


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", [in_sequence, beside_a_failure, in_a_lost_race, in_a_timeout])
async def test_after_any_crash_each_recorded_step_is_undone_once(ff, program):
    booked, freed, left = set(), [], set()

    @step(undo=lambda _, seat: freed.append(seat))
    async def book(seat: str) -> None:
        await asyncio.sleep(0.02)
        booked.add(seat)

    @ff.handler(strict=True)
    async def trip(task: Task) -> None:
        await program(task, book)

    async for crash in crash_at_each_step(ff, trip):
        assert isinstance(crash.result, RunFailed), crash
        assert "rollback" not in str(crash.result), crash
        is_in_undo = crash.place.startswith("in 'on_rollback")
        assert len(freed) == len(set(freed)) + is_in_undo, crash
        assert booked >= set(freed), crash
        if booked - set(freed):
            left.add(crash.place)
        booked.clear(), freed.clear()
    # Only a try that has lost its worker can be left.
    assert all(place.startswith("in 'book'") or "order" in place for place in left), left


# Switching between the two forms


def shop(log, program, *, is_declared):
    ff = FlowFabric(strict=True)

    async def refund(receipt: str, order: int) -> None:
        log.append(f"-{receipt}")

    async def charge(order: int) -> str:
        if order < 0 and log.count("declined") < -order:
            log.append("declined")
            raise LookupError
        log.append(f"+{abs(order)}")
        return str(abs(order))

    declared = step(undo=step(refund))(charge)

    class Forms:
        async def one(self, task, order):
            if is_declared:
                await declared(order)
            else:
                await task.on_rollback("refund", refund, await task.step("charge", charge, order), order)

        async def many(self, task, orders, run_all):
            if is_declared:
                await run_all(task, declared, orders)
                return
            for order, receipt in zip(orders, await run_all(task, charge, orders), strict=True):
                await task.on_rollback("refund", refund, receipt, order)

    @ff.handler(retries=1, backoff=600, retry_on=[LookupError])
    async def buy(task: Task) -> None:
        await program(task, Forms())
        await task.wait_for_signal("go")
        await Forms().one(task, 5)
        raise ValueError

    return ff


async def a_loop_with_a_caught_failure(task, forms):
    for order in (1, -9, 2):
        with suppress(LookupError):
            await forms.one(task, order)


async def branches(task, forms):
    await task.gather(forms.one(task, 1), forms.one(task, 2))
    await asyncio.gather(forms.one(task, 3), forms.one(task, 4))


async def gathered_steps(task, forms):
    await forms.many(
        task, [1, 2], lambda task, f, orders: asyncio.gather(*(task.step(f, one) for one in orders))
    )
    await forms.many(
        task, [3, 4], lambda task, f, orders: task.gather(*(task.step(f, one) for one in orders))
    )


async def a_map(task, forms):
    await forms.many(task, [1, 2], lambda task, f, orders: task.map(f, orders))


async def leftovers_before_a_retry(task, forms):
    try:
        await forms.one(task, -1)
    finally:
        await forms.one(task, 2)
        await forms.one(task, 3)


@pytest.mark.parametrize("forms", [(False, True), (True, False), (True, True)])
@pytest.mark.parametrize(
    "program", [a_loop_with_a_caught_failure, branches, gathered_steps, a_map, leftovers_before_a_retry]
)
async def test_an_open_run_may_switch_between_on_rollback_and_undo(simulating, program, forms):
    log = []
    before, after = (shop(log, program, is_declared=one) for one in forms)
    async with simulating(before) as sim:
        run = await before.submit("buy")
        await sim.settle()
        await sim.deploy(after)
        await sim.advance(3_600)
        await run.signal("go")
        view = await run.wait()
    charged, refunded = ([one[1:] for one in log if one[0] == sign] for sign in "+-")
    assert (view.failure_category, sorted(refunded)) == ("handler_error", sorted(set(charged)))
    assert len(charged) == len(refunded) > 2
