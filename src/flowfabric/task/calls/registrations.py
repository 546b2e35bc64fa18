"""Registering compensations with ``on_rollback``, ``on_end`` and ``undo=``; ``rollback`` executes them.

A re-run takes a compensation's arguments from the present input. So each registration stores their digest,
and after a correction the handler is held back unless it registers the earlier compensations unchanged.
A rollback runs the unchanged ones, and fails for the others.
One that the earlier input has not registered has no digest to compare, so it can only be warned of.
"""

import asyncio
import functools
import logging
from typing import Any, Final, cast

from flowfabric.contracts.executions import JOURNAL_MISFIT, JOURNAL_REMEDY
from flowfabric.contracts.ids import plain_text
from flowfabric.contracts.journal import FORMAT_5, CompensationState, JournalEntry
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.reruns.branches import is_inside_step, recording
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.sync.threads import uninterrupted
from flowfabric.reruns.variables import application_variables
from flowfabric.task.calls.steps import require_recordable
from flowfabric.task.journal.compensations import Compensation
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.leases.lease import Phase
from flowfabric.task.matching.bound_values import bound_digest
from flowfabric.task.matching.fingerprints import fingerprint_of_step
from flowfabric.task.matching.format_4.bound_values import format_4_digest
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import DeclaredCall, declared_call
from flowfabric.util import arguments
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

CHANGED: Final = "would get other arguments than the step that it undoes ran with"


async def on_rollback(
    runtime: Runtime,
    name: str,
    call: functools.partial[Any],
    options: StepOptions,
    *,
    is_on_end: bool = False,
) -> None:
    """Implement ``on_rollback`` and ``on_end``. A branch that is being stopped may still call them."""
    method = "on_end" if is_on_end else "on_rollback"
    if is_inside_step():
        raise arguments.refusal(
            "name", name, f"{method} outside of steps: a recorded step does not run again"
        )
    if (declared := declared_call(call, options)) is not None:
        call, options = declared.call, declared.options
    journal = runtime.journal
    compensations = journal.compensations
    journal_key = journal.next_key(f"{method} {name}", fingerprint=fingerprint_of_step, arguments=call)
    compensations.opening.update(() if compensations.is_past_opening else [journal_key])
    new = _compensation(runtime, journal_key, name, call, options)
    async with journal.addable(journal_key, is_report=True) as journal_call:
        branch = journal_call.branch
        if compensations.cut_groups is not None and compensations.cut_groups.precede(branch):
            compensations.doubtful[journal_key] = plain_text(name)
        if (entry := await _find(runtime, journal_key, new)) is not None:
            journal_call.ended_at(entry.recorded_at, is_wait=False)
            return
        if compensations.replay is not None and compensations.replay.is_stopped:
            raise asyncio.CancelledError
        require_recordable(runtime, journal_key, int)
        follows_step = branch.path in compensations.after_finished_step
        runtime.leased.lease.require_write(
            is_finished_work=follows_step and not journal_call.task.cancelling()
        )
        compensations.on_end.update([journal_key] if is_on_end else ())
        previous = compensations.last_calls.get(branch.path)
        is_stored = await _add(runtime, journal_key, new, journal_call.log, previous)
        if is_stored and journal_call.is_cancel_requested:
            raise asyncio.CancelledError


async def register_undo(
    runtime: Runtime, call: JournalCall, journal_key: JournalKey, step_key: JournalKey, undo: DeclaredCall
) -> None:
    """Register the ``undo`` of a recorded step as part of a running call, without an event of its own."""
    new = _compensation(runtime, journal_key, undo.name, undo.call, undo.options)
    if await _find(runtime, journal_key, new) is None:
        runtime.leased.lease.require_write(is_finished_work=True)
        await _add(runtime, journal_key, new, call.log, step_key)


def _compensation(
    runtime: Runtime, journal_key: JournalKey, name: str, call: functools.partial[Any], options: StepOptions
) -> Compensation:
    """Return a compensation without a number. It has a digest if that will be stored or compared."""
    journal = runtime.journal
    is_digested = journal_key not in journal.recorded or journal_key in journal.compensations.inherited
    digest = bound_digest(call, runtime.sources) if is_digested else b""
    return Compensation(name, 0, options, call, application_variables(), digest)


async def _find(runtime: Runtime, journal_key: JournalKey, new: Compensation) -> JournalEntry | None:
    """Return an earlier run's entry for a registration, if there is one, and note that it is reached."""
    journal, compensations = runtime.journal, runtime.journal.compensations
    if (entry := journal.get(journal_key, Role.COMPENSATION)) is None:
        return None
    if journal_key in compensations.inherited:
        if await _is_unchanged(
            runtime, entry.fingerprint, new.digest, cast("functools.partial[Any]", new.call)
        ):
            compensations.inherited.remove(journal_key)
        elif compensations.replay is None:
            runtime.leased.hold_back(
                f"{JOURNAL_MISFIT}: the compensation {new.name!r} {CHANGED}. {JOURNAL_REMEDY}"
            )
    compensations.found[journal_key] = new._replace(number=journal.value_of(entry, int))
    return entry


async def _add(
    runtime: Runtime,
    journal_key: JournalKey,
    new: Compensation,
    gate_log: GateLog | None,
    previous: JournalKey | None,
) -> bool:
    """Add a registration that follows the call ``previous``, and return whether it was stored at once."""
    journal, compensations = runtime.journal, runtime.journal.compensations
    if previous is not None and previous in compensations.inherited_work:
        warn(
            log,
            Code.COMPENSATION_UNCHECKED,
            f"{runtime.execution_id}: the compensation {new.name!r} is first registered with a corrected "
            f"input, but {journal.shown(previous)} before it ran with an earlier input",
            "If it undoes that call and the correction has changed its arguments, cancel the run with "
            "rollback=False, and settle the call by hand",
            place=f"{journal_key}/{runtime.claim.input_revision}",
        )
    compensations.unstored[journal_key] = new
    if compensations.replay is not None:
        return False
    register = functools.partial(store_registrations, runtime, gate_log)
    if journal.is_other_version and not compensations.is_caught_up and compensations.has_unreached:
        compensations.before_new_call = register
        return False
    await register()
    return True


async def _is_unchanged(runtime: Runtime, recorded: int, digest: bytes, call: functools.partial[Any]) -> bool:
    """Return whether a compensation has the values with which it was registered."""
    if recorded == await _fingerprint(runtime, digest):
        return True
    may_be_older = runtime.claim.journal_format < FORMAT_5
    return may_be_older and recorded == await _fingerprint(runtime, format_4_digest(call, runtime.sources))


async def _fingerprint(runtime: Runtime, digest: bytes) -> int:
    """Return the number to store for a compensation's digest. It is keyed if the app's codecs hide values."""
    if runtime.leased.hides_values:
        digest = await runtime.leased.keyed_digest(digest)
    return int.from_bytes(digest[:6])


async def store_registrations(runtime: Runtime, gate_log: GateLog | None) -> None:
    """Store the compensations that no run has registered, after the events that have led to them."""
    journal, compensations = runtime.journal, runtime.journal.compensations
    unstored, compensations.unstored, compensations.before_new_call = compensations.unstored, {}, None

    async def store() -> None:
        # During a hand-over, the events include its own cancellations, which a re-run must not repeat.
        if runtime.leased.lease.phase is not Phase.HANDING_OVER:
            await journal.save(gate_log)
        if runtime.claim.lock is not None:
            await runtime.state.copy_to_journal()
        for journal_key, new in unstored.items():
            compensations.registered.add(journal_key)
            number = compensations.count = compensations.count + 1
            await journal.record_value(
                journal_key,
                Role.COMPENSATION,
                number,
                int,
                compensation=CompensationState.REGISTERED,
                fingerprint=await _fingerprint(runtime, new.digest),
                is_on_end=journal_key in compensations.on_end,
                is_finished_work=True,
            )
            compensations.found[journal_key] = new._replace(number=number)

    runtime.leased.lease.has_compensations = True
    with recording(), engine_code():
        await uninterrupted(store())
