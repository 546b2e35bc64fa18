"""The life cycle of a step: look it up in the journal, run it, and record and deliver its result.

- A failed try is recorded together with the time of the next try. If the worker dies during a try, the try
  leaves no record and does not count towards the retry limit.
- A step's count of failed tries is reset in each retry or replay of the execution, and in each try of an
  outer step.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.codec import Undecodable, Unencodable, require_result_type
from flowfabric.contracts.check import check
from flowfabric.contracts.journal import (
    FORMAT_4,
    FORMAT_5,
    CompensationState,
    FailedTry,
    RecordStepArgs,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.policies import retry_delay_ms
from flowfabric.core.roles import JournalKey, Role, shown_parts, unescape
from flowfabric.handlers.exceptions import Fatal, is_marked_final
from flowfabric.reruns.branches import Branch, Try, active_branch, current_tries, step_path
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.gate import Gate
from flowfabric.reruns.threads import run_branch_in_thread
from flowfabric.task.calls.backoff import hint_ms
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import is_out_of_budget, leaves
from flowfabric.task.journal.journal import JournalCall, waits_label
from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions
from flowfabric.task.journal.step_timeouts import StepTimeout
from flowfabric.task.journal.step_values import return_type
from flowfabric.task.leases.lease import Phase
from flowfabric.task.matching.fingerprints import fingerprinted_values, is_mutable, step_digest
from flowfabric.task.stored_errors.exceptions import summary

if TYPE_CHECKING:
    from types import FrameType

    from flowfabric.task.runtime import Runtime

Invoke = Callable[[Callable[[], Any]], Awaitable[Any]]
"""A function that calls a step's function in a thread other than the event loop's."""


NEVER_RETRIED: Final = (Fatal, errors.BudgetExceeded, errors.JournalMismatch, Undecodable, Unencodable)


def call_of(
    method: str, name: Any, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> functools.partial[Any]:
    """Return the call that ``task.step`` or ``task.on_rollback`` is asked to make.

    Raises:
        TypeError: the name is missing, or the function has been called instead of passed.
    """
    if callable(function) and not callable(name):
        return functools.partial(function, *args, **kwargs)
    if callable(name):
        own = getattr(name, "__name__", "function")
        raise TypeError(
            f'task.{method} takes a name before the function: task.{method}("{own}", {own}, ...).'
        )
    if inspect.iscoroutine(function):
        function.close()  # or Python would also warn that it was never awaited
    raise TypeError(
        f"task.{method} needs a function, but got a value of type {type(function).__name__}. "
        f"Pass it with its arguments, without calling it: task.{method}({name!r}, function, argument)."
    )


async def run_step(
    runtime: Runtime,
    journal_key: JournalKey,
    function: functools.partial[Any],
    options: StepOptions = NO_OPTIONS,
    *,
    invoke: Invoke | None = None,
    role: Role = Role.STEP,
    call: JournalCall | None = None,
    may_vary: bool = False,
) -> Any:
    """Return a step's recorded result, or run the step and record its result.

    Args:
        runtime: the handler run.
        journal_key: the step's journal key.
        function: the step's function with its arguments.
        options: the step's retries, timeout and process.
        invoke: how to call the function in a sync handler's thread.
        role: the role of the entry. ``UNDO`` discards the result. With any role but that and ``STEP``, the
            function is the engine's own, and its entry gets no duration.
        call: the step's ``JournalCall``, if the caller needs to inspect it afterwards.
        may_vary: whether the arguments may differ in a re-run of a correct handler, so that they never drift.
    """
    journal, is_compensation = runtime.journal, role is Role.UNDO
    returns = Any if is_compensation else return_type(function)
    values = fingerprinted_values(function, runtime.outside_ids)
    fingerprint = step_digest(journal_key[0], values)

    # Leaving this block waits for the step's place in the event order, and then delivers the result or
    # exception to the handler. If `call` was passed in, `as call` rebinds it to the same object.
    async with call or journal.call(journal_key) as call:  # noqa: PLR1704
        # Look up
        entry = journal.find(journal_key, role)
        basis = 0 if may_vary or role is not Role.STEP else runtime.basis_in(call.branch)
        runtime.matcher.compare(journal_key, entry, fingerprint, values, step_digest, basis=basis)
        if entry is not None:
            call.ended_at(entry.recorded_at, is_wait=False)
            return journal.value_of(entry, returns)
        require_recordable(runtime, journal_key, returns)
        call.arguments = call.arguments or function
        call.on_cancel = functools.partial(_close_inner_waits, call, journal_key)
        await call.raise_stored_failure(function.func)

        # Run
        await runtime.begin()
        runtime.matcher.before_running(journal_key, fingerprint)
        await journal.leased.confirm()
        tries = Tries(runtime, call, journal_key, options, invoke)
        value = await tries.until_success(function)

        # Record. An async function that returns although it was cancelled may have cut its work short.
        if is_mutable(function, values) and fingerprint != step_digest(
            journal_key[0], fingerprinted_values(function, runtime.outside_ids)
        ):
            # The function mutated its arguments. A re-run skips the function and may see other argument
            # values, so no fingerprint is stored.
            fingerprint = 0
        entry = await journal.record_result(
            journal_key,
            role,
            None if is_compensation else value,
            returns,
            is_finished_work=invoke is not None or not call.is_cancel_requested,
            took_ms=tries.took_ms if is_compensation or role is Role.STEP else None,
            compensation=CompensationState.DONE if is_compensation else None,
            fingerprint=fingerprint,
            basis=fingerprint and basis,
            doubtful_compensation=journal.compensations.doubtful.get(journal_key, "")
            if is_compensation and journal.claim.journal_format >= FORMAT_5
            else "",
            given_up=(waits_label(journal_key),) if tries.has_made_calls else (),
        )
        if journal.leased.lease.phase is Phase.HANDING_OVER:
            journal.compensations.after_finished_step.add(call.branch.path)
        del value  # It may be large, and the caller gets a decoded copy.
        return journal.value_of(entry, returns)


def require_recordable(runtime: Runtime, journal_key: JournalKey, returns: Any) -> None:
    """Check that the journal can record a step's result, before the step has any effect.

    Raises:
        Unencodable: no value of the step's result type can be decoded.
        InvalidInput: the step's name is invalid.
    """
    require_result_type(returns, f"the result of step {journal_key[0]!r}")
    journal, (name, ordinal) = runtime.journal, journal_key
    if name not in journal.valid_names:
        check(RecordStepArgs(**journal.work, name=name, ordinal=ordinal, value=b""))
        journal.valid_names.add(name)


def _close_inner_waits(call: JournalCall, journal_key: JournalKey) -> None:
    assert call.log is not None
    call.log.given_up.append(waits_label(journal_key))


class Tries:
    """The tries of one step, including the tries that earlier runs have recorded.

    Attributes:
        has_made_calls: whether the step's function has made journalled calls of its own.
    """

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
        self._next_at: int | None = None
        claim = self._journal.claim
        self._series: tuple[int, ...] = claim.replay_count, claim.retry_count
        if call.branch.cancel_scopes:
            self._series += tuple(enclosing.index for enclosing in current_tries())
        self._failed = 0
        """The number of failed tries in the current attempt, or in the current try of an enclosing step."""
        index = 0
        recorded = self._journal.recorded
        while recorded and (entry := recorded.get(attachment_key(journal_key, Role.TRY, index))):
            if not entry.failed_try:
                break
            index += 1
            self._next_at = entry.wake_at
            self._failed += entry.failed_try.series == self._series
        self._try = Try(journal_key, index)
        self._began = 0.0

    @property
    def took_ms(self) -> int:
        """The duration of the latest try."""
        return round((time.monotonic() - self._began) * 1_000)

    async def until_success(self, function: functools.partial[Any]) -> Any:
        """Call the function until it succeeds, or raise the error of the last try."""
        journal, outer = self._journal, self._call.log
        assert outer is not None
        try_once = self._try_once if journal.tracing is None else self._try_in_span
        while True:
            if self._next_at is not None:
                await self._runtime.sleep_until(self._next_at)
                await self._runtime.begin()
            gate = Gate(journal.run, self._call.task)
            try:
                value = await try_once(function, gate)
                self._try.has_ended = True
                journal.leased.note_try(self._call.branch.path)
            except BaseException as error:
                self._try.has_ended = True
                journal.leased.note_try(self._call.branch.path)
                inner = journal.logs.pop(gate, None)
                self.has_made_calls |= inner is not None
                if inner is not None and isinstance(error, Exception):
                    await journal.end_attempt(inner, error, step_path(*self._journal_key))
                if isinstance(error, Exception) and await self._retry_after(error):
                    continue
                if inner is not None:
                    # Defer the cleanups, since a retry of the execution would still need the step's waits and
                    # children.
                    inner.is_frozen = True
                    outer.cleanups += inner.take_cleanups()
                    _close_inner_waits(self._call, self._journal_key)
                raise
            if (inner := journal.logs.pop(gate, None)) is not None:
                self.has_made_calls = inner.is_frozen = True
                for cleanup in inner.take_cleanups():
                    await cleanup()
            return value

    def describe(self) -> str:
        """Return the names of the step and of its handler, and the id of its run."""
        journal, name = self._journal, self._journal_key[0]
        own, claim = shown_parts(journal.full_names.get(name, name))[1], journal.claim
        return f"the step {own!r} of the handler {claim.execution_kind!r} of {claim.execution_id}"

    async def _try_in_span(self, function: functools.partial[Any], gate: Gate) -> Any:
        journal, (name, ordinal) = self._journal, self._journal_key
        assert journal.tracing is not None
        attributes: dict[str, str | int] = {
            "execution_id": journal.claim.execution_id,
            "step": unescape(name),
            "step_ordinal": ordinal,
            "try_index": self._try.index,
        }
        with journal.tracing.step(shown_parts(journal.full_names.get(name, name))[1], attributes):
            return await self._try_once(function, gate)

    async def _try_once(self, function: functools.partial[Any], gate: Gate) -> Any:
        """Call the function once, within the step's timeout."""
        timeout_ms, running = self._options.timeout_ms, self._journal.leased.lease.steps
        running[self._try] = self._began = time.monotonic()
        try:
            if self._options.process:
                return await call_in_process(self._runtime, self._journal_key, function, timeout_ms)
            if timeout_ms is None:
                return await self._call_function(function, gate, self._invoke)
            return await self._call_within(timeout_ms, function, gate)
        finally:
            del running[self._try]

    async def _call_within(self, timeout_ms: int, function: functools.partial[Any], gate: Gate) -> Any:
        # Run a sync function in a separate thread. Otherwise it would block, and the timeout could not fire.
        invoke = None if inspect.iscoroutinefunction(function) else run_branch_in_thread
        limit = asyncio.timeout(timeout_ms / 1_000)
        if self._journal.claim.journal_format >= FORMAT_4:
            self._try.timeout = StepTimeout(self._journal, limit, self._journal_key, self._try.index)
        try:
            async with limit:
                return await self._call_function(function, gate, invoke)
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise TimeoutError(
                f"the step took longer than its timeout of {timeout_ms / 1_000:g} s"
            ) from error
        except RuntimeError as error:
            if invoke is not None and "event loop" in str(error):
                error.add_note(
                    "A plain function with a timeout runs in a thread. Define it with `async def` to use the "
                    "event loop."
                )
            raise
        finally:
            self._try.timeout = None

    async def _call_function(self, function: Callable[[], Any], gate: Gate, invoke: Invoke | None) -> Any:
        """Call the step's function in a new branch, with its own ``Gate`` to order the calls inside the step.

        The journal names of the calls that the function makes are prefixed with the step's path.
        """
        branch = Branch(self._journal.run, step_path(*self._journal_key), self._call.task, self._call.branch)
        branch.gate, branch.is_in_step = gate, True
        branch.cancel_scopes += (self._try,)
        in_branch, in_call = active_branch.set(branch), current_call.set(None)
        if invoke is not None and self._journal.tracing is not None:
            function = self._journal.tracing.for_thread(function)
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
        if options.retries or options.timeout_ms:
            self._try.stop()
        if not options.retries:
            # Without a stored role, a start time would make the failure's entry pass for a step.
            if journal.claim.journal_format >= FORMAT_4:
                self._call.ran = self._began, time.monotonic()
            return False
        is_final = is_marked_final(error) or any(isinstance(leaf, NEVER_RETRIED) for leaf in leaves(error))
        is_last = is_final or is_out_of_budget(error) or self._failed >= options.retries
        now = await journal.now()
        requested_ms = None if is_last else hint_ms(error, now)
        wait_ms = requested_ms or 0
        if requested_ms is None and not is_last:
            # The random number only adds jitter, so it need not be cryptographically secure.
            wait_ms = retry_delay_ms(options.backoff, self._failed, random.random())  # noqa: S311
        self._failed += 1
        failed_try = FailedTry(
            step=self._journal_key[0],
            number=self._failed,
            series=self._series,
            error=summary(error),
            is_last=is_last,
            is_hinted=requested_ms is not None,
        )
        self._next_at = min(now + wait_ms, SAFE_INTEGER_MAX)
        journal_key = attachment_key(self._journal_key, Role.TRY, self._try.index)
        await journal.record_sleep(
            journal_key, Role.TRY, self._next_at, took_ms=self.took_ms, failed_try=failed_try
        )
        if self._try.names and not is_last:
            await journal.read_again()
            journal.rewind(self._try.names)
        self._try = Try(self._journal_key, self._try.index + 1)
        return not is_last


async def call_in_process(
    runtime: Runtime,
    journal_key: JournalKey,
    function: functools.partial[Any],
    timeout_ms: int | None,
    *,
    is_step: bool = True,
) -> Any:
    """Run one try of a step, or a whole handler, in the worker's process pool, and record its usage."""
    journal = runtime.journal
    in_trace = nullcontext if journal.tracing is None else journal.tracing.for_process()
    carried = runtime.submissions.carried.for_process(str(getattr(function.func, "__module__", "")))
    on_log = functools.partial(journal.leased.keep_log, branch=None, step=journal_key if is_step else None)
    pool, lease = runtime.processes(), journal.leased.lease
    answer = await pool.call(function, timeout_ms, in_trace, carried, on_log, wait=lease.pool_wait, run=lease)
    await journal.leased.report_pool_wait()
    await journal.record_sleep(
        attachment_key(journal_key, Role.PROCESS, journal.count(journal_key, Role.PROCESS)),
        Role.PROCESS,
        0,
        process=answer.usage,
    )
    if answer.error is not None:
        raise answer.error
    return answer.value


def step_on_stack(frame: FrameType | None) -> str | None:
    """Describe the innermost step that a thread's stack is running, if there is one."""
    while frame is not None:
        if frame.f_code is Tries._try_once.__code__:  # noqa: SLF001 - a class of this module
            step: Tries = frame.f_locals["self"]
            return step.describe()
        frame = frame.f_back
    return None
