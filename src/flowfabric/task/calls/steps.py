"""The life cycle of a step: look it up in the journal, run it, and record and deliver its result."""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final

from flowfabric.codec import require_result_type
from flowfabric.contracts.check import check
from flowfabric.contracts.journal import (
    RecordStepArgs,
)
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions
lazy from flowfabric.reruns.interrupts import LeaseLostInterrupt
lazy from flowfabric.reruns.sync.threads import run_branch_in_thread, uninterrupted
lazy from flowfabric.task.calls.changed_arguments import captured_digest, note_change, repeat_change
lazy from flowfabric.task.calls.step_warnings import warn_of_late_success, warn_of_lost_type
lazy from flowfabric.task.calls.stopped_steps import as_cleanup
lazy from flowfabric.task.calls.tries import Invoke, Tries, close_inner_waits
lazy from flowfabric.task.calls.waiting_steps import begin_in_rollback
lazy from flowfabric.task.journal.journal import JournalCall, waits_label
lazy from flowfabric.task.journal.step_values import return_type
lazy from flowfabric.task.leases.lease import Phase
lazy from flowfabric.task.matching.fingerprints import fingerprinted_values, is_mutable, step_digest
lazy from flowfabric.task.runtime import Runtime
lazy from flowfabric.task.step_definitions import bind, definition_of, unwrapped

_SCALARS: Final = frozenset({type(None), bool, int, str, bytes})


class _Absent:
    def __repr__(self) -> str:
        return "ABSENT"


ABSENT: Final = _Absent()
"""The second argument of ``task.step`` in a call that has only a function."""


def named_call(
    first: Any, second: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[str, functools.partial[Any]]:
    """Return the name and the call for the arguments of ``task.step``, whose first may be the function.

    Raises:
        TypeError: that function has no name, or the function has been called instead of passed.
    """
    if not callable(first):
        if callable(second):
            return first, bind(second, *args, **kwargs)
        if second is not ABSENT:
            raise _no_function("step", first, second)
        raise _no_function("step", first) if isinstance(first, str) else _no_function("step", "name", first)
    call = bind(first, *(args if second is ABSENT else (second, *args)), **kwargs)
    named, *_ = unwrapped(call)
    if (definition := definition_of(getattr(named, "__func__", named))) is not None:
        return definition.name, call
    name = getattr(named, "__name__", None)
    if not isinstance(name, str) or name.startswith("<"):
        raise TypeError('This function has no name, so give its step one: task.step("name", function, ...).')
    return name, call


def call_of(
    method: str, name: Any, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> functools.partial[Any]:
    """Return the call that ``task.on_rollback`` or ``task.on_end`` is asked to make.

    Raises:
        TypeError: the name is missing, or the function has been called instead of passed.
    """
    if callable(function) and not callable(name):
        return bind(function, *args, **kwargs)
    if callable(name):
        own = getattr(name, "__name__", "function")
        raise TypeError(
            f'task.{method} takes a name before the function: task.{method}("{own}", {own}, ...).'
        )
    raise _no_function(method, name, function)


def _no_function(method: str, name: Any, function: Any = None) -> TypeError:
    if inspect.iscoroutine(function):
        function.close()  # or Python would also warn that it was never awaited
    return TypeError(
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
    register: Callable[[JournalCall, JournalKey, Any], Awaitable[None]] | None = None,
    **fields: Any,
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
        register: the function that registers the step's ``undo`` with its result. If the handler cancels
            such a step, the current try is still finished, recorded and registered.
        fields: further fields of ``RecordStepArgs``.
    """
    journal, is_compensation = runtime.journal, role is Role.UNDO
    invoke = run_branch_in_thread if invoke is None and options.in_thread else invoke
    returns = Any if is_compensation else return_type(function)
    values = fingerprinted_values(function, runtime.outside_ids)
    fingerprint = step_digest(journal_key[0], values)

    # Leaving this block waits for the step's place in the event order, and then delivers the result or
    # exception to the handler. If `call` was passed in, `as call` rebinds it to the same object.
    async with call or journal.call(journal_key) as call:  # noqa: PLR1704
        call.is_step = role is Role.STEP
        if options.shield and not is_compensation:
            call.shield(has_undo=register is not None)

        # Look up
        entry = journal.find(journal_key, role)
        basis = 0 if may_vary or role is not Role.STEP else runtime.basis_in(call.branch)
        runtime.matcher.compare(journal_key, entry, fingerprint, values, step_digest, basis=basis)
        if entry is not None:
            call.ended_at(entry.recorded_at, is_wait=False)
            if entry.changed_arguments:
                repeat_change(runtime, call, entry, function, returns)
            if register is not None:
                await register(call, journal_key, journal.value_of(entry, returns))
            return journal.value_of(entry, returns)
        require_recordable(runtime, journal_key, returns)
        call.arguments, call.function = call.arguments or function, function
        call.on_cancel = functools.partial(close_inner_waits, call, journal_key)
        await call.raise_stored_failure(function.func)

        # Run
        if (journal.leased.lease.stop_reason or journal.leased.lease.pending_stop) and (
            cleanup := await as_cleanup(runtime, call, journal_key, options, invoke, is_plain=not fields)
        ):
            return await cleanup(function)
        await (
            runtime.begin()
            if journal.cleanup is None
            else begin_in_rollback(runtime, call, journal_key, function, options=options, invoke=invoke)
        )
        runtime.matcher.before_running(journal_key, fingerprint)
        await journal.leased.confirm()
        tries = Tries(runtime, call, journal_key, options, invoke)
        has_closure = function.func is asyncio.to_thread or getattr(function.func, "__closure__", None)
        captured = has_closure and role is Role.STEP and captured_digest(runtime, function)
        value = await tries.until_success(function)

        # Record. An async function that returns although it was cancelled may have cut its work short.
        is_mutated = is_mutable(function, values) and fingerprint != step_digest(
            journal_key[0], fingerprinted_values(function, runtime.outside_ids)
        )
        if role is Role.STEP and (
            is_mutated or (captured and captured != captured_digest(runtime, function))
        ):
            fields["changed_arguments"] = note_change(runtime, call, function, value)
        try:
            recording = journal.record_result(
                journal_key,
                role,
                None if is_compensation else value,
                returns,
                is_finished_work=invoke is not None or tries.has_outlasted or not call.is_cancel_requested,
                took_ms=tries.took_ms if is_compensation or role is Role.STEP else None,
                # A re-run skips the function, and may see other values of the arguments that it has changed.
                fingerprint=0 if is_mutated else fingerprint,
                basis=0 if is_mutated else fingerprint and basis,
                is_optional=call.is_optional,
                given_up=(waits_label(journal_key),) if tries.has_made_calls else (),
                **fields,
            )
            entry = await (recording if register is None else uninterrupted(recording))
        except LeaseLostInterrupt:
            if journal.leased.lease.has_run_ended and role is Role.STEP and runtime.next_round is None:
                warn_of_late_success(tries.describe())
            raise
        if register is not None:
            await register(call, journal_key, journal.value_of(entry, returns))
        call.precedes_registration = options.shield and not is_compensation
        if journal.leased.lease.phase is Phase.HANDING_OVER or journal.leased.lease.pending_stop:
            _admit_registration(runtime, call)
        if returns is Any and role is Role.STEP and type(value) not in _SCALARS:
            decoded = journal.value_of(entry, returns)
            warn_of_lost_type(journal.shown(journal_key), function.func, value, decoded)
            return decoded
        del value  # It may be large, and the caller gets a decoded copy.
        return journal.value_of(entry, returns)


def _admit_registration(runtime: Runtime, call: JournalCall) -> None:
    """Let a handler that is about to be stopped register the compensation of the step just recorded."""
    lease = runtime.leased.lease
    if lease.phase is Phase.HANDING_OVER:
        runtime.journal.compensations.after_finished_step.add(call.branch.path)
    elif lease.pending_stop is not None and call.is_step and not call.branch.is_in_step:
        lease.pending_stop.note_recorded_step()
        if not call.shielded_at:
            call.shield(has_undo=False)  # The notes before the registration pass as after a shielded step.
        call.precedes_registration = True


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
