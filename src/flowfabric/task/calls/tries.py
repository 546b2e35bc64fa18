"""The tries of a step: its retries, the timeout of each try, and the deadline of all.

- A failed try is recorded together with the time of the next try. If the worker dies during a try, the try
  leaves no record and does not count towards the retry limit.
- A step's count of failed tries is reset in each retry or replay of the execution, and in each try of an
  outer step. So is its deadline.
- A try whose 429 has held a budget uses no retry, for an hour after the first such try, or for half of the
  time to the run's deadline.
- A try of a step with ``undo=`` runs in an asyncio task of its own, which the handler cannot cancel.

A step's ``StopIteration`` reaches the handler as a ``RuntimeError``, as from any coroutine. A step with a
deadline or unlimited retries still grows the journal if each try catches the error of an inner step or wait.
"""

import asyncio
import functools
import inspect
import logging
import math
import random
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import FrameType
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.codec import Undecodable, Unencodable
from flowfabric.contracts.journal import (
    FORMAT_4,
    FailedTry,
    JournalEntry,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.journal.roles import JournalKey, Role, shown_parts, unescape
from flowfabric.core.policies import TRANSIENT, retry_delay_ms
from flowfabric.frameworks.flask_contexts import FLASK, step_in_app_context
from flowfabric.handlers.error_conditions import TIMEOUT, UNSTATED, is_listed
from flowfabric.handlers.exceptions import Fatal, Retry
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import Branch, BranchCoroutine, Try, active_branch, current_tries, step_path
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.reruns.sync.threads import run_branch_in_thread, uninterrupted
from flowfabric.task.calls.backoff import (
    FREE_MS,
    fits_pause,
    hint_ms,
    is_permanent_error,
    leaves_half,
    spaced_ms,
)
from flowfabric.task.calls.blocking_steps import COUNTED_S, count_blocking_call
from flowfabric.task.calls.children import cancel_children_of
from flowfabric.task.calls.session_writes import FLASK_SQLALCHEMY, TryOnce, refusing_unsaved
from flowfabric.task.calls.step_warnings import warn_of_late_success
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import Cleanup, is_out_of_budget, leaves
from flowfabric.task.journal.journal import JournalCall, waits_label
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.journal.step_timeouts import StepTimeout, timer_key
from flowfabric.task.journal.step_values import coded_step_bytes
from flowfabric.task.leases.lease import Lease, Stop
from flowfabric.task.leases.pool_wait import PoolWait
from flowfabric.task.leases.shields import CHECK_S
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of, failure_of, summary
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.task.calls.further_tries import reserve_try, try_in_rooms

log = logging.getLogger("flowfabric.worker")

Invoke = Callable[[Callable[[], Any]], Awaitable[Any]]
"""A function that calls a step's function in a thread other than the event loop's."""


HAND_OVER_CHECK_S: Final = 0.2
"""How often a step without a process looks whether the other steps of its run have ended."""
NEVER_RETRIED: Final = (Fatal, errors.BudgetExceeded, errors.JournalMismatch, Undecodable, Unencodable)
TRIES_KEPT: Final = 20
"""The number of entries for the failed tries of a step with ``omits_tries``. The last is the latest try."""


def close_inner_waits(call: JournalCall, journal_key: JournalKey) -> None:
    """Close the waits inside a step with the next write of the event order."""
    assert call.log is not None
    call.log.given_up.append(waits_label(journal_key))


class Tries:
    """The tries of one step, including the tries that earlier runs have recorded.

    Attributes:
        has_made_calls: whether the step's function has made journalled calls of its own.
        has_outlasted: whether a try in a task of its own has ended without being cancelled.
    """

    has_outlasted = False
    _latest: JournalEntry | None = None
    """The entry of the latest failed try."""
    _deadline_at: int | None = None
    _free = 0
    _refused_since: int | None = None
    """See ``FailedTry``."""
    _is_past_deadline = _has_timed_out = _is_resumed = False

    def __init__(
        self,
        runtime: Runtime,
        call: JournalCall,
        journal_key: JournalKey,
        options: StepOptions,
        invoke: Invoke | None,
    ) -> None:
        self.has_made_calls = False
        self._runtime, self._journal, self._options = runtime, runtime.journal, options
        self._call, self._journal_key, self._invoke = call, journal_key, invoke
        self._task = call.task
        """The asyncio task that runs the current try."""
        self._next_at: int | None = None
        claim = self._journal.claim
        self._series: tuple[int, ...] = claim.replay_count, claim.retry_count
        if call.branch.cancel_scopes:
            self._series += tuple(enclosing.index for enclosing in current_tries())
        self._failed = 0
        """The number of failed tries in the current attempt, or in the current try of an enclosing step."""
        index = ordinal = 0
        recorded = self._journal.recorded
        while recorded and (entry := recorded.get(attachment_key(journal_key, Role.TRY, ordinal))):
            if not entry.failed_try:
                break
            index, ordinal = index + 1 + entry.failed_try.omitted, ordinal + 1
            self._latest, self._next_at = entry, entry.wake_at
            if entry.failed_try.series == self._series:
                self._failed = entry.failed_try.number
                self._free, self._refused_since = entry.failed_try.free, entry.failed_try.refused_since
        self._try = Try(journal_key, index)
        self._began = 0.0

    @property
    def took_ms(self) -> int:
        """The duration of the latest try."""
        return round((time.monotonic() - self._began) * 1_000)

    async def until_success(self, function: functools.partial[Any]) -> Any:
        """Call the function until it succeeds, or raise the error of the last try."""
        journal, outer, has_undo = self._journal, self._call.log, self._call.has_undo
        assert outer is not None
        shielded = journal.shielded if self._options.shield and journal.claim.rollback is None else None
        plain: TryOnce = self._try_once if journal.tracing is None else self._try_in_span
        try_once = (
            refusing_unsaved(plain, self._runtime, self._call, self.describe)
            if FLASK_SQLALCHEMY in sys.modules
            else plain
        )
        while True:
            this_try = await self._next_try(try_once, function)
            if shielded is not None:
                self._try.shielded_task = self._call.task
                await journal.leased.shield(self._try, journal.run)
                journal.require_unstopped(self._call.branch)
                shielded.begin_try(self._journal_key)
            gate = Gate(journal.run, self._call.task)
            try:
                one_try = this_try(function, gate)
                value = await (self._outlast_caller(one_try, gate) if has_undo else one_try)
                self._try.has_ended = True
                journal.leased.note_try(self._call.branch.path)
            except BaseException as error:
                self._try.has_ended = True
                journal.leased.unshield(self._journal_key)
                if shielded is not None:
                    is_overdue = self._has_timed_out or self._is_past_deadline
                    has_raised = isinstance(error, Exception) and not is_overdue
                    shielded.fail_try(self._journal_key, is_interrupted=not has_raised)
                journal.leased.note_try(self._call.branch.path)
                inner = journal.logs.pop(gate, None)
                self.has_made_calls |= inner is not None
                if inner is not None and isinstance(error, Exception):
                    await journal.end_attempt(inner, error, step_path(*self._journal_key))
                is_unwanted = isinstance(error, Exception) and has_undo and self._call.is_cancel_requested
                if isinstance(error, Exception) and not is_unwanted and await self._retry_after(error):
                    continue
                if inner is not None:
                    # Defer the cleanups, since a retry of the execution would still need the step's waits and
                    # children.
                    inner.is_frozen = True
                    outer.cleanups += inner.take_cleanups()
                    close_inner_waits(self._call, self._journal_key)
                if is_unwanted:
                    raise asyncio.CancelledError from error
                raise
            if (inner := journal.logs.pop(gate, None)) is not None:
                self.has_made_calls = inner.is_frozen = True
                cleaning = _run_all(inner.take_cleanups())
                await (uninterrupted(cleaning) if has_undo else cleaning)
            return value

    async def without_record(self, function: functools.partial[Any]) -> Any:
        """Try a clean-up step once, although its run has ended; see ``stopped_cleanup``."""
        self._try.is_unrecorded = True
        try:
            return await self._try_once(function, Gate(self._journal.run, self._call.task))
        except Exception:
            log.exception("%s has failed after the run was cancelled or had expired", self.describe())
            raise

    async def without_limits(self, function: functools.partial[Any], gate: Gate) -> None:
        """Call the function once, without the step's timeout and deadline."""
        await self._call_function(function, gate, self._invoke)

    async def _next_try(self, try_once: TryOnce, function: functools.partial[Any]) -> TryOnce:
        """Wait until the next try is due and has room, and return the function that makes it."""
        if self._next_at is not None:
            if (latest := self._latest) and latest.failed_try and not latest.failed_try.is_last:
                self._journal.retried[self._journal_key] = latest.name, latest.ordinal
            await self._runtime.sleep_until(self._next_at)
            await self._runtime.begin()
        if (deadline_ms := self._options.deadline_ms) is not None:
            await self._check_deadline(deadline_ms, function)
        if not (enclosing_reservations.get() and self._call.is_step):
            return try_once
        failed_at = self._latest.recorded_at if self._failed and self._latest else None
        if not (rooms := await reserve_try(self._runtime, self._call.key, failed_at=failed_at)):
            return try_once
        if deadline_ms is not None:
            await self._check_deadline(deadline_ms, function)
        return functools.partial(try_in_rooms, rooms, try_once)

    async def _outlast_caller(self, one_try: Coroutine[Any, Any, Any], gate: Gate) -> Any:
        """Run a try in an asyncio task of its own, and keep the caller's cancellation from it.

        The cancellation is passed on once the lease is interrupted, or all of the try waits. A re-run would
        not come back to such a wait.
        """
        run, call, own = self._journal.run, self._call, self._try
        changed = Join()

        async def run_try() -> Any:
            task = asyncio.current_task()
            assert task is not None
            self._task = own.shielded_task = task
            gate.code.tasks = {task}
            try:
                return await one_try
            finally:
                changed.wake()  # before the task ends, so that the step never looks idle

        # As a branch, the task shows whether the try works or waits. No group lists it, so none cancels it.
        branch = Branch(run, call.branch.path, None, call.branch)
        branch.is_in_step = own.outlasts_caller = True
        branch.cancel_scopes += (own,)
        running: asyncio.Task[Any] = asyncio.create_task(
            BranchCoroutine(run_try(), branch, is_concurrent=False)
        )
        running.add_done_callback(lambda _: changed.wake())
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)  # Until that task has started, only this one shows that the step is busy.
        is_passed_on = False
        while not running.done():
            changed = Join()
            # Neither a stop of the lease nor a wait of the try cancels a cancelled caller again.
            poll = run.loop.call_later(CHECK_S, changed.wake) if call.is_cancel_requested else None
            with suppress(asyncio.CancelledError):
                await changed
            if poll is not None:
                poll.cancel()
            if call.is_cancel_requested and not is_passed_on:
                is_waiting = own.open_waits and not run.has_busy_steps(within=own)
                if is_waiting or self._journal.leased.lease.is_interrupted:
                    is_passed_on = running.cancel()
        one_try.close()  # It has not started if its task was cancelled at once.
        self.has_outlasted = not running.cancelling()
        return running.result()

    def describe(self) -> str:
        """Return the names of the step and of its handler, and the id of its run."""
        claim = self._journal.claim
        return f"the step {self._own_name!r} of the handler {claim.execution_kind!r} of {claim.execution_id}"

    @property
    def _own_name(self) -> str:
        name = self._journal_key[0]
        return shown_parts(self._journal.full_names.get(name, name))[1]

    async def _try_in_span(self, function: functools.partial[Any], gate: Gate) -> Any:
        journal, (name, ordinal) = self._journal, self._journal_key
        assert journal.tracing is not None
        attributes: dict[str, str | int] = {
            "execution_id": journal.claim.execution_id,
            "step": unescape(name),
            "step_ordinal": ordinal,
            "try_index": self._try.index,
        }
        with journal.tracing.step(self._own_name, attributes):
            return await self._try_once(function, gate)

    async def _check_deadline(self, deadline_ms: int, function: functools.partial[Any]) -> None:
        """Record the deadline before the first try, and raise ``TimeoutError`` if it has passed."""
        journal = self._journal
        key, now = timer_key(journal, self._journal_key, None), await journal.now()
        entry = journal.recorded.get(key) or await journal.record_sleep(
            key, Role.TIMER, min(now + deadline_ms, SAFE_INTEGER_MAX), needs_format_5=True
        )
        self._deadline_at, self._try.has_deadline = entry.wake_at or 0, True
        # A suspended try continues, because its wait may have ended in time while no worker was free.
        self._is_resumed = timer_key(journal, self._journal_key, self._try.index) in journal.recorded
        if now >= self._deadline_at and not self._is_resumed:
            self._raise_at_deadline(function)
        await self._runtime.begin()

    def _raise_at_deadline(self, function: functools.partial[Any]) -> NoReturn:
        """End the step. Its open waits and children may be those of a try that this run has not repeated."""
        journal, entry, last_error = self._journal, self._latest, None

        async def cancel_children() -> None:
            await cancel_children_of(self._runtime, [waits_label(self._journal_key)])

        assert self._call.log is not None
        self._call.log.cleanups.append(cancel_children)
        close_inner_waits(self._call, self._journal_key)
        if self._failed and entry is not None and entry.value is not None:
            stored = journal.value_of(entry, StepFailure)
            last_error = error_of(stored, function.func, journal.hold_back_for(self._journal_key))
        self._is_past_deadline, seconds = True, (self._options.deadline_ms or 0) / 1_000
        raise TimeoutError(f"the step did not succeed within its deadline of {seconds:g} s") from last_error

    async def _try_once(self, function: functools.partial[Any], gate: Gate) -> Any:
        """Call the function once, within the step's timeout and deadline."""
        options, lease, own = self._options, self._journal.leased.lease, self._try
        own.task, own.enclosing = self._task, self._call.branch.cancel_scopes
        own.is_interruptible = "shield" in options.stated and not options.shield
        lease.steps[own] = self._began = time.monotonic()
        self._has_timed_out = False
        try:
            try:
                if options.process:
                    return await self._call_in_process(function)
                if options.timeout_ms is None and self._deadline_at is None:
                    return await self._call_function(function, gate, self._invoke)
                return await self._call_within_limits(function, gate)
            finally:
                del lease.steps[own]
                if own.is_interrupted:
                    own.task.uncancel()
        except asyncio.CancelledError, Exception:
            if own.is_interrupted and lease.pending_stop is not None:
                await lease.pending_stop.block()  # Unwinding the caller could cancel other steps.
            raise

    @property
    def _left_ms(self) -> float:
        """The time until the step's deadline."""
        return math.inf if self._deadline_at is None else self._deadline_at - self._journal.now_ms

    async def _call_in_process(self, function: functools.partial[Any]) -> Any:
        timeout_ms = self._options.timeout_ms
        is_listed_try = not self._options.omits_tries or self._try.index < TRIES_KEPT
        limit = asyncio.timeout(None if self._deadline_at is None else self._left_ms / 1_000)
        step = self._try
        step.is_queued = True

        def on_start() -> None:
            step.is_queued = False

        try:
            async with limit:
                return await call_in_process(
                    self._runtime,
                    self._journal_key,
                    function,
                    timeout_ms,
                    records_usage=is_listed_try,
                    on_start=on_start,
                )
        except TimeoutError:
            if limit.expired():
                self._raise_at_deadline(function)
            self._has_timed_out = timeout_ms is not None and self.took_ms >= timeout_ms
            raise

    async def _call_within_limits(self, function: functools.partial[Any], gate: Gate) -> Any:
        # Run a sync function in a separate thread. Otherwise it would block, and the timeout could not fire.
        invoke = None if inspect.iscoroutinefunction(function) else run_branch_in_thread
        journal, timeout_ms, left_ms = self._journal, self._options.timeout_ms or math.inf, self._left_ms
        due_at = self._deadline_at if left_ms <= timeout_ms else None
        if self._is_resumed and left_ms <= 0:
            left_ms = self._options.deadline_ms or 0  # A wait that is still open shortens this to `due_at`.
        limit = asyncio.timeout(min(timeout_ms, left_ms) / 1_000)
        if journal.claim.journal_format >= FORMAT_4 or self._deadline_at is not None:
            self._try.timeout = StepTimeout(journal, self._journal_key, self._try.index, limit, due_at)
        watched = function if invoke is None else functools.partial(self._report_if_late, function, limit)
        try:
            async with limit:
                return await self._report_overrun(self._call_function(watched, gate, invoke), limit)
        except TimeoutError as error:
            if not limit.expired():
                raise
            # An earlier run may have recorded that the try's own timeout comes first.
            recorded = journal.recorded.get(timer_key(journal, self._journal_key, self._try.index))
            if due_at is not None and (recorded is None or (recorded.wake_at or 0) >= due_at):
                self._raise_at_deadline(function)
            self._has_timed_out = True
            raise TimeoutError(
                f"the step took longer than its timeout of {timeout_ms / 1_000:g} s"
            ) from error
        except RuntimeError as error:
            if invoke is not None and "event loop" in str(error):
                error.add_note(
                    "A plain function with a timeout or a deadline runs in a thread. Define it with "
                    "`async def` to use the event loop."
                )
            raise
        finally:
            self._try.timeout = None

    async def _report_overrun(self, call: Awaitable[Any], limit: asyncio.Timeout) -> Any:
        """Await a try, and warn if it has an outcome of its own after the time limit."""
        loop, was_stopped = asyncio.get_running_loop(), False
        try:
            return await call
        except BaseException as error:
            is_replaced = isinstance(error, TimeoutError) and limit.expired()
            was_stopped = is_replaced or not isinstance(error, Exception)
            raise
        finally:
            if not was_stopped and (limit.expired() or loop.time() > (limit.when() or math.inf)):
                warn(
                    log,
                    Code.STEP_OVERRAN,
                    f"{self.describe()} ended after its time limit, and its outcome counts",
                    "To have it stopped in time, do not block the event loop, and let CancelledError "
                    "propagate",
                )

    def _report_if_late(self, function: Callable[[], Any], limit: asyncio.Timeout) -> Any:
        """Call a sync function in its thread, and warn if it runs to its end after the time limit."""
        was_stopped = False
        try:
            return function()
        except BaseException as error:
            was_stopped = not isinstance(error, Exception)
            raise
        finally:
            if limit.expired() and not was_stopped:
                warn(
                    log,
                    Code.STEP_OVERRAN,
                    f"{self.describe()} kept running after its time limit, because a thread cannot be "
                    "stopped. Its outcome is dropped, but its effects remain",
                    "Use process=True or `async def` to stop it in time",
                )

    def _call_in_executor(self, own: Try, function: Callable[[], Any]) -> Any:
        own.thread = threading.get_ident()
        return self._report_if_abandoned(function)

    def _report_if_abandoned(self, function: Callable[[], Any]) -> Any:
        """Call a sync function in its thread, and warn if it succeeds although its run has ended."""
        own, value = self._try, function()
        lease = self._journal.leased.lease
        is_abandoned = own.has_ended or own.journal_key in lease.interrupted
        if is_abandoned and lease.has_run_ended and not inspect.isawaitable(value):
            warn_of_late_success(self.describe())
        return value

    def _report_if_blocking(self, function: functools.partial[Any]) -> Any:
        """Call a function on the event loop, and count the time for which it does not return."""
        try:
            return function()
        finally:
            seconds = time.monotonic() - self._began
            if seconds > COUNTED_S and self._journal.leased.lease.observer is None:  # no debugger
                count_blocking_call(function, seconds, self.describe())

    async def _call_function(
        self, function: functools.partial[Any], gate: Gate, invoke: Invoke | None
    ) -> Any:
        """Call the step's function in a new branch, with its own ``Gate`` to order the calls inside the step.

        The journal names of the calls that the function makes are prefixed with the step's path.
        """
        branch = Branch(self._journal.run, step_path(*self._journal_key), self._task, self._call.branch)
        branch.gate, branch.is_in_step = gate, True
        if self._try.outlasts_caller:
            branch.outlasted = len(branch.cancel_scopes)
        branch.cancel_scopes += (self._try,)
        in_branch, in_call = active_branch.set(branch), current_call.set(None)
        if invoke is None and function.func is not asyncio.to_thread:
            function = functools.partial(self._report_if_blocking, function)
        if FLASK in sys.modules:
            function = step_in_app_context(function, self.describe, in_thread=invoke is not None)
        if invoke is not None:
            function = functools.partial(self._report_if_abandoned, function)
        elif function.func is asyncio.to_thread and function.args:
            inner = functools.partial(function.args[0], *function.args[1:], **function.keywords)
            function = functools.partial(asyncio.to_thread, self._call_in_executor, self._try, inner)
        if invoke is not None and self._journal.tracing is not None:
            function = functools.partial(self._journal.tracing.for_thread(function))
        has_failed = True
        try:
            value = function() if invoke is None else await invoke(function)
            value = await value if inspect.isawaitable(value) else value
            if gate.log is not None and gate.code.branches:
                await self._journal.run.deliver_cancellations(gate)
            has_failed = self._try.is_cut_short
        except Exception:
            if not self._try.is_cut_short:
                raise
        finally:
            gate.close()
            if gate.code.branches:
                self._journal.run.leave_behind(gate, has_failed=has_failed)
            current_call.reset(in_call)
            active_branch.reset(in_branch)
        if has_failed:
            # A task group ignores its cancelled tasks, so the outcome may come from a part of the work.
            self._journal.leased.lease.require_write()
            raise asyncio.CancelledError
        return value

    async def _retry_after(self, error: Exception) -> bool:
        """Record a failed try, and return whether the step is tried again."""
        journal, options = self._journal, self._options
        free_wait_ms = await self._free_wait_ms(error) if self._try.pause_ms else None
        if options.retries or options.timeout_ms or options.deadline_ms or free_wait_ms:
            self._try.stop()
        if not (options.retries or free_wait_ms):
            # Without a stored role, a start time would make the failure's entry pass for a step.
            if journal.claim.journal_format >= FORMAT_4:
                self._call.ran = self._began, time.monotonic()
            return False
        used, now = self._failed - self._free, await journal.now()
        is_last = not free_wait_ms and (used >= options.retries or not self._is_retried(error))
        requested_ms = None if is_last else free_wait_ms or hint_ms(error, now)
        wait_ms = requested_ms or 0
        if requested_ms is None and not is_last:
            # The random number only adds jitter, so it need not be cryptographically secure.
            wait_ms = retry_delay_ms(options.backoff, used, random.random())  # noqa: S311
        self._failed += 1
        if free_wait_ms:
            self._free, self._refused_since = self._free + 1, self._refused_since or now
        failed_try = FailedTry(
            step=self._journal_key[0],
            number=self._failed,
            series=self._series,
            error=summary(error),
            is_last=is_last,
            is_hinted=requested_ms is not None,
            free=self._free,
            refused_since=self._refused_since,
        )
        self._next_at = min(now + wait_ms, self._deadline_at or SAFE_INTEGER_MAX)
        await self._record(failed_try, error, self._next_at)
        if self._try.names and not is_last:
            await journal.read_again()
            journal.rewind(self._try.names)
        self._try = Try(self._journal_key, self._try.index + 1)
        return not is_last

    async def _free_wait_ms(self, error: Exception) -> int | None:
        """Return the wait after a try whose 429 has held a budget, or None if it counts like any failure."""
        now, wait_ms = await self._journal.now(), spaced_ms(self._try.pause_ms, self._free)
        since, deadline_at = self._refused_since or now, self._journal.claim.waits_end_at
        is_early = now - since < FREE_MS and leaves_half(now + wait_ms, since, deadline_at)
        fits = fits_pause(wait_ms, now, deadline_at)
        return wait_ms if is_early and fits and self._is_retried(error) else None

    def _is_retried(self, error: Exception) -> bool:
        options, category = self._options, TIMEOUT if self._has_timed_out else UNSTATED
        is_final = is_out_of_budget(error) or any(isinstance(leaf, NEVER_RETRIED) for leaf in leaves(error))
        if is_final or self._is_past_deadline or is_listed(error, options.give_up_on, category):
            return False
        if not options.retry_on:
            return not is_permanent_error(error)
        if is_listed(error, options.retry_on, category):
            return True
        is_asked = any(isinstance(leaf, Retry) and leaf.category == TRANSIENT for leaf in leaves(error))
        return is_asked and not self._journal.claim.has_earlier_rules

    async def _record(self, failed_try: FailedTry, error: Exception, next_at: int) -> None:
        """Store a failed try in a new entry, or in place of the latest."""
        journal, options, latest, value = self._journal, self._options, self._latest, None
        ordinal = 0 if latest is None else latest.ordinal + 1
        if options.omits_tries and ordinal >= TRIES_KEPT and latest and latest.failed_try:
            ordinal, failed_try = latest.ordinal, replace(failed_try, omitted=latest.failed_try.omitted + 1)
        if self._deadline_at is not None and not failed_try.is_last:
            value = await coded_step_bytes(journal.leased, failed_try.step, failure_of(error), StepFailure)
        self._latest = await journal.record_sleep(
            attachment_key(self._journal_key, Role.TRY, ordinal),
            Role.TRY,
            next_at,
            took_ms=self.took_ms,
            failed_try=failed_try,
            value=value,
            needs_format_5=bool(options.omits_tries or options.retry_on or options.give_up_on),
        )


async def _run_all(cleanups: list[Cleanup]) -> None:
    for cleanup in cleanups:
        await cleanup()


async def call_in_process(
    runtime: Runtime,
    journal_key: JournalKey,
    function: functools.partial[Any],
    timeout_ms: int | None,
    *,
    is_step: bool = True,
    records_usage: bool = True,
    on_start: Callable[[], None] = lambda: None,
) -> Any:
    """Run one try of a step, or a whole handler, in the worker's process pool, and record its usage."""
    leased, tracing = runtime.leased, runtime.tracing  # A handler's short call never builds the journal.
    in_trace = None if tracing is None else tracing.for_process()
    carried = runtime.submissions.carried.for_process(str(getattr(function.func, "__module__", "")))
    on_log = functools.partial(leased.keep_log, branch=None, step=journal_key if is_step else None)
    pool, lease = runtime.processes(), leased.lease
    step_key = runtime.key_of(journal_key) if is_step else None
    call = functools.partial(pool.call, function, timeout_ms, in_trace, carried, on_log, step_key=step_key)
    kinds, wait = frozenset({lease.claim.execution_kind}), lease.pool_wait or PoolWait()
    while (
        answer := await call(wait=wait, run=lease, kinds=kinds, on_start=on_start, is_measured=records_usage)
    ).pause is not None:
        with wait.waiting():
            await _wait_or_hand_over(lease, answer.pause)
    await leased.report_pool_wait()
    if records_usage and answer.usage is not None:
        journal = runtime.journal
        usage_key = attachment_key(journal_key, Role.PROCESS, journal.count(journal_key, Role.PROCESS))
        await journal.record_sleep(usage_key, Role.PROCESS, 0, process=answer.usage)
    if answer.error is not None:
        raise answer.error
    return answer.value


async def _wait_or_hand_over(lease: Lease, pause: asyncio.Task[None]) -> None:
    """Wait until a process has loaded, but return the run to the queue as soon as that costs nothing.

    It would repeat a step that has begun, and an open reservation would count as spent.
    """
    if enclosing_reservations.get():
        await asyncio.shield(pause)
        return
    lease.unloaded_calls += 1
    try:
        while not pause.done():
            if len(lease.steps) <= lease.unloaded_calls:
                lease.stop(Stop.HAND_OVER)
            await asyncio.wait([pause], timeout=HAND_OVER_CHECK_S)
    finally:
        lease.unloaded_calls -= 1


def step_on_stack(frame: FrameType | None) -> str | None:
    """Describe the innermost step that a thread's stack is running, if there is one."""
    while frame is not None:
        if frame.f_code is Tries._try_once.__code__:  # noqa: SLF001 - a class of this module
            step: Tries = frame.f_locals["self"]
            return step.describe()
        frame = frame.f_back
    return None
