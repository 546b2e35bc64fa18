"""The handler of a Celery task's run, and the hook for the ends of runs that Celery has not seen.

Such an end starts a run of ``celery.report:LANE``, which stores the state in the result backend, tells the
task's chord, and sends ``task_revoked`` or ``task_failure``. A task counts as started from its claim. After
the loss of its worker, a chord's member fails even if the backend has its result, because the body may not
have been sent. ``task_received`` is sent when a message is due, and not for a revoked or expired one.
"""

import asyncio
import logging
import signal
import time
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from celery import states
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts import (
    CancelExecutionArgs,
    DelayExecutionArgs,
    ReadExecutionStateArgs,
    WriteNotesArgs,
)
from flowfabric.contracts.base import Command
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.limits import NOTES_BYTES_MAX
from flowfabric.contracts.states import AttemptType, PublicState
from flowfabric.core.policies import EXPECTED_ERROR, SELF_REPORTED
from flowfabric.engine.outages import current_guard
from flowfabric.handlers.exceptions import Retry, mark_logged, mark_reported
from flowfabric.handlers.failures import Failure
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.control import EXPIRED, REVOKED, TERMINATED, request_of
from flowfabric.integrations.celery.execution import End, Execution, Verdict
from flowfabric.integrations.celery.messages import Message, Progress
from flowfabric.integrations.celery.sending import creation_of, delay_s_of, explaining_size, id_of
from flowfabric.integrations.celery.store_calls import Caller, current_caller
from flowfabric.observability.logs import bind
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.task.calls.backoff import HINT_MS_MAX
from flowfabric.task.leases.engine import LEASE_LOST, LeasedEngine
from flowfabric.task.leases.lease import LEASE_HOLDER, Stop
from flowfabric.task.stored_errors.exceptions import summary
lazy from flowfabric.integrations.celery.pool import Pool

log = logging.getLogger("flowfabric.worker")

RETRY_CATEGORY: Final = "celery_retry"
WATCH_S: Final = 0.5
"""How often a worker looks whether its running tasks have been terminated or cancelled."""


class Runs:
    """The runs of Celery tasks on one worker.

    Attributes:
        running: the executions that have not been settled, with the monotonic time of their start.
    """

    def __init__(self, pool: Pool) -> None:
        self.pool, self._attachment, self._app = pool, pool.attachment, pool.attachment.access.app
        self.running: dict[Execution, float] = {}
        self._warned: set[Execution] = set()

    async def deliver(self, first: Message) -> None:
        """Execute a run's current message, and end the attempt accordingly."""
        leased = leased_engine()
        claim, progress = leased.lease.claim, Progress.of(leased.lease.claim)
        message = progress.applied(first)
        bind(celery_id=id_of(message))
        is_first = claim.lease_epoch == 1 and not claim.replay_count and FORKED_FROM_TAG not in claim.tags
        if not (first.has_new_id and is_first) or leased.lease.is_stale:  # See `control`.
            await self._require_unrevoked(leased, message)
        if progress.retry > claim.retry_count:
            delay_s = delay_s_of(message)
            raise Retry(
                "its worker had ended while it stored this retry", category=RETRY_CATEGORY, after=delay_s
            )
        # A run that a stopping worker has claimed and given back is resumed too, but has not started.
        was_lost = claim.attempt_type is AttemptType.RECLAIM or progress.interrupted == claim.attempt_index
        execution = Execution(self.pool, leased, message, is_redelivered=progress.is_redelivered)
        self.running[execution] = time.monotonic()
        try:
            end = await execution.run(was_lost=was_lost)
            await self._settle(execution, end, first, message, progress)
        except asyncio.CancelledError:
            if leased.lease.stop_reason is Stop.HAND_OVER:
                await _send(leased, _note(leased, replace(progress, interrupted=claim.attempt_index)))
            raise
        finally:
            del self.running[execution]
            self._warned.discard(execution)

    async def _settle(
        self, execution: Execution, end: End, first: Message, message: Message, progress: Progress
    ) -> None:
        """Submit the held messages, and return or raise so that the run gets the task's outcome."""
        leased, messages = execution.leased, execution.held.messages
        if end.verdict is Verdict.UNSTARTED:
            await _put_back(leased)
        is_poll, following, delay_s = end.verdict is Verdict.POLLED, None, 0.0
        retry = leased.lease.claim.retry_count + (0 if is_poll else 1)
        if end.verdict is Verdict.REQUEUED:
            following = replace(progress, retry=retry, is_redelivered=True)
        elif (is_poll or end.verdict is Verdict.RETRIED) and (
            retries := list(filter(execution.held.is_retry, messages))
        ):
            candidate = progress.retried(first, retries[-1], retry)
            if self._fits_same_run(leased, message, retries[-1], candidate):
                following, delay_s = candidate, delay_s_of(retries[-1])
                messages.remove(retries[-1])
        for sent in messages:
            one = sent.hiding_like(first) if execution.held.is_retry(sent) else sent
            with explaining_size(one):
                await leased.execute_unfenced(await creation_of(self._attachment, self._app.engine, one))
        if end.verdict in (Verdict.EXPIRED, Verdict.TERMINATED):
            await cancel_run(leased, EXPIRED if end.verdict is Verdict.EXPIRED else TERMINATED)
        if end.error is None:
            return
        if following is not None:
            await self._require_unrevoked(leased, message)
            await _send(leased, _note(leased, following))
            if is_poll:
                await _put_back(leased, await leased.now() + round(delay_s * 1_000))
            text = str(end.error) if end.verdict is Verdict.RETRIED else f"requeued after {end.error!r}"
            mark_logged(error := Retry(text, category=RETRY_CATEGORY, after=delay_s), end.traceback or text)
            raise error
        if end.verdict is Verdict.FAILED:
            # A coroutine cannot raise StopIteration.
            failure = RuntimeError(summary(end.error)) if isinstance(end.error, StopIteration) else end.error
            mark_reported(failure, EXPECTED_ERROR if end.is_expected else SELF_REPORTED)
            mark_logged(failure, end.traceback or summary(failure))
            raise failure from None

    def _fits_same_run(self, leased: LeasedEngine, old: Message, new: Message, progress: Progress) -> bool:
        """Return whether a retry can be a further attempt. Notes are small, and never encrypted."""
        return (
            (old.queue, old.properties.get("priority")) == (new.queue, new.properties.get("priority"))
            and delay_s_of(new) * 1_000 <= HINT_MS_MAX
            and len(progress.note()) <= NOTES_BYTES_MAX // 2
            and not (leased.hides_values and "body" in progress.fields)
        )

    async def _require_unrevoked(self, leased: LeasedEngine, message: Message) -> None:
        try:
            await leased.execute_unfenced(request_of(self._app.namespace, id_of(message), REVOKED))
        except errors.ExecutionNotFound:
            return
        await cancel_run(leased, REVOKED)

    async def stop_unwanted(self) -> None:
        """Stop the tasks that have been terminated or cancelled, sooner than a lease's renewal would."""
        before = time.monotonic() - WATCH_S
        executions = [
            one for one, since in self.running.items() if since < before and one not in self._warned
        ]
        commands: list[Command[Any]] = []
        for one in executions:
            read = ReadExecutionStateArgs(execution_id=one.leased.lease.claim.execution_id)
            commands += request_of(self._app.namespace, one.task_id, TERMINATED), read
        answers = (
            await self._app.engine.execute_many(commands, namespace=self._app.namespace) if commands else []
        )
        for execution, request, state in zip(executions, answers[::2], answers[1::2], strict=True):
            if execution not in self.running:
                continue
            if state is PublicState.CANCELLED and execution.process_call is not None:
                execution.leased.lease.stop(Stop.CANCELLED)
            elif isinstance(request, Exception):
                continue
            elif execution.process_call is not None:
                execution.terminate()
            elif not self.pool.in_processes:
                self._warned.add(execution)
                log.warning("the task %s runs in a thread, so it cannot be terminated", execution.task_id)

    async def report(self, failure: Failure[Message]) -> None:
        """Tell Celery of a run that has ended without its knowledge, unless it has been replayed since."""
        view = await self._app.run(failure.execution_id).view()
        if failure.generation in (None, view.generation):
            lease = leased_engine().lease
            current_caller.set(Caller(lease.claim.execution_id, lease))  # It may send errbacks.
            await self.pool.chore(self._report, failure)

    def _report(self, failure: Failure[Message]) -> None:
        app, task_id = self._attachment.celery, id_of(failure.input)
        is_failed, error = failure.state == "failed", RuntimeError(f"its run has failed: {failure.reason}")
        if internals.stored_state(app.backend, task_id) in (states.SUCCESS, states.FAILURE):
            return
        try:
            delivery = internals.Delivery(app, failure.input, self._attachment.worker.hostname)
        except Exception:
            log.warning(
                "the message of %s cannot be read, so only its state is stored", task_id, exc_info=True
            )
            if is_failed:
                app.backend.mark_as_failure(task_id, error)
            else:
                app.backend.mark_as_revoked(task_id, failure.reason)
            return
        if is_failed:
            delivery.fail(error)
        else:
            number = signal.SIGTERM if failure.reason == TERMINATED else None
            delivery.announce_revoked(failure.reason, signal=number, is_expired=failure.reason == EXPIRED)


current_runs: Final[ContextVar[Runs]] = ContextVar("flowfabric_celery_runs")
"""The runs of the worker in whose context a handler runs. The workers of one app share their handlers."""


async def deliver(message: Message) -> None:
    """Execute a Celery task."""
    await current_runs.get().deliver(message)


async def report(failure: Failure[Message]) -> None:
    """Store the end of a cancelled, revoked or expired Celery task in its result backend."""
    await current_runs.get().report(failure)


def leased_engine() -> LeasedEngine:
    """Return the engine of the current run. These handlers take no ``Task``, because they need no journal."""
    leased = current_guard.get()
    assert isinstance(leased, LeasedEngine)
    return leased


def _note(leased: LeasedEngine, progress: Progress) -> WriteNotesArgs:
    claim = leased.lease.claim
    return WriteNotesArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        notes=progress.note(),
    )


async def _send(leased: LeasedEngine, command: Command[Any]) -> None:
    """Write under the lease, even during a hand-over. If it is lost, so is the outcome that follows."""
    with suppress(*LEASE_LOST):
        await leased.report(command)


async def cancel_run(leased: LeasedEngine, reason: str) -> NoReturn:
    """Cancel the current run. A task's hook then tells Celery."""
    claim = leased.lease.claim
    command = CancelExecutionArgs(
        execution_id=claim.execution_id,
        reason=reason,
        source=LEASE_HOLDER,
        lease_id=claim.lease_id,
        lease_epoch=claim.lease_epoch,
        attempt_id=claim.attempt_id,
    )
    await _release(leased, command)


async def _put_back(leased: LeasedEngine, until: int = 0) -> NoReturn:
    """Return the current run to the queue, from the store's time ``until`` on. That counts as no failure."""
    claim = leased.lease.claim
    command = DelayExecutionArgs(
        execution_id=claim.execution_id,
        fence=claim.fence,
        attempt_index=claim.attempt_index,
        delay_until=until,
        source=LEASE_HOLDER,
    )
    await _release(leased, command)


async def _release(leased: LeasedEngine, command: CancelExecutionArgs | DelayExecutionArgs) -> NoReturn:
    """Send a command that ends the lease, and leave the handler."""
    await _send(leased, command)
    leased.lease.note_stop(Stop.LOST)
    raise LeaseLostInterrupt("the run has given its lease up")
