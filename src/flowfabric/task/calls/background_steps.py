"""The steps that a handler's asyncio tasks and threads are in when it returns.

- The run waits for them, and for those that follow at once. A task that sleeps or listens is dropped.
- The wait has a limit, at which the run is held back. It is stored only if the run leaves its worker.
- Nobody awaits such a task any more, so an error with which it ends is reported in an event.
"""

import asyncio
import hashlib
import logging
from contextvars import Context
from typing import Final, cast

from flowfabric.contracts.journal import BackgroundFailure
from flowfabric.contracts.limits import NAME_CHARS_MAX, TEXT_CHARS_MAX
from flowfabric.core.journal.roles import ORDER_PREFIX, JournalKey, Role
from flowfabric.reruns.activity import STEPS_S, UNWIND_S
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.calls import engine_code, next_tick
lazy from flowfabric.task.journal.failures import Failure
lazy from flowfabric.task.journal.journal import Journal, JournalCall
lazy from flowfabric.task.runtime import Runtime

log = logging.getLogger("flowfabric.worker")

REPORTS_MAX: Final = 100
"""How many notes and other brief calls in a row the run waits for, because a step may follow them."""


async def finish_background_steps(runtime: Runtime) -> None:
    """Wait for the steps of the tasks that outlive a handler, and report the tasks that a call has ended.

    Raises:
        HeldBackInterrupt: a step is still unfinished at the limit.
    """
    run, returned_at = runtime.run, next_tick()
    if runtime.claim.has_earlier_rules or runtime.leased.lease.is_interrupted:
        return
    with engine_code():
        assert runtime.root.gate is not None
        if runtime.root.gate.code.branches:
            runtime.root.gate.code.threads.pop(cast("int", run.caller), None)
            runtime.root.caller = run.caller = run.task  # A sync handler's thread has ended.
            await run.settle()
            if runtime.has("journal"):
                await BackgroundSteps(runtime.journal).finish()
        if runtime.has("journal") and runtime.journal.root_log.failures:
            await _report_failures(runtime.journal, returned_at)


class BackgroundSteps:
    """The wait of one handler that has returned."""

    _is_overdue = False

    def __init__(self, journal: Journal) -> None:
        claim, self._loop = journal.claim, journal.run.loop
        self._journal, self._changed = journal, Join()
        self._limit_key = _key("timer ", f"background steps {claim.replay_count}/{claim.retry_count}")
        self._due_at = self._loop.time() + STEPS_S

    async def finish(self) -> None:
        """Wait until no uncancelled task is in a step; see ``finish_background_steps``."""
        journal, reports = self._journal, 0
        limit = journal.recorded.get(self._limit_key)
        if limit is not None and journal.claim.is_strictness_waived:
            self._is_overdue = (limit.wake_at or 0) <= journal.now_ms
        journal.background = self
        self._timer = self._loop.call_later(STEPS_S, self._expire, context=Context())
        try:
            while not journal.leased.lease.is_interrupted:
                calls = self._open_calls()
                step = next((call for call in calls if call.is_step), None)
                if self._is_overdue:
                    return await self._give_up(step)
                reports = 0 if step else reports + 1
                if calls and reports <= REPORTS_MAX:
                    self._changed = (step or calls[0]).ended = Join()
                    await self._changed
                elif reports > REPORTS_MAX or not await self._until_unwound():
                    return None
                await journal.run.settle()
        finally:
            journal.background = None
            self._timer.cancel()
        return None

    async def stored_limit(self) -> int:
        """Return the limit by the store's clock, which the run needs in order to leave its worker."""
        journal = self._journal
        if (entry := journal.recorded.get(self._limit_key)) is None:
            left_ms = max(0, round(self._due_at - self._loop.time())) * 1_000
            entry = await journal.record_sleep(self._limit_key, Role.TIMER, await journal.now() + left_ms)
        return entry.wake_at or 0

    def expire_unless_woken(self, pause_s: float) -> float:
        """End the wait at its stored limit, unless a last look at the steps' waits has returned no pause."""
        if pause_s:
            self._expire()
        return pause_s

    def _expire(self) -> None:
        """End the wait, unless the handler is paused in memory."""
        if self._journal.leased.lease.is_open:
            self._is_overdue = True
            self._changed.wake()
        else:
            self._timer = self._loop.call_later(STEPS_S, self._expire, context=Context())

    def _open_calls(self) -> list[JournalCall]:
        """Return the calls of uncancelled tasks, except those that may be waits."""
        return [
            call
            for call in cast("list[JournalCall]", self._journal.root_log.gate.open_calls)
            if (call.is_step or call.is_brief or (call.is_addable and not call.is_waiting))
            and not (call.task.cancelling() or call.branch.is_stopped)
        ]

    async def _until_unwound(self) -> bool:
        """Wait for cancelled calls, after which a race or a timeout goes on. Return whether any has ended."""
        journal = self._journal
        if journal.shielded is not None and await journal.shielded.until_outlasted():
            return True
        ends = []
        for call in cast("list[JournalCall]", journal.root_log.gate.open_calls):
            if call.is_cancel_requested:
                call.ended = Join()
                ends.append(call.ended)
        return bool(ends and (await asyncio.wait(ends, timeout=UNWIND_S))[0])

    async def _give_up(self, step: JournalCall | None) -> None:
        journal = self._journal
        if step is None or journal.claim.is_strictness_waived:
            return
        await self.stored_limit()  # so that a waiver takes effect at once
        name = step.shown()
        journal.leased.lease.hold_back(
            f"the handler has returned, but one of its tasks is still in the step {name} after "
            f"{STEPS_S / 60:g} minutes. Await or cancel that task before the handler returns",
            if_waived=f"the run completes without {name}",
        )


async def _report_failures(journal: Journal, returned_at: int) -> None:
    """Store an event for each task that has ended with a call's error, which the handler has not seen."""
    lease = journal.leased.lease
    if lease.is_interrupted or lease.is_rehearsal or lease.observer is not None:
        return
    failed: dict[asyncio.Task[object], Failure] = {}
    for failure in journal.root_log.failures:
        if (task := _task_ended_by(journal, failure, returned_at)) is not None:
            failed.setdefault(task, failure)
    if failed:
        await journal.save(journal.root_log)  # A re-run must not make the calls again.
    for task, failure in failed.items():
        error, call = task.exception(), journal.shown(failure.journal_key)
        if (key := _key("", f"background failure {failure.journal_key}")) not in journal.recorded:
            execution_id, kind = journal.claim.execution_id, type(failure.error).__name__
            log.error("a task of %s has ended with the error of %s", execution_id, call, exc_info=error)
            report = BackgroundFailure(call=call[:TEXT_CHARS_MAX], error_class=kind[:NAME_CHARS_MAX])
            await journal.record_marker(key, Role.ENDING, background_failure=report)


def _task_ended_by(journal: Journal, failure: Failure, returned_at: int) -> asyncio.Task[object] | None:
    """Return the task that this failure ended, if its error is unread or came after the handler's return."""
    for branch in failure.branch.lineage():
        task = branch.caller
        if not (isinstance(task, asyncio.Task) and task.done()) or task.cancelled():
            continue
        # `exception()` would mark the error as read, and asyncio has no public way to ask for that mark.
        error, is_unread = getattr(task, "_exception", None), getattr(task, "_log_traceback", False)
        is_late = failure.tick > returned_at and branch.begun_by is journal.root
        if error is not None and (is_unread or is_late):
            return task if any(one is failure.error for one in journal.reasons_of(error)) else None
    return None


def _key(prefix: str, text: str) -> JournalKey:
    """Return a key that listings omit, as they omit the event order."""
    digest = hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=8).hexdigest()
    return f"{ORDER_PREFIX}{prefix}{digest}", 0
