"""Steps at the end of their worker, their handler or their lease."""

import asyncio
import threading
from contextlib import suppress

from msgspec.structs import replace

from flowfabric import SyncTask, Task
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.task.leases.lease import Lease
from tests.support.polling import until


async def names_after_a_shutdown(ff, handler, begun):
    async with ff:
        run = await ff.submit(handler)
        async with ff.worker(drain_timeout_s=0):
            await until(begun.is_set)
        journal = await ff.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    return {entry.name for entry in journal.entries}


async def test_a_step_that_swallows_the_cancellation_of_a_shutdown_is_not_recorded(ff):
    begun = asyncio.Event()

    async def book():
        begun.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Future()

    @ff.handler
    async def trip(task: Task):
        try:
            await task.step("book", book)
        finally:
            await task.on_rollback("cancel", int)

    assert await names_after_a_shutdown(ff, trip, begun) == set()


async def test_a_sync_step_that_ends_during_a_shutdown_is_recorded_with_its_compensation(ff, monkeypatch):
    begun, stopped, stop = threading.Event(), threading.Event(), Lease.note_stop

    def note_stop(lease, reason):
        stop(lease, reason)
        stopped.set()

    def book():
        begun.set()
        stopped.wait(30)

    @ff.handler
    def trip(task: SyncTask):
        task.step("book", book)
        task.on_rollback("cancel", int)
        task.step("pay", int)

    monkeypatch.setattr(Lease, "note_stop", note_stop)
    monkeypatch.setattr("flowfabric.worker.deadline.GRACE_S", 30)
    assert await names_after_a_shutdown(ff, trip, begun) == {"book", "on_rollback cancel"}


async def test_a_thread_that_outlives_its_handler_keeps_the_lock_until_it_ends(ff):
    begun, may_end = threading.Event(), threading.Event()

    def write():
        begun.set()
        may_end.wait(30)

    @ff.handler(lock="file")
    async def first(task: Task):
        await task.race(
            task.with_options(timeout=60).step("write", write), task.step("look", until, begun.is_set)
        )

    @ff.handler(lock="file")
    async def second():
        return may_end.is_set()

    @ff.handler
    async def unlocked():
        pass

    async with ff, ff.worker():
        try:
            await (await ff.submit(first)).result(timeout=20)
            run = await ff.submit(second)
            await (await ff.submit(unlocked)).result(timeout=20)
        finally:
            may_end.set()
        assert await run.result(timeout=20)


async def test_no_step_begins_under_a_doubtful_lease_that_the_store_refuses(ff, sim, did, monkeypatch):
    renewal = Lease.renewal

    def outdated(lease):
        command = renewal(lease)
        return replace(command, fence=replace(command.fence, lease_epoch=command.fence.lease_epoch + 1))

    @ff.handler
    async def job(task: Task):
        with monkeypatch.context() as patch:
            patch.setattr(Lease, "may_have_expired", lambda _: True)
            patch.setattr(Lease, "renewal", outdated)
            try:
                await task.step("pay", did.append, "paid")
            except LeaseLostInterrupt:
                did.append("lost")
                raise

    await ff.submit(job)
    await sim.settle()
    assert did == ["lost"]
