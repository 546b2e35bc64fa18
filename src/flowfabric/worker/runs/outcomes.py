"""The outcomes of a handler run, and their reports to the store.

A run has exactly one outcome. The state of its lease takes precedence over the handler's result or exception.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    DelayExecutionArgs,
    ExecutionAlreadyTerminal,
    ExecutionCompleted,
    ExpireExecutionArgs,
    ExpireReason,
    FailExecutionArgs,
    HoldBackExecutionArgs,
    TerminalFailed,
)
from flowfabric.contracts.journal import FailedStep
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.contracts.rollback import BeginRollbackArgs
from flowfabric.contracts.steps import RUNNING_STEPS_MAX
from flowfabric.core.policies import retry_delay_ms
from flowfabric.handlers import Handler
from flowfabric.handlers.error_conditions import is_listed
from flowfabric.handlers.exceptions import logged_traceback
from flowfabric.reruns.interrupts import HeldBackInterrupt, Interrupt
from flowfabric.task.calls.backoff import hint_ms, timed_retry, wait_ms_of
from flowfabric.task.journal.failures import Failure, is_out_of_budget
from flowfabric.task.leases.engine import LEASE_LOST, LeasedEngine
from flowfabric.task.leases.lease import LEASE_HOLDER, Lease, Phase, Stop
from flowfabric.task.leases.writes import WriteCount
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.runs.failures import (
    category_of,
    describe,
    held_back_reason,
    printable,
    traceback_of,
    warn_of_swallowed_interrupt,
)

REPEAT_DELAYS_S: Final = (0.05, 0.2, 1.0, 5.0)
log = logging.getLogger("flowfabric.worker")


class Failed(NamedTuple):
    """The handler has raised an exception, in the named step if ``step`` is not empty."""

    error: BaseException
    category: str
    step: str
    failure: Failure | None = None
    is_given_up: bool = False


class HeldBack(NamedTuple):
    """The execution waits for other code. ``has_begun`` is False if no handler has ever been called."""

    reason: str
    has_begun: bool = True
    if_waived: str = ""


class HandedOver(NamedTuple):
    """Any worker may continue the same attempt, from the store's time ``until`` on."""

    until: int = 0


class Expired(NamedTuple):
    """The attempt's timeout or the execution's deadline has stopped the handler."""

    reason: ExpireReason


class Released(NamedTuple):
    """The execution is suspended, or is no longer this worker's. At most a late release is left to report."""


Outcome: TypeAlias = CompleteExecutionArgs | Failed | HeldBack | HandedOver | Expired | Released
"""How a run has ended. The outcome of a handler that has returned is the command that stores its result."""


def outcome_of(
    lease: Lease,
    ending: CompleteExecutionArgs | BaseException,
    handler: Handler[..., Any] | None = None,
    *,
    origin: tuple[str, Failure | None] = ("", None),
    has_begun: bool = True,
) -> Outcome:
    """Return the outcome of a run that has ended in the current asyncio task.

    Args:
        lease: the run's latest lease.
        ending: the handler's result or exception.
        handler: the handler, if the run has got as far as calling it.
        origin: the name and the failure of the step that has raised the exception.
        has_begun: see ``HeldBack``.

    Raises:
        CancelledError: code other than the worker has cancelled the task. A ``CancelledError`` that the
            handler raises itself, for example from a cancelled task of its own, is an ordinary failure.
    """
    if lease.pending_stop is not None:
        lease.note_stop(lease.pending_reason)
    if type(ending) is CompleteExecutionArgs and lease.phase is Phase.FINISHING and not lease.stop_reason:
        return ending
    error = ending if isinstance(ending, BaseException) else None
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        if task is not None and task.cancelling() > lease.cancellations:
            raise error
    if lease.phase is Phase.HELD_BACK and not lease.is_refused:
        return HeldBack(lease.hold_back_reason, has_begun, lease.if_waived)
    if not lease.is_open:
        warn_of_swallowed_interrupt(lease.claim, error)
        return Released()
    if lease.is_refused:
        return Released()
    if error is not None and (reason := held_back_reason(error)) is not None:
        return HeldBack(reason, has_begun)
    if lease.stop_reason not in (None, Stop.HAND_OVER):
        return Expired(ExpireReason(lease.stop_reason))
    if not isinstance(ending, BaseException):
        return ending
    if lease.stop_reason is Stop.HAND_OVER:
        return HandedOver()
    is_given_up = handler is not None and is_listed(ending, handler.give_up_on)
    return Failed(ending, category_of(ending, lease.claim.policy, handler), *origin, is_given_up)


async def report(leased: LeasedEngine, outcome: Outcome, release: str) -> None:
    """Send an outcome to the store until it is accepted or the lease is lost, and log the result.

    If the store keeps failing on this outcome alone, the execution is held back instead.
    """
    lease = leased.lease
    if isinstance(outcome, Released) and lease.release is None:
        return
    execution_id = lease.claim.execution_id
    try:
        try:
            if isinstance(outcome, Released):
                assert lease.release is not None
                await lease.release.finish()
                return
            if lease.threads and lease.claim.lock:
                lease.is_outlived = True
                await leased.report(lease.stop_report(has_stopped=False))
            command = (
                outcome
                if isinstance(outcome, CompleteExecutionArgs)
                else await _command(leased, outcome, release)
            )
            result = await leased.report(command)
            if lease.stop_reason is Stop.ATTEMPT_TIMEOUT and lease.watches_timeout:
                result = await _repeat_timeout(leased, command, result)
        except HeldBackInterrupt as refused:
            outcome = HeldBack(refused.reason)
            result = await leased.report(await _command(leased, outcome, release))
    except LEASE_LOST as error:
        lease.refuse_command(error)
        if "has_lost_writes" not in error.details:
            log.warning("the outcome of %s came too late to be stored: %s", execution_id, error)
    except Exception, HeldBackInterrupt:
        log.exception("the outcome of %s could not be recorded, so the handler will run again", execution_id)
    else:
        if type(result) is ExecutionCompleted and result.unread_signals:
            unread = ", ".join(result.unread_signals)
            warn(
                log,
                Code.SIGNALS_UNREAD,
                f"{execution_id} has completed without reading the signals that it accepted: {unread}",
                "If they matter, send them to another run",
            )
        elif type(outcome) is Failed:
            _log_failure(lease, outcome, is_final=isinstance(result, TerminalFailed))


def _log_failure(lease: Lease, failed: Failed, *, is_final: bool) -> None:
    claim = lease.claim
    if logged_traceback(failed.error) is not None:
        return
    if not is_final:
        log.info("%s has failed and will be retried", claim.execution_id, exc_info=failed.error)
        return
    log.error("%s has failed and will not be retried", claim.execution_id, exc_info=failed.error)
    if lease.left_steps is not None and not lease.has_registered:  # Otherwise the rollback warns.
        lease.left_steps.warn()


async def _repeat_timeout(leased: LeasedEngine, command: Command[Any], result: Any) -> Any:
    """Repeat a timeout that is not due yet by the engine's estimate of the store's clock.

    If the store's own timer waits for the worker, the attempt would otherwise end like that of a dead worker.
    """
    for delay_s in REPEAT_DELAYS_S:
        if not isinstance(result, ExecutionAlreadyTerminal):
            break
        try:
            await leased.report(leased.lease.renewal())
        except LEASE_LOST:
            break  # The store has ended the attempt.
        await asyncio.sleep(delay_s)
        result = await leased.report(command)
    return result


async def hand_back(leased: LeasedEngine, release: str) -> None:
    """Release a lease under which the store has lost writes, so that the attempt is re-run at once."""
    lease = leased.lease
    log.warning(
        "the store has lost writes of %s, probably in a failover, so it is re-run from its stored journal",
        lease.claim.execution_id,
    )
    lease.writes = WriteCount()  # The release relies on none of them.
    await report(leased, HandedOver(), release)


async def _command(
    leased: LeasedEngine, outcome: Failed | HeldBack | HandedOver | Expired, release: str
) -> Command[Any]:
    """Build the command that reports an outcome other than a result."""
    claim = leased.lease.claim
    fields: dict[str, Any] = {
        "execution_id": claim.execution_id,
        "fence": claim.fence,
        "attempt_index": claim.attempt_index,
    }
    match outcome:
        case Expired(reason):
            return ExpireExecutionArgs(execution_id=claim.execution_id, expire_reason=reason)
        case HandedOver(until):
            expects = leased.lease.has_cleanup_calls or None
            return DelayExecutionArgs(
                **fields, delay_until=until, source=LEASE_HOLDER, expects_cleanup=expects
            )
        case HeldBack(text, has_begun, if_waived):
            log.warning("%s is held back and will be tried again later: %s", claim.execution_id, text)
            return HoldBackExecutionArgs(
                **fields,
                reason=printable(text),
                release=release,
                has_begun=has_begun,
                if_waived=printable(if_waived),
                expects_cleanup=leased.lease.has_cleanup_calls,
            )
    retry_after_ms = None
    # The report itself will meet the same error, and handle it.
    with suppress(Interrupt, errors.FlowFabricError):
        retry_after_ms = await _requested_delay_ms(leased, outcome.error)
    failure, failed_step = outcome.failure, None
    if failure is not None and failure.ran is not None and failure.recorded_at is None:
        name, ordinal = failure.journal_key
        failed_step = FailedStep(name=name, ordinal=ordinal, **failure.timing())
    return FailExecutionArgs(
        **fields,
        failure_reason=describe(outcome.error),
        failure_category=outcome.category,
        is_final=outcome.is_given_up or is_out_of_budget(outcome.error),
        failure_step=outcome.step,
        failed_step=failed_step,
        failure_traceback=traceback_of(outcome.error),
        retry_after_ms=retry_after_ms,
        source=LEASE_HOLDER,
    )


async def _requested_delay_ms(leased: LeasedEngine, error: BaseException) -> int | None:
    """Return the delay that an error requests for the next attempt, or None to leave it to the backoff.

    A ``Retry-After`` header only lengthens the backoff, which may be meant to outlast a step's quick retries.
    """
    if retry := timed_retry(error):
        return wait_ms_of(retry, (await leased.report(ServerTimeArgs())).now_ms)
    claim = leased.lease.claim
    policy = None if claim.policy is None else claim.policy.retry_policy
    if policy is None or hint_ms(error, 0) is None:
        return None
    requested_ms = hint_ms(error, (await leased.report(ServerTimeArgs())).now_ms) or 0
    return requested_ms if requested_ms > retry_delay_ms(policy.backoff, claim.retry_count, 0.0) else None


async def report_stop(leased: LeasedEngine, outcome: Outcome) -> None:
    """Tell the store which steps a stop has interrupted, and let a pending rollback begin.

    Errors are ignored: either no rollback is pending, or it starts when the lease expires.
    """
    lease, commands = leased.lease, list[Command[Any]]()
    if names := [name for name, _ in lease.interrupted][:RUNNING_STEPS_MAX]:
        stopped = lease.stop_report(has_stopped=not lease.threads)
        commands.append(replace(stopped, interrupted_steps=tuple(names)))
    may_be_ending = lease.has_run_ended or lease.stop_reason is not Stop.HAND_OVER
    if lease.has_compensations or (lease.is_awaited and may_be_ending):
        _warn_of_late_stop(lease)
        has_unwound = lease.phase is Phase.ENDED and not isinstance(outcome, HandedOver)
        commands.append(
            BeginRollbackArgs(
                execution_id=lease.claim.execution_id,
                fence=lease.claim.fence,
                has_seen_cleanup=lease.has_seen_cleanup,
                has_run_blocks=lease.has_run_blocks and not lease.steps and lease.phase is not Phase.LOST,
                needs_rerun=lease.needs_rerun if has_unwound else lease.has_cleanup_calls or None,
                is_outlived=lease.is_outlived,
            )
        )
    for command in commands:
        with suppress(errors.FlowFabricError):
            await leased.engine.execute(command, namespace=leased.namespace)


def _warn_of_late_stop(lease: Lease) -> None:
    """Log a warning if a cancelled handler has outlasted its lease, after which a rollback does not wait."""
    if lease.was_cancelled and lease.has_compensations and (lease.is_outlived or lease.may_have_expired()):
        warn(
            log,
            Code.STOP_TOO_SLOW,
            f"the handler of {lease.claim.execution_id} took longer than its lease to stop, so its rollback "
            "may have run before its last effects",
            "Shorten its clean-up, or raise lease_ttl",
        )
