"""A rollback gets past the notes, tags and usage reports that a deployment has added."""

import asyncio
from contextvars import Context

import pytest

from flowfabric import FlowFabric, FlowFabricError, Task
from flowfabric.codec.encryption import Encrypt
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.task.base import runtime_of
from flowfabric.testing import simulate
from tests.support.simulations import also_served

ADDITIONS = {
    "note": lambda task: task.note(phase="new"),
    "tags": lambda task: task.set_tags({"phase": "new"}),
    "usage": lambda task: task.report_usage(tokens=1),
}


async def stop_here(ff, task):
    """Cancel the run between two calls. The rollback's re-run goes on to the next one."""
    if runtime_of(task).claim.rollback is None:
        cancel = CancelExecutionArgs(execution_id=task.execution_id, reason="")
        await asyncio.create_task(ff.engine.execute(cancel), context=Context())
        await asyncio.Future()


def shop(done, add=None, places=(), *, strict=True):
    ff = FlowFabric("memory://", strict=strict)

    @ff.handler
    async def order(task: Task):
        async def at(place):
            for _ in range(2 * (place in places)):
                await ADDITIONS[add](task)

        async def book(item):
            await at("branch")
            booked.append(await task.step("book", str, item))

        booked = []
        await at("top")
        await task.on_rollback("cancel", lambda: done.append(sorted(booked)))
        await task.step("charge", done.append, "charge")
        await at("between")
        await task.on_rollback("refund", done.append, "refund")
        await at("after")
        await asyncio.gather(book("car"), book("room"))
        await at("end")
        booked.append("trip")
        await task.sleep(3_600)
        await task.step("ship", done.append, "ship")

    return ff


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("places", ["top", "between", "after", "branch", "end", "top between branch end"])
@pytest.mark.parametrize("add", ADDITIONS)
async def test_compensations_run_with_their_values_and_the_added_call_has_no_effect(add, places, strict):
    done = []
    async with simulate(ff := shop(done)) as sim:
        run = await ff.submit("order")
        await sim.deploy(shop(done, add, places.split(), strict=strict))
        await run.cancel()
        await sim.settle()
        assert (await run.state(), done) == ("cancelled", ["charge", "refund", ["car", "room", "trip"]])
        cost = await sim.engine.execute(ReadCostArgs(execution_id=run.execution_id))
        assert (await run.notes(), await ff.runs(tags={"phase": "new"}).count(), cost.own) == ({}, 0, {})


@pytest.mark.central
@also_served
@pytest.mark.parametrize("add", ADDITIONS)
async def test_a_rollback_passes_over_added_calls_on_every_store(simulating, add):
    done = []
    async with simulating(ff := shop(done)) as sim:
        run = await ff.submit("order")
        await sim.deploy(shop(done, add, ["top", "between", "after", "branch", "end"]))
        await run.cancel()
        await sim.settle()
        assert (await run.state(), done) == ("cancelled", ["charge", "refund", ["car", "room", "trip"]])


@pytest.mark.parametrize("add", ADDITIONS)
async def test_a_sync_handlers_on_end_sees_the_variables_that_follow_an_added_call(add):
    seen = []

    def exports(is_new):
        ff = FlowFabric("memory://", strict=True)

        @ff.handler
        def export(task):
            def record():
                if not is_new:
                    raise ConnectionError
                seen.append(status)

            status = "begun"
            task.with_options(backoff=60).on_end("record", record)
            if is_new:
                ADDITIONS[add](task)
            status = "done"
            return 7

        return ff

    async with simulate(ff := exports(is_new=False)) as sim:
        run = await ff.submit("export")
        await sim.deploy(exports(is_new=True))
        assert (await run.result(), seen) == (7, ["done"])


async def test_a_rollback_that_has_reached_all_records_stops_at_a_new_note():
    ff, done = FlowFabric("memory://"), []

    @ff.handler
    async def order(task: Task):
        await task.on_rollback("refund", done.append, "refund")
        await task.step("stop", int)
        await stop_here(ff, task)
        await task.note(phase="shipping")
        await task.on_rollback("recall", done.append, "recall")
        await task.step("ship", done.append, "ship")

    async with simulate(ff):
        run = await ff.submit(order)
        await run.wait()
        assert "stop" in [step.name for step in await run.steps()]
        assert done == ["refund"]


@pytest.mark.parametrize("is_deployed", [False, True])
async def test_the_records_of_a_failed_attempt_lead_no_rollback_past_a_note(is_deployed):
    done = []

    def charge():
        if not done:
            raise ConnectionError

    def orders(*, can_refund):
        ff = FlowFabric("memory://")

        @ff.handler(retries=1, backoff=1)
        async def order(task: Task):
            def refund():
                if not can_refund:
                    raise ConnectionError
                done.append(status)

            try:
                await task.step("charge", charge)
            except ConnectionError:
                await task.step("alert", done.append, "alert")
                raise
            status = "paid"
            await task.with_options(backoff=60).on_rollback("refund", refund)
            await task.step("stop", int)
            await stop_here(ff, task)
            await task.note(phase="shipping")
            status = "shipping"
            await task.step("ship", done.append, "ship")

        return ff

    async with simulate(ff := orders(can_refund=not is_deployed)) as sim:
        run = await ff.submit("order")
        await sim.advance(5)
        await sim.deploy(orders(can_refund=True))
        await run.wait()
        assert done == ["alert", "paid"]


@pytest.mark.central
@pytest.mark.parametrize("codec", [None, Encrypt({"key": b"1" * 32})])
async def test_unchanged_code_does_not_get_past_a_note_that_was_refused(codec):
    ff, done = FlowFabric("memory://", codec=codec, strict=False), []

    @ff.handler
    async def save(task: Task):
        place = "note"
        try:
            await task.note(text="x" * 3_000_000)
        except FlowFabricError:
            place = "file"
        await task.step("save", str, place)
        await task.on_rollback("remove", done.append, place)
        raise ValueError

    async with simulate(ff):
        await (await ff.submit(save)).wait()
        assert "note" not in done


async def refunds_after_a_deployment(body, ends="cancelled"):
    """Run a handler until its refund has failed, and finish the rollback with the new code."""
    done = []

    def orders(is_new):
        ff = FlowFabric("memory://")

        def refund():
            if not is_new:
                raise ConnectionError
            done.append("refund")

        @ff.handler
        async def order(task: Task):
            async def ship(*, sleeps=True):
                if sleeps:
                    await task.sleep(1)
                await task.step("stop", int)
                await stop_here(ff, task)
                await task.note(phase="shipping")
                await task.on_rollback("recall", done.append, "recall")
                await task.step("ship", done.append, "ship")

            await task.with_options(backoff=600).on_rollback("refund", refund)
            await body(task, ship, is_new)

        return ff

    async with simulate(ff := orders(is_new=False), strict=False) as sim:
        run = await ff.submit("order")
        await sim.advance(5)
        await sim.deploy(orders(is_new=True))
        await run.wait()
        assert await run.state() == ends
    return done


@pytest.mark.parametrize("removed", ["note", "usage", "step"])
@pytest.mark.parametrize("sleeps", [True, False])
async def test_a_removed_call_leads_no_rollback_past_the_stop(removed, sleeps):
    calls = ADDITIONS | {"note": lambda task: task.note(old=1), "step": lambda task: task.step("log", int)}

    async def body(task, ship, is_new):
        if not is_new:
            await calls[removed](task)
        await ship(sleeps=sleeps)

    assert await refunds_after_a_deployment(body) == ["refund"]


async def test_an_added_note_leads_no_other_branch_past_the_stop():
    undone = []

    async def body(task, ship, is_new):
        async def book():
            if is_new:
                await task.note(is_booking=True)
            undone.append(await task.step("book", str, "room"))

        undone.clear()
        await task.gather(book(), ship())

    assert (await refunds_after_a_deployment(body), undone) == (["refund"], ["room"])


@pytest.mark.parametrize("place", ["before", "after"])
async def test_a_rollback_passes_an_added_note_under_a_semaphore(place):
    async def body(task, ship, is_new):
        turn = asyncio.Semaphore()

        async def book(item):
            async with turn:
                if is_new and place == "before":
                    await task.note(item=item)
                await task.on_rollback("free", str, item)
                if is_new and place == "after":
                    await task.note(item=item)

        await asyncio.gather(*map(book, "abc"))
        await ship()

    async with asyncio.timeout(20):
        assert await refunds_after_a_deployment(body) == ["refund"]


async def test_a_rollback_passes_the_added_notes_between_steps_of_one_millisecond():
    done = []

    def imports(is_new):
        ff = FlowFabric("memory://")

        @ff.handler
        async def load(task: Task):
            for row in range(12):
                if is_new:
                    await task.note(row=row)
                await task.step("insert", int, row)
            await task.on_rollback("drop", done.append, "drop")
            await task.sleep(3_600)

        return ff

    async with simulate(ff := imports(is_new=False)) as sim:
        run = await ff.submit("load")
        await sim.deploy(imports(is_new=True))
        await run.cancel()
        await sim.settle()
        assert done == ["drop"]


async def undone_after_a_deployment(simulating, body, **options):
    """Deploy while a handler waits, cancel its run, and return the names of the compensations that ran."""
    done = []

    def orders(is_new):
        ff = FlowFabric("memory://", strict=True)

        @ff.handler(**options)
        async def order(task: Task):
            await body(task, lambda name: task.on_rollback(name, done.append, name), is_new)

        return ff

    async with simulating(ff := orders(is_new=False)) as sim:
        run = await ff.submit("order")
        await sim.advance(5)
        await sim.deploy(orders(is_new=True))
        await run.cancel()
        await sim.settle()
        assert await run.state() == "cancelled"
    return done


@also_served
@pytest.mark.parametrize("change", ["new stage", "new branch", "removed sleep"])
async def test_a_passed_note_that_leads_to_no_record_adds_no_compensation(simulating, change):
    async def body(task, on_rollback, is_new):
        async def insure(where):
            if is_new and change == where:
                await task.note(phase="insuring")
                await on_rollback("uninsure")
                await task.step("insure", int)

        await on_rollback("refund")
        await task.gather(task.step("pack", int), insure("new branch"))
        await insure("new stage")
        if not (is_new and change == "removed sleep"):
            await task.sleep(3_600)
        await insure("removed sleep")

    assert await undone_after_a_deployment(simulating, body) == ["refund"]


@also_served
@pytest.mark.parametrize("place", ["before a group", "at a member's end", "in an earlier group"])
async def test_a_rollback_passes_a_note_before_another_branch_s_compensation(simulating, place):
    async def body(task, on_rollback, is_new):
        async def book():
            await on_rollback("free")
            if is_new and place == "at a member's end":
                await task.note(is_booked=True)

        async def trip():
            if is_new and place == "before a group":
                await task.note(phase="booking")
            await task.gather(book(), book())

        async def quote():
            if is_new and place == "in an earlier group":
                await task.note(phase="quoting")

        async def pay():
            await task.gather(quote())
            await task.gather(trip())
            await on_rollback("refund")

        async def remind():
            await task.sleep(2)
            await task.sleep(3_600)

        await task.gather(pay(), remind())

    assert await undone_after_a_deployment(simulating, body) == ["refund", "free", "free"]


async def take_time(task, pause):
    if pause == "sleep":
        await task.sleep(1)
    elif pause == "signal":
        await task.wait_for_signal("go")
    else:
        for _ in range(10):
            await task.step("weigh", int)


@pytest.mark.slow
@also_served
@pytest.mark.parametrize("change", ["removed compensation", "removed in a member", "note in a sibling"])
@pytest.mark.parametrize("pause", ["sleep", "steps", "signal"])
async def test_a_rollback_does_not_pass_the_note_at_which_the_run_was_stopped(simulating, change, pause):
    """Without the sleeps, all entries have the same time."""
    done = []

    def orders(is_new):
        ff = FlowFabric("memory://", strict=True)

        @ff.handler
        async def order(task: Task):
            phase = "packed"

            def refund():
                if not is_new:
                    raise ConnectionError
                done.append(phase)

            async def book():
                await task.step("book", int)
                if is_new and change == "note in a sibling":
                    await task.note(is_booked=True)

            async def pay():
                await task.gather(book())
                await task.with_options(backoff=600).on_rollback("refund", refund)

            async def label(where):
                if not is_new and change == where:
                    await task.on_rollback("unlabel", int)

            async def ship():
                nonlocal phase
                await take_time(task, pause)
                await label("removed compensation")
                await task.gather(label("removed in a member"))
                await take_time(task, pause)
                await task.step("pack", int)
                await stop_here(ff, task)
                await task.note(phase="shipping")
                phase = "shipping"
                await task.on_rollback("recall", done.append, "recall")

            await task.gather(pay(), ship())

        return ff

    async with simulating(ff := orders(is_new=False)) as sim:
        run = await ff.submit("order")
        for _ in range(2 * (pause == "signal")):
            await sim.settle()
            await run.signal("go")
        await sim.advance(5)
        await sim.deploy(orders(is_new=True))
        await sim.advance(2_000)
        assert (await run.state(), done) == ("cancelled", ["packed"])


@also_served
@pytest.mark.parametrize("place", ["handler", "member", "task"])
async def test_a_note_is_not_passed_for_a_compensation_that_was_stored_before_it(ff, sim, place):
    done = []

    @ff.handler(retries=1)
    async def order(task: Task):
        phase, is_first = "packed", task.attempt == 0
        await task.on_rollback("refund", lambda: done.append(phase))
        if is_first:
            await task.on_rollback("close ticket", int)
            raise ConnectionError

        async def ship():
            nonlocal phase
            await task.note(phase="shipping")
            phase = "shipping"

        await task.step("pack", int)
        await stop_here(ff, task)
        await {"handler": lambda call: call, "member": task.gather, "task": asyncio.gather}[place](ship())

    view = await (await ff.submit(order)).wait()
    assert (view.failure_category, done) == ("", ["packed"])


@pytest.mark.slow
@also_served
async def test_every_branch_before_an_unreached_compensation_passes_its_note(simulating):
    freed = []

    async def body(task, on_rollback, is_new):
        async def book(seat):
            await task.step("book", int)
            if is_new:
                await task.note(seat=seat)
            seats.append(seat)

        async def pay():
            await task.gather(book("a"))
            await task.sleep(1)
            await on_rollback("refund")

        async def remind():
            await task.sleep(2)
            await task.sleep(3_600)

        seats = []
        await task.on_rollback("free", lambda: freed.extend(sorted(seats)))
        await task.gather(book("b"), pay(), remind())

    assert (await undone_after_a_deployment(simulating, body), freed) == (["refund"], ["a", "b"])


@pytest.mark.slow
@also_served
@pytest.mark.parametrize("place", ["before a group", "in a producer", "beside a background call"])
async def test_a_later_call_beside_an_added_note_hides_no_recorded_step(simulating, place):
    freed = []

    async def body(task, on_rollback, is_new):
        async def note():
            for _ in range(2 * is_new):
                await task.note(phase="booking")

        async def book():
            seats.append(await task.step("book", str, await wanted.get()))

        async def produce():
            for seat in "ab":
                await note()
                wanted.put_nowait(seat)

        async def trip():
            await produce()
            await task.gather(book(), book())

        async def remind():
            await task.sleep(2)
            await task.step("remind", int)

        seats, wanted = [], asyncio.Queue()
        await task.on_rollback("free", lambda: freed.extend(sorted(seats)))
        if place == "before a group":
            await task.gather(trip(), remind())
        elif place == "in a producer":
            await task.gather(produce(), book(), book(), remind())
        else:
            async with asyncio.TaskGroup() as group:
                group.create_task(task.step("upload", asyncio.sleep, 0.2))
                await trip()
        await task.wait_for_signal("never")

    assert (await undone_after_a_deployment(simulating, body), freed) == ([], ["a", "b"])


@pytest.mark.parametrize("group", ["gather", "asyncio", "race", "map"])
async def test_a_call_removed_from_a_member_leads_no_rollback_past_the_note_after_its_group(group):
    async def body(task, ship, is_new):
        async def pack(_=None):
            if not is_new:
                await task.sleep(1)
            await task.step("pack", int)

        groups = {"gather": task.gather, "asyncio": asyncio.gather, "race": task.race}
        await (task.map(pack, [1]) if group == "map" else groups[group](pack()))
        if not is_new:
            raise ValueError
        await task.note(phase="shipping")
        passed.append(group)

    passed = []
    assert (await refunds_after_a_deployment(body, ends="failed"), passed) == (["refund"], [])


@also_served
async def test_a_compensation_that_an_earlier_deployment_added_hides_no_recorded_step(simulating):
    done = []

    def orders(release):
        ff = FlowFabric("memory://", strict=True)

        @ff.handler
        async def order(task: Task):
            await task.step("charge", int)
            if release >= 1:
                await task.on_rollback("refund", done.append, "refund")
            if release >= 2:
                await task.note(phase="booking")
            await task.on_rollback("free", done.append, "free")
            await task.sleep(1)
            await task.wait_for_signal("never")

        return ff

    async with simulating(ff := orders(0)) as sim:
        run = await ff.submit("order")
        await sim.deploy(orders(1))
        await sim.advance(5)
        await sim.deploy(orders(2))
        await run.cancel()
        await sim.settle()
        assert (await run.state(), sorted(done)) == ("cancelled", ["free", "refund"])


async def test_a_note_before_an_unreached_group_is_passed_before_a_sibling_s():
    async def body(task, ship, is_new):
        async def report():
            if is_new:
                await task.note(is_late=True)
                passed.append("report")

        async def pack():
            await task.step("pack", int)
            raise ValueError

        async def prepare():
            if is_new:
                await task.note(phase="packing")
            await task.gather(pack())

        await task.gather(report(), prepare())

    passed = []
    assert (await refunds_after_a_deployment(body, ends="failed"), passed) == (["refund"], [])


@also_served
async def test_a_sibling_s_retried_step_hides_no_compensation_of_the_failed_attempt(simulating):
    errors = [ConnectionError()]

    def charge():
        if errors:
            raise errors.pop()

    async def body(task, on_rollback, is_new):
        async def pay():
            async with turn:
                await task.step("charge", charge)

        async def book():
            async with turn:
                if is_new:
                    await task.note(phase="booking")
                await on_rollback("free")

        turn = asyncio.Semaphore()
        for error in filter(None, await asyncio.gather(pay(), book(), return_exceptions=True)):
            raise error
        await task.wait_for_signal("never")

    assert await undone_after_a_deployment(simulating, body, retries=1, backoff=1) == ["free"]


@pytest.mark.parametrize("history", ["failed map", "retried map", "corrected input"])
async def test_records_that_no_rerun_reaches_lead_no_rollback_past_a_note(history):
    done, errors = [], [ConnectionError()]

    def check(item):
        if item == 2 and errors:
            raise errors.pop()

    def orders(is_new):
        ff = FlowFabric("memory://")

        @ff.handler(retries=1, backoff=1, strict=history != "corrected input")
        async def order(task: Task, is_reviewed: bool):
            if is_reviewed:
                await task.step("review", int)
                await task.wait_for_signal("never")
            phase = "packed"
            await task.on_rollback("refund", lambda: done.append(phase))
            try:
                if "map" in history:
                    await task.map(check, range(3), concurrency=1)
            except ConnectionError:
                if history == "retried map":
                    await task.on_rollback("close ticket", int)
                    raise
            await (task.note(phase="shipping") if is_new else task.wait_for_signal("never"))
            phase = "shipping"

        return ff

    async with simulate(ff := orders(is_new=False)) as sim:
        run = await ff.submit("order", history == "corrected input")
        await sim.advance(5)
        if history == "corrected input":
            await run.cancel()
            await run.replay(keep_journal=True, input=False)
        await sim.deploy(orders(is_new=True))
        await run.cancel()
        await sim.settle()
        assert done == ["packed"]
