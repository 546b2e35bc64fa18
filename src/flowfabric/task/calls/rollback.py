"""Executing compensations, in a rollback or after a success.

Functions cannot be stored, so the journal records only that a compensation was registered, and when. To
recover the functions, a rollback re-runs the handler. Recorded calls return their results from the journal,
the calls that have ended the last attempt fail again, and each branch blocks at its first new call. Once all
branches are blocked, the handler is cancelled and the compensations run as steps, in reverse order.
After a cancellation or an expiry, its clean-up blocks run before them; see ``calls.cleanup``.
Under changed code, a branch passes over a new note or usage report while a call is unreached that was
recorded after the entry that led to the note. If the last such call is not reached even so, nothing shows
that the run ever got past the note, and the unstored compensations found since are dropped.
A round that has not begun passes over all of them, up to its first step or wait.
Any code passes over the notes and tags between a shielded step and its registration.
A handler that has just returned needs no re-run, because it has reached all its ``on_end`` functions.

The re-run may reach a compensation that is not stored: the handler stopped between a step and its
``on_rollback``, or the code has changed. It is registered only if the re-run has also reached all stored
compensations, because it may otherwise be one of those under a new name. For the same reason, a re-run of
another version registers it only when its next new call has passed the check for skipped steps.

After a success, ``on_end`` functions neither await nor cancel the children, and ``cancel(rollback=False)``
completes the run without the remaining functions.
"""

import asyncio
import dataclasses
import functools
import inspect
import logging
import math
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, Final, cast

from msgspec.structs import asdict, replace

from flowfabric.contracts.executions import JOURNAL_MISFIT, JOURNAL_REMEDY, CompleteExecutionArgs
from flowfabric.contracts.journal import FORMAT_5, CompensationState, JournalEntry
from flowfabric.contracts.rollback import (
    ClaimCompensationArgs,
    CompensationLeft,
    FixResultArgs,
    RollbackCause,
)
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.core.projection import project
from flowfabric.core.state import PUBLIC_OF_OUTCOME
from flowfabric.handlers.failures import Ending
from flowfabric.reruns.branches import active_branch, begin_member
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.sync.threads import run_branch_in_thread
from flowfabric.reruns.variables import WithVariables
from flowfabric.task.calls.cleanup import PATIENCE_S, clean_up, is_on_its_way
from flowfabric.task.calls.registrations import CHANGED, store_registrations
from flowfabric.task.calls.steps import run_step
from flowfabric.task.journal.cleanup import RollbackCleanup
from flowfabric.task.journal.compensations import Compensation
from flowfabric.task.journal.entries import attachment_key, has_recorded_calls
from flowfabric.task.matching.earlier_attempts import attempts_that_registered
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

OpenRun = Callable[[list[JournalEntry]], AbstractAsyncContextManager[tuple["Runtime", Callable[[], Any]]]]
"""A function that prepares a further call of the handler on a journal, under the same lease."""

RETRIES: Final = 10

REPLAY_S: Final = 300.0
"""How long a rollback may re-run the handler in order to reach all registered compensations."""
GRACE_S: Final = 1.0
"""How long a rollback lets the handler's re-run continue after it has reached all compensations.

The time is limited because the handler may hang at the point where it was originally cancelled.
"""
POLL_S: Final = 0.005

MISSING_ADVICE: Final = (
    ". If the code has changed, restore it and replay the run with its journal. Otherwise undo the step by "
    "hand, and let the handler's path depend only on its input and the results of calls"
)


async def roll_back(
    runtime: Runtime, handler: Callable[[], Any], open_run: OpenRun, *, is_async: bool
) -> None:
    """Re-run a handler to collect its compensations, and execute those that have not run yet.

    Raises:
        ExceptionGroup: some compensations failed permanently or were not found. All others have run.
    """
    claim = runtime.claim
    assert claim.rollback is not None
    is_expected = claim.has_compensations or claim.lost_steps or claim.rollback.shielded_steps
    if not (is_expected or has_recorded_calls(runtime.journal.recorded.values())):
        return  # The handler works outside steps, so a re-run would repeat that work.
    ending = await _replay(runtime, functools.partial(_call, handler, in_thread=not is_async))
    await _end(runtime, ending, open_run, is_async=is_async)


async def run_on_end(
    runtime: Runtime, completion: CompleteExecutionArgs, open_run: OpenRun, *, is_async: bool
) -> None:
    """Store the result of a handler that has returned, and execute its ``on_end`` functions under its lease.

    Raises:
        ExceptionGroup: as for ``roll_back``.
    """
    journal, lease = runtime.journal, runtime.leased.lease
    journal.root.caller = runtime.run.caller = runtime.run.task  # A sync handler's thread has ended.
    journal.compensations.begin_without_rerun()
    if lease.timer is not None:
        lease.timer.cancel()  # Only the store can tell whether a time limit precedes the result.
    with engine_code():
        await journal.save(journal.root_log)
        journal.root_log.is_frozen = True
        journal.root_log.gate.close()
        if lease.claim.lock is not None:
            await runtime.state.copy_to_journal()
        rollback = await runtime.leased.execute(project(FixResultArgs, completion))
    journal.claim = lease.claim = replace(lease.claim, rollback=rollback)
    runtime.spending.exempt()
    await _end(runtime, "a result", open_run, is_async=is_async)


async def _end(runtime: Runtime, ending: str, open_run: OpenRun, *, is_async: bool) -> None:
    """Take the unreached compensations from earlier attempts, and execute all.

    A function may use the ``task`` of the run that has reached it, so that run stays open and executes it.
    """
    journal, compensations = runtime.journal, runtime.journal.compensations
    runtime.leased.lease.require_write()
    if runtime.claim.has_fixed_result:
        compensations.keep_on_end()
    owners: dict[JournalKey, Runtime] = {}
    async with AsyncExitStack() as runs:
        for attempt in attempts_that_registered(compensations.unreached, journal):
            earlier, handler = await runs.enter_async_context(open_run(attempt.entries))
            earlier.earlier_attempt, earlier.journal.fatal_errors = attempt.attempt_index, {}
            earlier.note_reading(of_run=True, of_lease=True)  # It may skip other attempts' calls.
            await _replay(earlier, functools.partial(_call, handler, in_thread=not is_async))
            earlier.matcher.require_compensations(())
            earlier.journal.recorded.update(journal.recorded)  # for the compensations' own progress
            adopted = compensations.adopt(earlier.journal.compensations, attempt.compensations)
            owners |= dict.fromkeys(adopted, earlier)
            active_branch.set(runtime.root)
        await _run_compensations(runtime, ending, owners, is_async=is_async)


async def _run_compensations(
    runtime: Runtime, ending: str, owners: dict[JournalKey, Runtime], *, is_async: bool
) -> None:
    """Execute the compensations that were reached. ``ending`` describes how the handler has ended."""
    journal, claim = runtime.journal, runtime.claim
    compensations = journal.compensations
    assert claim.rollback is not None
    runtime.leased.lease.require_write()
    state: Any = PUBLIC_OF_OUTCOME[claim.rollback.outcome].value
    runtime.ending = Ending(
        state=state, restarts=claim.rollback.restarts, **asdict(claim.rollback_cause or RollbackCause())
    )
    unreached = sorted(compensations.unreached | compensations.inherited)
    missing = [key for key in unreached if _undo_key(runtime, key) not in journal.recorded]
    runtime.matcher.require_compensations(unreached if compensations.unstored else missing)
    if compensations.unstored and not unreached:
        await store_registrations(runtime, journal.root_log)
    if journal.shielded is not None and not claim.has_fixed_result:
        journal.shielded.end_run(stopped_at=math.inf)
        await journal.shielded.save()
        journal.shielded.warn()
    signals = {
        one.signal_id for entry in journal.recorded.values() if not entry.timed_out for one in entry.signals
    }
    for owner in {runtime, *owners.values()}:
        assert owner.journal.compensations.undoing is not None
        owner.ending = runtime.ending
        owner.root.cancel_scopes += (owner.journal.compensations.undoing,)
    failed = list(compensations.cleanup_failures)
    for journal_key, compensation in sorted(compensations.found.items(), key=lambda item: -item[1].number):
        name = compensation.name
        if journal_key in compensations.inherited or await _is_left_to_others(runtime, journal_key):
            continue
        undo_key = _undo_key(runtime, journal_key)
        is_doubtful = journal_key in compensations.doubtful and undo_key not in journal.recorded
        if is_doubtful and (refusal := _refusal_in_doubt(runtime, name)) is not None:
            failed.append((name, refusal))
            continue
        owner = owners.get(journal_key, runtime)
        active_branch.set(owner.root)
        try:
            await run_compensation(
                owner,
                undo_key,
                compensation,
                is_async=is_async,
                compensation=CompensationState.DONE,
                doubtful_compensation=compensations.doubtful.get(journal_key, "")
                if claim.journal_format >= FORMAT_5
                else "",
                is_repeatable=journal_key in compensations.opening and journal_key in compensations.on_end,
                received_signals=len(signals),
            )
        except Exception as error:  # noqa: BLE001 - the other compensations must still run
            failed.append((name, error))
    failed += await _errors_of_missing(runtime, missing, ending)
    if unreached:
        doubt = (
            f"it is not run, because it may be the stored compensation {unreached[0][0]!r} under a new name"
        )
        failed += [(new.name, LookupError(doubt)) for new in compensations.unstored.values()]
    if failed:
        names = ", ".join(repr(name) for name, _ in failed)
        subject = "on_end" if claim.has_fixed_result else "the rollback"
        raise ExceptionGroup(f"{subject} could not run {names}", [error for _, error in failed])


async def run_compensation(
    runtime: Runtime, undo_key: JournalKey, one: Compensation, /, *, is_async: bool, **fields: Any
) -> None:
    """Run a compensation as a step, with the context variables of its registration; see ``run_step``."""
    options = one.options if one.options.states_retries else dataclasses.replace(one.options, retries=RETRIES)
    invoke = None if is_async else run_branch_in_thread
    step = run_step(
        runtime,
        undo_key,
        cast("functools.partial[Any]", one.call),
        options,
        invoke=invoke,
        role=Role.UNDO,
        **fields,
    )
    await WithVariables(step, one.variables)


def _undo_key(runtime: Runtime, journal_key: JournalKey) -> JournalKey:
    """Return the key of the step in which a compensation runs at this end."""
    assert runtime.claim.rollback is not None
    return attachment_key(journal_key, Role.UNDO, runtime.claim.rollback.earlier_ends)


def _refusal_in_doubt(runtime: Runtime, name: str) -> Exception | None:
    """Return a strict run's error for a compensation that follows a cut task group, or else log a warning."""
    journal, rollback = runtime.journal, runtime.claim.rollback
    if rollback is None or rollback.is_trusted:
        return None
    problem = f"the compensation {name!r} follows a task group that was cut short, and may undo too much"
    remedy = "Register each compensation in the task of its step"
    if journal.is_strict:
        remedy += ". If this one is right, replay the run with trust_journal, and otherwise undo by hand"
        return LookupError(Rule.CLEANUP.cited(problem, remedy))
    warn(
        log,
        Code.COMPENSATION_IN_DOUBT,
        f"{runtime.execution_id}: {problem}. It runs anyway",
        Rule.CLEANUP.advice(remedy),
    )
    return None


async def _errors_of_missing(
    runtime: Runtime, missing: list[JournalKey], ending: str
) -> list[tuple[str, Exception]]:
    """Return the name and an error for each compensation that the re-run has not registered as it was."""
    compensations = runtime.journal.compensations
    failed: list[tuple[str, Exception]] = []
    for journal_key in missing:
        if journal_key not in compensations.inherited:
            reason = (
                "the handler did not register this compensation again when it was re-run "
                f"for the rollback; the re-run ended with {ending}"
            )
            advice = MISSING_ADVICE if journal_key == missing[0] else ""
            failed.append((journal_key[0], LookupError(reason + advice)))
        elif not await _is_left_to_others(runtime, journal_key):
            cause = CHANGED if journal_key in compensations.found else "is no longer reached"
            failed.append((journal_key[0], LookupError(f"{JOURNAL_MISFIT}: it {cause}. {JOURNAL_REMEDY}")))
    return failed


async def _is_left_to_others(runtime: Runtime, journal_key: JournalKey) -> bool:
    """Return whether another execution is responsible for running a compensation.

    A forked execution and its original share the compensations that were registered before the fork.
    """
    if runtime.claim.rollback is None or not runtime.claim.rollback.is_shared:
        return False
    claiming = ClaimCompensationArgs(**runtime.journal.work, name=journal_key[0], ordinal=journal_key[1])
    return isinstance(await runtime.leased.execute(claiming), CompensationLeft)


async def _replay(runtime: Runtime, handler: Callable[[], Any]) -> str:
    """Re-run the handler to the end of its journal and cancel it.

    Return a description of how the handler ended, for use in error messages.
    """
    journal, gate = runtime.journal, runtime.journal.root_log.gate
    compensations = journal.compensations
    replay = compensations.replay
    assert replay is not None
    ending = "no answer"
    raised: BaseException | None = None

    async def run_handler() -> None:
        nonlocal ending, raised
        try:
            await handler()
            ending = "a result"
        except BaseException as error:  # noqa: BLE001 - the handler's outcome does not affect the rollback
            ending, raised = summary(error), error

    is_same_code = functools.cache(runtime.has_recorded_with_this_code)
    has_returned = runtime.claim.has_fixed_result and runtime.earlier_attempt is None
    journal.repeats_failures, gate.timers.fires_timeouts = not has_returned, False
    compensations.pass_added = lambda: not is_same_code() and _pass_added_calls(runtime, must_return=False)
    if runtime.claim.runs_cleanup and runtime.earlier_attempt is None:
        journal.cleanup = RollbackCleanup(compensations, runtime.run)
    running = begin_member(journal.root, replay, "", run_handler(), is_concurrent=False)
    with engine_code():
        try:
            await _until_journal_ends(runtime, running, is_same_code, has_returned=has_returned)
            if journal.cleanup is not None:
                await clean_up(runtime, running, raised)
        finally:
            compensations.pass_added = None
            gate.close()
            replay.stop()
        until = time.monotonic() + GRACE_S
        while await _is_at_work(runtime, at_locks=False) and time.monotonic() < until:
            pass
    journal.repeats_failures = False
    if compensations.passing_to and runtime.matcher.last_unreached(compensations.passing_to):
        compensations.unstored = compensations.unstored_before_passing
    return ending


async def _until_journal_ends(
    runtime: Runtime, running: asyncio.Task[None], is_same_code: Callable[[], bool], *, has_returned: bool
) -> None:
    """Wait until the re-run in a task has reached all that the rollback needs, or gets no further."""
    journal, gate = runtime.journal, runtime.journal.root_log.gate
    compensations = journal.compensations
    until, patient_until, returned = time.monotonic() + REPLAY_S, 0.0, -1
    while time.monotonic() < until:
        # A function may use variables that the handler has set just before it returned.
        is_opening = not (compensations.registered or compensations.is_past_opening)
        has_all = running.done() if has_returned or is_opening else not compensations.has_unreached
        if journal.cleanup is not None:
            if returned != journal.root_log.returned:
                returned, patient_until = journal.root_log.returned, time.monotonic() + PATIENCE_S
            if time.monotonic() < patient_until and is_on_its_way(runtime, running):
                has_all, until = False, max(until, patient_until)
        goes_on = await _is_at_work(runtime, at_locks=not has_all)
        if compensations.passable and not is_same_code():
            goes_on |= await _is_at_work(runtime, at_locks=False) or _pass_added_calls(
                runtime, must_return=(has_returned or is_opening) and not running.done()
            )
        if not goes_on:
            break
        if has_all and not gate.is_busy:
            until = min(until, time.monotonic() + GRACE_S)


def _pass_added_calls(runtime: Runtime, *, must_return: bool) -> bool:
    """Wake the branches whose new call precedes recorded ones, and return whether there were any.

    The branches that contain an unreached call go first, because any other new call may be the place where
    the run was stopped.
    """
    compensations = runtime.journal.compensations
    passable, matcher = compensations.passable, runtime.matcher
    earlier = {call: path for call, (path, position) in passable.items() if matcher.last_unreached(position)}
    added = (
        [call for call, path in earlier.items() if matcher.lacks_last_call(path, with_nested=False)]
        or [call for call, (path, _) in passable.items() if matcher.lacks_last_call(path, with_nested=True)]
        or list(earlier)
    )
    if added and compensations.passing_to is None:
        compensations.passing_to = matcher.last_unreached(None)
        compensations.unstored_before_passing = dict(compensations.unstored)
    if not added and must_return:
        added = list(passable)
    for blocked in added:
        del passable[blocked]
        blocked.wake()
    return bool(added)


async def _is_at_work(runtime: Runtime, *, at_locks: bool) -> bool:
    """Return whether any part of the handler is still busy while a rollback is re-running it.

    If so, sleep briefly before returning.
    """
    await runtime.run.settle()
    is_busy = any(gate.is_busy for gate in runtime.journal.logs) or runtime.run.has_busy_branches(
        at_locks=at_locks
    )
    if is_busy:
        await asyncio.sleep(POLL_S)
    return is_busy


async def _call(function: Callable[[], Any], *, in_thread: bool) -> None:
    value = await run_branch_in_thread(function) if in_thread else function()
    if inspect.isawaitable(value):
        await value
