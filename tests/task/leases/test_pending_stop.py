"""A cancellation or a deadline lets running steps finish, and reaches all other code at once."""

import asyncio
import threading
import time
from contextlib import contextmanager

import httpx
import pytest

from flowfabric import FlowFabric, SyncTask, Task, errors, step
from flowfabric.audit import audit
from flowfabric.contracts.leases import RenewLeaseArgs
from flowfabric.integrations.httpx import http_client
from flowfabric.task.base import runtime_of
from flowfabric.task.leases import grace
from flowfabric.worker.heartbeat import Heartbeat
from tests.support.polling import block_until, until
from tests.support.simulations import also_served, on_each_store
from tests.worker.computing import note_and_wait
from tests.worker.stage import working

did = []


@pytest.fixture(autouse=True)
def _long_grace(monkeypatch):
    """A step that the tests expect to be interrupted at once would otherwise pass at the end of its grace."""
    monkeypatch.setattr(grace, "GRACE_S", 3_600)
    did.clear()
    monkeypatch.setattr("flowfabric.testing.simulation.runner.CHORES_S", 3_600)


def is_ending(task):
    return runtime_of(task).leased.lease.has_run_ended


async def book(task, what="book"):
    did.append(what)
    await until(lambda: is_ending(task))
    await asyncio.sleep(0.01)


async def hang(what="hang"):
    did.append(what)
    await asyncio.Future()


async def cancelled(ff, handler, *, after=1, **options):
    run = await ff.submit(handler)
    await until(lambda: len(did) >= after)
    await run.cancel("unwanted", **options)
    assert (await run.wait()).public_state == "cancelled"
    return run


async def interrupted(run):
    return (await run.explain()).details.get("steps_not_undone", ())


# Steps that finish


@on_each_store
async def test_a_plain_step_is_recorded_and_undone(ff, sim):
    @ff.handler
    async def trip(task: Task):
        await task.step(book, task)
        await task.on_rollback("undo", did.append, "undo")
        await task.step("pay", did.append, "pay")

    run = await cancelled(ff, trip)
    assert (did, await interrupted(run), sim.warnings) == (["book", "undo"], (), [])


BETWEEN = {
    "note": lambda task: task.note(stage="booked"),
    "tags": lambda task: task.set_tags({"stage": "booked"}),
    "frame": lambda task: task.emit("booked"),
    "progress": lambda task: task.progress(50),
    "other code": lambda _: asyncio.sleep(0.02),
}


@pytest.mark.central
@pytest.mark.parametrize("between", BETWEEN)
async def test_its_registration_may_follow_a_report(ff, sim, between):
    @ff.handler
    async def trip(task: Task):
        await task.step(book, task)
        await BETWEEN[between](task)
        await task.on_end("undo", did.append, "undo")
        await task.note(stage="paying")
        await task.on_rollback("refund", did.append, "refund")

    await cancelled(ff, trip)
    assert did == ["book", "undo"]


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


@pytest.mark.central
@pytest.mark.parametrize("group", ["task.gather", "asyncio.gather", "TaskGroup"])
async def test_a_step_beside_a_stream_and_a_wait_finishes_after_the_stream_has_stopped(ff, sim, group):
    async def stream(task):
        await task.emit("token", "Hello")
        try:
            await hang()
        finally:
            did.append("stopped")

    async def slow_booking():
        did.append("book")
        await until(lambda: "stopped" in did)

    async def leg(task):
        await task.step(slow_booking)
        await task.on_rollback("undo", did.append, "undo")
        await task.step("pay", did.append, "pay")

    @ff.handler
    async def trip(task: Task):
        together = {"task.gather": task.gather, "asyncio.gather": asyncio.gather, "TaskGroup": in_task_group}
        try:
            await together[group](leg(task), task.step(stream, task), task.wait_for_signal("go"))
        finally:
            await task.step("save", did.append, "save")

    run = await cancelled(ff, trip, after=2)
    assert (did[2:], await interrupted(run)) == (["stopped", "save", "undo"], ("stream",))


async def test_a_sync_step_is_recorded_and_undone(ff, sim):
    @ff.handler
    def trip(task: SyncTask):
        task.step("book", lambda: did.append("book") or block_until(lambda: is_ending(task)))
        task.note(stage="booked")
        task.on_rollback("undo", did.append, "undo")
        task.step("pay", did.append, "pay")

    await cancelled(ff, trip)
    assert did == ["book", "undo"]


async def test_a_step_may_report_while_it_finishes_but_begins_no_inner_step(ff, sim):
    async def outer(task):
        await book(task)
        await task.progress(90)
        await task.note(stage="booked")
        did.append("reported")
        await task.step("confirm", did.append, "confirm")

    @ff.handler
    async def trip(task: Task):
        await task.step(outer, task)

    run = await cancelled(ff, trip)
    assert (did, await interrupted(run)) == (["book", "reported"], ("outer",))


@pytest.mark.realtime
async def test_a_deadline_lets_a_step_finish():
    ff = FlowFabric("memory://")

    @ff.handler(deadline=0.5)
    async def trip(task: Task):
        await task.step(book, task)
        await task.on_rollback("undo", did.append, "undo")

    async with ff, working(ff):
        assert (await (await ff.submit(trip)).wait()).public_state == "expired"
    assert did == ["book", "undo"]


async def test_a_replay_keeps_the_step_that_has_finished(ff, sim):
    @ff.handler
    async def job(task: Task):
        await task.step(book, task)
        await task.step("pay", did.append, "pay")

    run = await cancelled(ff, job)
    await run.replay()
    await run.result()
    assert did == ["book", "pay"]


# Steps that are interrupted


async def test_a_step_that_outlasts_its_grace_is_named_until_a_replay(ff, sim, monkeypatch):
    @ff.handler
    async def job(task: Task):
        await task.step("upload", lambda: None if did else hang())

    monkeypatch.setattr(grace, "GRACE_S", 0.01)
    run = await cancelled(ff, job)
    assert "The step 'upload' was interrupted" in (await run.explain()).sentence
    await run.replay()
    await run.result()
    assert (await interrupted(run), sim.warnings) == ((), [])


@also_served
@pytest.mark.central
@pytest.mark.parametrize("cause", ["frame", "shield=False", "declared", "model", "rollback=False"])
async def test_these_steps_are_interrupted_at_once_and_named(ff, sim, cause):
    async def stream(task):
        await task.emit("token", "Hello")
        await hang()

    async def ask(task):
        async with http_client(task, transport=httpx.MockTransport(lambda _: hang())) as client:
            await client.post("http://model.test/v1/chat/completions", json={})

    calls = {
        "frame": lambda task: task.step("work", stream, task),
        "shield=False": lambda task: task.with_options(shield=False).step("work", hang),
        "declared": lambda _: step(name="work", shield=False)(hang)(),
        "model": lambda task: task.step("work", ask, task),
        "rollback=False": lambda task: task.with_options(shield=True).step("work", hang),
    }

    @ff.handler
    async def job(task: Task):
        try:
            await calls[cause](task)
        except asyncio.CancelledError:
            await task.step("save", did.append, "save")
            raise

    run = await cancelled(ff, job, rollback=cause != "rollback=False")
    await sim.settle()
    assert did == (["hang"] if cause == "rollback=False" else ["hang", "save"])
    assert "work" in await interrupted(run)


async def test_a_thread_that_streams_gets_the_cancellation_at_its_next_frame(ff, sim):
    def stream(task, words):
        did.append("begun")
        while True:
            task.emit("token", "word")
            words.append("word")
            time.sleep(0.001)

    @ff.handler
    def answer(task: SyncTask):
        words = []
        try:
            task.step(stream, task, words)
        except asyncio.CancelledError:
            task.emit("stopped")
            task.step("save", did.append, "saved")
            raise

    run = await cancelled(ff, answer)
    assert (did, await interrupted(run)) == (["begun", "saved"], ("stream",))


# The end of the run


@pytest.mark.central
@pytest.mark.parametrize("before", ["nothing", "step", "wait"])
@pytest.mark.parametrize("block", ["none", "note", "step"])
async def test_work_outside_steps_is_not_repeated(ff, sim, before, block):
    @ff.handler
    async def job(task: Task):
        if before != "nothing":
            await (task.step("prepare", int) if before == "step" else task.sleep(0))
        try:
            await hang()
        finally:
            if block != "none":
                await task.note(stage="stopped")
            if block == "step":
                await task.step("free", did.append, "free")

    run = await cancelled(ff, job)
    assert did == (["hang", "free"] if block == "step" else ["hang"])
    assert await run.notes() == ({} if block == "none" else {"stage": "stopped"})


async def test_a_thread_outside_steps_neither_delays_the_end_nor_runs_again(ff, sim):
    @ff.handler
    def job(task: SyncTask):
        task.step("prepare", int)
        did.append("work")
        may_end.wait(30)
        task.progress(100)
        did.append("went on")

    may_end = threading.Event()
    await cancelled(ff, job)
    may_end.set()
    await sim.settle()
    assert did == ["work"]


@pytest.mark.parametrize("has_step", [False, True])
async def test_only_a_handler_with_a_recorded_call_is_rerun_after_its_worker_has_died(ff, sim, has_step):
    @ff.handler
    async def job(task: Task):
        if has_step:
            await task.step("hold", int)
        try:
            did.append("work")
            if len(did) == 1:
                await ff.pause_lane("default")
                await sim.crash()
            await task.sleep(60)
        finally:
            await task.step("free", did.append, "free")

    run = await ff.submit(job)
    await until(lambda: did)
    await sim.settle()
    await run.cancel()
    await ff.resume_lane("default")
    assert (await run.wait()).public_state == "cancelled"
    assert did == (["work", "work", "free"] if has_step else ["work"])


# How the worker learns of it


@pytest.mark.parametrize("rollback", [True, False])
@pytest.mark.parametrize("call", ["frame", "child", "wait", "step"])
async def test_without_the_notice_the_next_call_cancels_the_handler(
    ff, simulating, monkeypatch, *, call, rollback
):
    calls = {
        "frame": lambda task: task.emit("token"),
        "child": lambda task: task.call("other"),
        "wait": lambda task: task.wait_for_signal("go"),
        "step": lambda task: task.step("work", int),
    }

    @ff.handler
    async def job(task: Task):
        did.append("begun")
        await is_cancelled.wait()
        try:
            for _ in range(2):
                await calls[call](task)
        except asyncio.CancelledError:
            did.append("cancelled")
            raise

    is_cancelled = asyncio.Event()
    monkeypatch.setattr(Heartbeat, "watch_stops", lambda *_: asyncio.sleep(0))
    async with simulating(ff) as sim:
        run = await ff.submit(job)
        await until(lambda: did)
        await run.cancel(rollback=rollback)
        is_cancelled.set()
        await sim.settle()
        # The store takes frames while it waits for the handler, whose clean-up may send some.
        expected = ["begun"] if rollback and call == "frame" else ["begun", "cancelled"]
        assert (await run.state(), did) == ("cancelled", expected)


async def test_a_run_that_is_not_cancelled_is_never_checked(ff, sim):
    @ff.handler
    async def job(task: Task):
        await task.step("work", int)
        await task.emit("done")

    commands = []
    sim._activity.on_worker_command = lambda command, _: commands.append(type(command))
    await (await ff.submit(job)).result()
    assert RenewLeaseArgs not in commands


async def test_a_run_that_is_held_back_inside_a_block_cleans_up_when_it_is_cancelled(ff, sim):
    @ff.handler
    async def job(task: Task):
        await task.step("hold", int)
        try:
            if not did:
                did.append("held back")
                runtime_of(task).leased.hold_back("its code does not fit")
            await task.sleep(60)
        finally:
            await task.step("free", did.append, "free")

    run = await ff.submit(job)
    await sim.settle()
    await run.cancel()
    assert ((await run.wait()).public_state, did) == ("cancelled", ["held back", "free"])


# Children, processes and threads


@on_each_store
@pytest.mark.parametrize("depth", [1, 2])
async def test_a_parent_ends_after_a_running_childs_step_is_undone(ff, sim, depth):
    @ff.handler
    async def room(task: Task):
        await task.step(book, task)
        await task.on_rollback("undo", did.append, "undo")
        await task.sleep(60)

    @ff.handler
    async def hotel(task: Task):
        await task.call(room)

    @ff.handler
    async def trip(task: Task):
        await task.call(room if depth == 1 else hotel)

    run = await cancelled(ff, trip)
    assert did == ["book", "undo"]
    assert not (await audit(sim.engine)).violations
    await run.delete()


@pytest.mark.subprocess
async def test_a_step_that_waits_for_a_process_does_not_begin(tmp_path):
    ff, leases, paths = FlowFabric("memory://"), [], [tmp_path / f"{name}?" for name in "abc"]

    @ff.handler
    async def job(task: Task):
        leases.append(runtime_of(task).leased.lease)
        await task.with_options(process=True).map(note_and_wait, list(map(str, paths)))

    async with ff, working(ff, processes=1):
        run = await ff.submit(job)
        await until((tmp_path / "notes").exists)
        await run.cancel()
        await until(lambda: any(lease.pending_stop for lease in leases))
        (tmp_path / "go").touch()
        await run.wait()
        assert not await interrupted(run)
    assert (tmp_path / "notes").read_text() == "a?"


@pytest.mark.realtime
@pytest.mark.parametrize("ending", ["cancelled", "timeout"])
async def test_a_thread_that_hangs_inside_with_delays_no_end_and_cleans_up_later(monkeypatch, ending):
    ff, may_end = FlowFabric("memory://"), threading.Event()

    @contextmanager
    def seat(task):
        try:
            yield
        finally:
            task.step("free", did.append, "free")

    @ff.handler(timeout=0.5 if ending == "timeout" else None)
    def job(task: SyncTask):
        with seat(task):
            task.step("work", lambda: did.append("work") or may_end.wait(30))

    monkeypatch.setattr(grace, "GRACE_S", 0.01)
    async with ff, working(ff):
        run = await ff.submit(job)
        await until(lambda: did)
        if ending == "cancelled":
            await run.cancel()
        await run.wait(timeout=10)
        assert did == ["work"]
        may_end.set()
        assert await until(lambda: did[1:]) == ["free"]
        with pytest.raises(errors.ReplayNotAllowed, match="undone"):
            await run.replay(keep_journal=True)


async def test_a_thread_whose_step_has_just_returned_passes_a_note_to_register(ff, sim):
    is_packing, has_registered = threading.Event(), threading.Event()

    @ff.handler
    def trip(task: SyncTask):
        lease = runtime_of(task).leased.lease

        def hotel():
            task.step("book", is_packing.wait, 30)
            if lease.claim.rollback is None:
                did.append("book")
                block_until(lambda: lease.pending_stop)
            task.note(is_booked=True)
            task.on_rollback("undo", did.append, "undo")
            has_registered.set()

        task.gather(hotel, lambda: task.step("pack", lambda: is_packing.set() or has_registered.wait(3)))

    run = await ff.submit(trip)
    await until(lambda: did)
    await run.cancel()
    assert ((await run.wait()).public_state, did) == ("cancelled", ["book", "undo"])
