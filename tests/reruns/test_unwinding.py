"""A handler that is suspended, handed over or held back starts no call, writes nothing and leaves no task."""

import asyncio
import threading
from contextlib import suppress

import pytest

from flowfabric import Depends, SyncTask, Task, errors
from flowfabric.contracts import ReadJournalArgs, RevokeLeaseArgs
from flowfabric.reruns.lifetimes import unwinding
from flowfabric.task.base import runtime_of
from flowfabric.task.leases.lease import Stop
from tests.reruns.endings import Ending, Observed, tick
from tests.support.polling import until
from tests.worker.stage import working


async def names_in(app, run):
    return [
        entry.name
        for entry in (await app.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries
        if entry.role != "interruption"
    ]


async def reserve(task, did):
    async with task.reserve(tokens=1):
        did.append("paid")


CALLS = {
    "step": lambda app, task, did: task.step("delete", did.append, "deleted"),
    "step in a task": lambda app, task, did: asyncio.create_task(task.step("delete", did.append, "deleted")),
    "map": lambda app, task, did: task.map(did.append, ["deleted"]),
    "race": lambda app, task, did: task.race(task.step("delete", did.append, "deleted")),
    "on_rollback": lambda app, task, did: task.on_rollback("undo", did.append, "undone"),
    "sleep": lambda app, task, did: task.sleep(60),
    "signal": lambda app, task, did: task.wait_for_signal("later"),
    "approval": lambda app, task, did: task.wait_for_approval(question="May we?"),
    "waitpoint": lambda app, task, did: task.create_waitpoint("later"),
    "emit": lambda app, task, did: task.emit("token", "bye"),
    "progress": lambda app, task, did: task.progress(100),
    "note": lambda app, task, did: task.note(phase="over"),
    "set_tags": lambda app, task, did: task.set_tags({"phase": "over"}),
    "usage": lambda app, task, did: task.report_usage(tokens=1),
    "reserve": lambda app, task, did: reserve(task, did),
    "call": lambda app, task, did: task.call("other"),
    "submit": lambda app, task, did: task.submit("other"),
    "ff.submit": lambda app, task, did: app.submit("other"),
}


@pytest.mark.parametrize("place", ["handler", "background task"])
async def test_no_call_in_a_finally_block_begins_or_writes(app, ending, did, place):
    refused = []

    async def clean_up_after(task, awaitable):
        try:
            await awaitable
        finally:
            for name, call in CALLS.items():
                try:
                    await call(app, task, did)
                except BaseException as error:  # noqa: BLE001 - the interrupt is the subject
                    refused.append((name, isinstance(error, Exception)))

    async def body(task):
        if place == "handler":
            await clean_up_after(task, ending.reach(task))
        tasks.append(asyncio.create_task(clean_up_after(task, asyncio.sleep(3_600))))
        await ending.reach(task)

    tasks = Observed()
    run = await ending.run(body)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert refused == [(name, False) for name in CALLS]
    assert (did, await names_in(app, run), await run.notes()) == ([], [], {})
    assert [found.execution_id async for found in app.runs()] == [run.execution_id]


@pytest.mark.central
async def test_a_result_that_swallows_the_interrupt_is_not_stored(ending):
    async def body(task):
        with suppress(BaseException):
            await ending.reach(task)
        return "partial"

    await ending.run(body)


@pytest.mark.parametrize("reaction", ["returns", "raises"])
async def test_a_step_that_a_hand_over_cuts_short_leaves_no_entry(app, reaction):
    ending = Ending(app, "handed over")

    async def train():
        ending.is_reached.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if reaction == "raises":
            raise ConnectionError
        return "partial"

    run = await ending.run(lambda task: task.with_options(retries=3).step("train", train))
    assert await names_in(app, run) == []


async def test_a_step_that_ends_in_its_thread_during_a_hand_over_is_recorded(app, did):
    is_running, may_end = threading.Event(), threading.Event()

    def charge():
        is_running.set()
        may_end.wait()

    @app.handler
    def job(task: SyncTask):
        try:
            task.step("charge", charge)
        finally:
            task.step("delete", did.append, "deleted")

    async with working(app) as worker:
        run = await app.submit(job)
        await until(is_running.is_set)
        [lease] = worker.leases
        worker.stop()
        await until(lambda: lease.stop_reason)
        may_end.set()
    assert (await names_in(app, run), did) == (["charge"], [])


@pytest.mark.slow
async def test_a_run_is_handed_over_although_its_step_never_ends_in_its_thread(app):
    is_running, may_end = threading.Event(), threading.Event()

    @app.handler
    def job(task: SyncTask):
        task.step("export", lambda: (is_running.set(), may_end.wait()))

    try:
        async with working(app):
            run = await app.submit(job)
            await until(is_running.is_set)
        assert await run.state() == "waiting"
    finally:
        may_end.set()


async def test_a_branch_submits_nothing_while_a_hand_over_waits_for_a_thread(app):
    is_running, may_end = threading.Event(), threading.Event()

    @app.handler
    async def job(task: Task):
        async def train():
            try:
                await task.step("train", asyncio.Event().wait)
            finally:
                try:
                    await asyncio.sleep(0.01)
                    await app.submit("cleanup")
                finally:
                    may_end.set()

        export = task.step("export", asyncio.to_thread, lambda: (is_running.set(), may_end.wait()))
        await asyncio.gather(train(), export)

    async with working(app):
        run = await app.submit(job)
        await until(is_running.is_set)
    assert [found.execution_id async for found in app.runs()] == [run.execution_id]


async def swallow_once():
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(3_600)
    await tick()


BACKGROUND = {
    "ticker": lambda task: tick(),
    "queue": lambda task: asyncio.Queue().get(),
    "wait": lambda task: task.wait_for_signal("other"),
    "swallows its cancellation": lambda task: swallow_once(),
}


@pytest.mark.parametrize("background", BACKGROUND)
async def test_no_background_task_keeps_running(ending, background, monkeypatch):
    monkeypatch.setattr(unwinding, "AWAITED_S", 0.01)
    monkeypatch.setattr(unwinding, "CLEANUP_S", 0.02)
    tasks = Observed()

    async def body(task):
        tasks.append(asyncio.create_task(BACKGROUND[background](task)))
        await ending.reach(task)

    await ending.run(body)
    await until(tasks[0].done)
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_handler_without_a_task_parameter_leaves_no_task_when_it_is_handed_over(app):
    tasks = Observed()

    @app.handler
    async def job():
        tasks.append(asyncio.create_task(tick()))
        await asyncio.Event().wait()

    async with working(app):
        await app.submit(job)
        await until(lambda: tasks)
    assert tasks[0].cancelled()


@pytest.mark.parametrize("how", ["directly", "as_completed", "finally"])
async def test_a_loop_that_takes_interrupts_for_results_ends(ending, how, monkeypatch):
    monkeypatch.setattr(unwinding, "REPEATS_S", 0.01)
    monkeypatch.setattr(unwinding, "CLEANUP_S", 0.02)
    tasks = Observed()

    async def repeat(task):
        tasks.append(asyncio.current_task())
        while True:
            await asyncio.gather(ending.reach(task), task.sleep(3_600), return_exceptions=True)

    async def body(task):
        if how == "as_completed":
            await next(asyncio.as_completed([repeat(task), repeat(task)]))
        try:
            await (ending.reach(task) if how == "finally" else repeat(task))
        finally:
            if how == "finally":
                await repeat(task)

    await ending.run(body)
    await until(lambda: all(task.done() for task in tasks))


@pytest.mark.slow
async def test_cleanup_code_runs_to_its_end(ending, did, monkeypatch):
    monkeypatch.setattr(unwinding, "AWAITED_S", 60)
    monkeypatch.setattr("flowfabric.worker.worker.HAND_OVER_S", 60)
    tasks, flushed = Observed(), asyncio.Queue()

    async def close(name):
        for _ in range(10):
            await asyncio.sleep(0)
        did.append(name)

    async def closing(name, make):
        try:
            await make()
        finally:
            await close(name)

    async def flusher():
        await flushed.get()
        flushed.task_done()

    async def body(task):
        background = {
            "cancelled by the worker": tick,
            "cancelled by the handler": tick,
            "in a wait": lambda: task.wait_for_signal("other"),
            "above a wait": lambda: asyncio.gather(task.wait_for_signal("third")),
        }
        tasks.extend(asyncio.create_task(closing(*item)) for item in background.items())
        tasks.append(asyncio.create_task(flusher()))
        await asyncio.sleep(0)
        try:
            await ending.reach(task)
        finally:
            tasks[1].cancel()
            flushed.put_nowait("last")
            await flushed.join()
            tasks.append(asyncio.create_task(close("started in finally")))

    await ending.run(body)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert len(set(did)) == 5


@pytest.mark.parametrize(("stop", "runs_step"), [("cancel", True), ("timeout", True), ("revoke", False)])
async def test_a_finally_block_runs_its_step_only_if_the_attempt_really_ends(app, did, stop, runs_step):
    is_running, has_unwound = asyncio.Event(), asyncio.Event()

    async def train():
        is_running.set()
        await asyncio.Event().wait()

    @app.handler(retries=1)
    async def job(task: Task):
        try:
            await task.step("train", train)
        finally:
            try:
                await task.step("delete", did.append, "deleted")
            finally:
                has_unwound.set()

    async with working(app, concurrency=1) as worker:
        run = await app.submit(job)
        await is_running.wait()
        [lease] = worker.leases
        if stop == "timeout":
            lease.stop(Stop.ATTEMPT_TIMEOUT)
        elif stop == "revoke":
            await app.engine.execute(RevokeLeaseArgs(execution_id=run.execution_id, reason="moved"))
        else:
            await run.cancel()
        await worker._heartbeat._renew([lease] if stop != "timeout" else [])
        await has_unwound.wait()
    assert did == ["deleted"] * runs_step


async def close_slowly(did):
    await asyncio.sleep(0.03)
    did.append("closed")


@pytest.mark.parametrize("awaiting", ["gather", "wait", "nested gather"])
async def test_a_held_back_branch_finishes_its_cleanup(app, did, awaiting, monkeypatch):
    monkeypatch.setattr(unwinding, "AWAITED_S", 0)
    ending = Ending(app, "held back")

    async def part(task):
        try:
            await task.step("fits", int)
            async with runtime_of(task).journal.unjournalled("misfit"):
                await ending.reach(task)
        finally:
            await close_slowly(did)

    async def outer(task):
        await asyncio.gather(part(task))

    async def body(task):
        if awaiting == "wait":
            [ended], _ = await asyncio.wait([asyncio.create_task(part(task))])
            ended.result()
        await asyncio.gather(part(task) if awaiting == "gather" else outer(task))

    await ending.run(body)
    assert did == ["closed"]


async def test_a_handler_that_ignores_its_held_back_branch_is_cancelled(app, monkeypatch):
    monkeypatch.setattr(unwinding, "CLEANUP_S", 0.01)
    ending, tasks = Ending(app, "held back"), []

    async def part(task):
        async with runtime_of(task).journal.unjournalled("misfit"):
            await ending.reach(task)

    async def body(task):
        tasks.append(asyncio.create_task(part(task)))
        await asyncio.Event().wait()

    await ending.run(body)
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("place", ["handler", "background task"])
async def test_a_refused_call_in_a_finally_block_cuts_no_other_cleanup_short(ending, did, place, monkeypatch):
    monkeypatch.setattr(unwinding, "REPEATS_S", 0)
    tasks = Observed()

    async def closing(task, awaitable):
        try:
            await awaitable
        finally:
            for _ in range(2):
                await asyncio.gather(task.emit("status", "bye"), close_slowly(did), return_exceptions=True)

    async def body(task):
        if place == "handler":
            await closing(task, ending.reach(task))
        tasks.append(asyncio.create_task(closing(task, tick())))
        await ending.reach(task)

    await ending.run(body)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert did == ["closed"] * 2


async def test_a_dependency_closes_while_the_tasks_that_it_needs_still_run(ending, did):
    tasks = Observed()

    async def audit():
        queues = []
        try:
            yield queues
        finally:
            queues[0].put_nowait("last")
            await queues[0].join()

    async def write_all(lines):
        while True:
            did.append(await lines.get())
            lines.task_done()

    async def body(task, queues):
        queues.append(lines := asyncio.Queue())
        tasks.append(asyncio.create_task(write_all(lines)))
        await ending.reach(task)

    await ending.run(body, Depends(audit))
    assert (did, tasks[0].cancelled()) == (["last"], True)


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_step_that_ends_during_a_hand_over_gets_its_compensation(app, did, is_sync):
    is_running, may_end = threading.Event(), threading.Event()

    def charge():
        is_running.set()
        may_end.wait()

    def sync_job(task: SyncTask):
        task.step("charge", charge)
        task.on_rollback("refund", did.append, "refunded")
        try:
            task.step("ship", did.append, "shipped")
        finally:
            task.on_rollback("early", did.append, "early")

    async def async_job(task: Task):
        async def pay():
            await task.step("charge", asyncio.to_thread, charge)
            await task.on_rollback("refund", did.append, "refunded")
            try:
                await task.step("ship", did.append, "shipped")
            finally:
                await task.on_rollback("early", did.append, "early")

        paying = asyncio.create_task(pay())
        try:
            await asyncio.shield(paying)
        finally:
            await paying

    job = app.handler(sync_job if is_sync else async_job)
    async with working(app) as worker:
        run = await app.submit(job)
        await until(is_running.is_set)
        [lease] = worker.leases
        worker.stop()
        await until(lambda: lease.stop_reason)
        may_end.set()
    names = [name.rpartition(" > ")[2] for name in await names_in(app, run)]
    assert (sorted(names), did) == (["charge", "on_rollback refund"], [])
    await run.cancel()
    async with working(app):
        await run.wait()
    assert did == ["refunded"]


async def test_the_usage_of_a_step_that_a_hand_over_cuts_short_is_counted(app):
    ending, budget = Ending(app, "handed over"), await app.create_budget("llm", hard={"tokens": 1_000})

    async def body(task):
        async def ask():
            try:
                ending.is_reached.set()
                await asyncio.Event().wait()
            finally:
                await task.report_usage("llm", tokens=100)

        await task.step("ask", ask)

    await ending.run(body)
    assert (await budget.status()).usage == {"tokens": 100}


@pytest.mark.parametrize("first", ["the worker", "the store"])
async def test_a_finally_block_runs_its_step_after_a_timeout_with_a_retry(app, did, first):
    is_running, may_clean_up, has_unwound = asyncio.Event(), asyncio.Event(), asyncio.Event()

    @app.handler(timeout=3_600, retries=1, backoff=3_600)
    async def job(task: Task):
        try:
            is_running.set()
            await asyncio.Event().wait()
        finally:
            await may_clean_up.wait()
            try:
                await task.step("delete", did.append, "deleted")
            finally:
                has_unwound.set()

    async with working(app) as worker:
        run = await app.submit(job)
        await is_running.wait()
        [lease] = worker.leases
        lease.limit_at = 0
        if first == "the worker":
            lease.stop(Stop.ATTEMPT_TIMEOUT)
        lease.refuse_renewal(errors.ExecutionNotActive(lifecycle_phase="runnable"))
        may_clean_up.set()
        await has_unwound.wait()
        await run.cancel()
    assert did == ["deleted"]


@pytest.mark.central
@pytest.mark.parametrize("hangs", [False, True])
async def test_a_renewal_that_a_suspension_has_overtaken_cancels_only_cleanup_that_hangs(
    app, did, hangs, monkeypatch
):
    monkeypatch.setattr("flowfabric.task.leases.lease.UNWIND_S", 0.01 if hangs else 3_600)

    @app.handler
    async def job(task: Task):
        try:
            await task.wait_for_signal("never")
        finally:
            runtime_of(task).leased.lease.refuse_renewal(errors.ExecutionNotActive())
            did.append("closing")
            await asyncio.sleep(3_600 if hangs else 0)
            did.append("closed")

    async with working(app) as worker:
        await app.submit(job)
        await until(lambda: did and not worker.leases)
    assert did == (["closing"] if hangs else ["closing", "closed"])
