"""Clean-up steps that run without a record: when they run, and when a replay may still keep the journal."""

import asyncio
import threading
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from flowfabric import Depends, SyncTask, Task, errors
from flowfabric.contracts.leases import RenewLeaseArgs, ReportStopArgs
from flowfabric.task.base import runtime_of
from flowfabric.task.leases.engine import LeasedEngine
from tests.support.polling import block_until, until
from tests.support.simulations import also_served


def until_cancelled(task):
    block_until(lambda: runtime_of(task).journal.leased.lease.has_run_ended)


class Seats:
    """A dependency with a clean-up block."""

    def __init__(self, did):
        self.did = did
        self.is_holding, self.is_closing, self.may_close, self.is_closed = (
            threading.Event() for _ in range(4)
        )

    @contextmanager
    def held(self, task):
        task.step("hold", self.did.append, "hold")
        is_first = not self.is_holding.is_set()
        try:
            if is_first:
                self.is_holding.set()
                until_cancelled(task)
            yield
        finally:
            self.is_closing.set()
            try:
                assert not is_first or self.may_close.wait(30)
                task.step("free", self.did.append, "free")
                task.step("tell", self.did.append, "tell")
            finally:
                self.is_closed.set()


@pytest.fixture
async def closing(ff, sim, did):
    """A cancelled run whose thread is about to run its clean-up steps."""
    seats = Seats(did)

    @ff.handler
    def job(task: SyncTask, service=Depends(lambda: seats)):
        with service.held(task):
            task.step("ship", did.append, "ship")

    run = await ff.submit(job)
    await until(seats.is_holding.is_set)
    await run.cancel()
    await until(seats.is_closing.is_set)
    return run, seats


@also_served
async def test_no_replay_overtakes_the_clean_up_of_a_thread(closing, did):
    run, seats = closing
    with pytest.raises(errors.ExecutionNotTerminal):
        await run.replay(keep_journal=True)
    seats.may_close.set()
    assert ((await run.wait()).public_state, did) == ("cancelled", ["hold", "free", "tell"])
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.replay(keep_journal=True)


async def test_the_store_is_told_once_of_all_clean_up_steps_inside_a_step(ff, sim, did, monkeypatch):
    report, told = LeasedEngine.report, []

    def counting(self, command):
        told.append(isinstance(command, ReportStopArgs) and command.cleans_up)
        return report(self, command)

    async def rent(task):
        await task.step("hold", did.append, "hold")
        try:
            await asyncio.Future()
        finally:
            await task.step("free", did.append, "free")
            await task.step("tell", did.append, "tell")

    @ff.handler
    async def job(task: Task):
        await task.step(rent, task)

    monkeypatch.setattr(LeasedEngine, "report", counting)
    run = await ff.submit(job)
    await until(lambda: did)
    await run.cancel()
    await run.wait()
    assert (did, sum(told)) == (["hold", "free", "tell"], 1)
    with pytest.raises(errors.ReplayNotAllowed, match="undone"):
        await run.replay(keep_journal=True)


@also_served
async def test_a_block_that_only_reports_usage_keeps_the_journal(ff, sim, did):
    is_working = asyncio.Event()

    async def work():
        if not is_working.is_set():
            is_working.set()
            await asyncio.Event().wait()

    @ff.handler(budgets=["tokens"])
    async def job(task: Task):
        await task.step("charge", did.append, "charge")
        try:
            await task.step("work", work)
        finally:
            await task.report_usage(tokens=1)

    budget = await ff.create_budget("tokens", hard={"tokens": 10})
    run = await ff.submit(job)
    await is_working.wait()
    await run.cancel()
    await sim.advance(60)
    assert (await budget.status()).usage == {"tokens": 1}
    await run.replay(keep_journal=True)
    assert ((await run.wait()).public_state, did) == ("completed", ["charge"])


class Folder:
    def __init__(self, task, did):
        self.task, self.did = task, did

    def __enter__(self):
        pass

    def __exit__(self, *_):
        self.task.step("remove", self.did.append, "remove")

    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await self.task.step("remove", self.did.append, "remove")


@pytest.fixture(params=[False, True], ids=["no renewal", "late renewal"])
def renewal(request, monkeypatch):
    """Have the store refuse a renewal just when the handler asks where its clean-up runs."""
    report = LeasedEngine.report

    async def after_renewal(self, command):
        if isinstance(command, RenewLeaseArgs) and not self.lease.cancellations:
            with pytest.raises(errors.StateRefusal) as refused:
                await report(self, replace(command, is_cleaning_up=False))
            self.lease.refuse_renewal(refused.value)
        return await report(self, command)

    if request.param:
        monkeypatch.setattr(LeasedEngine, "report", after_renewal)


@pytest.mark.usefixtures("renewal")
@pytest.mark.parametrize("block", ["finally", "with"])
@pytest.mark.parametrize("style", ["async", "sync"])
async def test_a_steps_block_runs_after_a_cancellation_in_the_last_step_before_it(ff, sim, did, style, block):
    is_converting, may_end = threading.Event(), threading.Event()

    def convert():
        is_converting.set()
        assert may_end.wait(30)
        did.append("convert")

    def work_in_thread(task):
        if block == "with":
            with Folder(task, did):
                task.step(convert)
        else:
            try:
                task.step(convert)
            finally:
                task.step("remove", did.append, "remove")
        task.step("publish", did.append, "publish")

    async def work(task):
        if block == "with":
            async with Folder(task, did):
                await task.step("convert", asyncio.to_thread, convert)
        else:
            try:
                await task.step("convert", asyncio.to_thread, convert)
            finally:
                await task.step("remove", did.append, "remove")
        await task.step("publish", did.append, "publish")

    def job_in_thread(task: SyncTask):
        task.on_rollback("refund", did.append, "refund")
        task.step("work", work_in_thread, task)

    async def job(task: Task):
        await task.on_rollback("refund", did.append, "refund")
        await task.step("work", work, task)

    run = await ff.submit(ff.handler(job if style == "async" else job_in_thread))
    await until(is_converting.is_set)
    await run.cancel()
    may_end.set()
    assert (await run.wait()).public_state == "cancelled"
    assert (sorted(did[:2]), did[2:]) == (["convert", "remove"], ["refund"])


async def test_a_shielded_steps_block_is_still_recorded(ff, sim, did):
    async def work(task):
        try:
            await task.step("cancel", run.cancel)
            await task.step("convert", asyncio.sleep, 0.05)
        finally:
            await task.step("remove", did.append, "remove")
        await task.step("publish", did.append, "publish")

    @ff.handler
    async def job(task: Task):
        await task.with_options(shield=True).step("work", work, task)
        await task.step("ship", did.append, "ship")

    run = await ff.submit(job, delay=1)
    assert ((await run.wait()).public_state, did) == ("cancelled", ["remove", "publish"])
    assert "remove" in "".join(step.name for step in await run.steps())
