"""The engine commands that a handler run sends under its lease.

- A store outage never raises an error in the handler. The handler's calls wait instead; see
  ``engine.outages``.
- If a single call keeps failing while lease renewals succeed, the execution is held back. This does not count
  as a retry.
- So is an execution whose codec cannot decode a reply. Only work that a re-run would repeat waits first.
- So is a fork that reads from a deleted execution.
- The handler is stopped when the store refuses a command because another worker owns the execution, or
  because a failover has lost an earlier write under the lease.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NoReturn, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.codec import Undecodable, Unencodable, require_decoded
from flowfabric.contracts.base import Command
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.journal import CachedEntry, JournalEntry
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.core.journal.roles import JournalKey
from flowfabric.engine.operations.registry import unwrap
from flowfabric.engine.outages import is_outage, may_pass
from flowfabric.reruns.branches import Branch, BranchingRun, Try
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.task.leases.lease import Lease, Phase, Stop, shows_end_of_run
from flowfabric.task.leases.logs import LogBuffer
from flowfabric.task.leases.progress import ProgressBuffer
from flowfabric.task.leases.shields import Shields
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.observability.log_policy import LogPolicy
lazy from flowfabric.observability.log_watch import LogWatch
lazy from flowfabric.task.leases.outages import Outage

LEASE_LOST: Final = (
    errors.StaleLease,
    errors.LeaseExpired,
    errors.LeaseRevoked,
    errors.ExecutionNotActive,
    errors.AlreadySuspended,
    errors.StaleOwnerCannotAppend,
    errors.StreamClosed,
    errors.ExecutionNotFound,
    errors.StoreReplaced,
)
"""The errors that indicate a lost lease. ``StoreReplaced`` means that the store itself is gone."""

PATIENCE_S: Final = 60.0
"""How long a call may keep failing with a non-transient error while lease renewals succeed."""

CODEC_PATIENCE_S: Final = 5.0
"""How long unrecorded work waits for a codec that cannot decode. After that, a re-run repeats it."""
CODEC_PAUSE_S: Final = 0.05
CODEC_PAUSE_S_MAX: Final = 5.0

log = logging.getLogger("flowfabric.worker")


class Residence(Protocol):
    """The worker's interface for a handler that may stay in memory while it waits."""

    def note_entry(self, entry: JournalEntry) -> None:
        """Keep an entry that the handler has written, or that has ended one of its waits."""

    def entries_to_confirm(self) -> tuple[CachedEntry, ...]:
        """Return the entries that were kept under the lease, or none if they are too many for a command."""

    def keep(self, confirmed: int) -> bool:
        """Pause the handler, which has just released its lease, and return whether it was paused.

        If so, ``Waits.resume`` or ``Waits.leave`` is called later. ``confirmed`` is the number of kept
        entries that the release has checked or written.
        """


class LeasedEngine:
    """A wrapper that sends one handler run's engine commands under its lease, and retries them in outages.

    Attributes:
        engine: the engine.
        namespace: the execution's namespace.
        lease: the lease under which commands are sent.
        log_policy: the rules by which the handler's log records are stored, or None if none are.
        mutes_logs: whether those records reach no log handler at all.
        resident: the worker's view of the handler, if it may stay in memory while it waits.
        attending: the asyncio task that asks the store about the handler's waits, if any.
        notifier: the engine's notifier, which wakes waiters in this process.
        has_codecs: whether the app transforms values before they are stored.
        hides_values: whether the app's codecs hide values, so that no plain digest of a value may be stored.
    """

    _is_sending_logs = mutes_logs = False
    log_policy: LogPolicy | None = None
    resident: Residence | None = None
    attending: asyncio.Task[None] | None = None

    def __init__(self, engine: AnyEngine, namespace: str, lease: Lease, outage: Outage) -> None:
        self.namespace = namespace
        self.lease = lease
        self.engine = engine
        self._outage = outage
        self.notifier = engine.notifier
        self.has_codecs = engine.codecs is not None
        self.hides_values = engine.codecs is not None and engine.codecs.hides

    async def execute[R](self, command: Command[R], *, is_finished_work: bool = False) -> R:
        """Execute a command under the lease, retrying it during an outage; see ``Lease.require_write``.

        Raises:
            LeaseLostInterrupt: the lease is gone, so the handler may not continue.
            FlowFabricError: the engine refused the command for another reason.
        """
        if self.lease.progress is not None:
            await self.lease.progress.flush()
        self.lease.require_write(is_finished_work=is_finished_work)
        writes, outcome = self.lease.writes, None
        command, write = writes.begin(command)
        try:
            outcome = await self._outage.outlast(self._sender_of(command), self._should_repeat_fenced)
        except LEASE_LOST as error:
            missing_id = error.details.get("execution_id", self.submitter_id)
            if isinstance(error, errors.ExecutionNotFound) and missing_id != self.submitter_id:
                self.hold_back(
                    f"it reads the children or inputs of {missing_id}, which has been deleted. Cancel it "
                    "(without a rollback, if that is held back too), and submit the work again"
                )
            if shows_end_of_run(error):
                await self._await_cancellation(error)
            self.lease.refuse_command(error)
            raise LeaseLostInterrupt(str(error)) from error
        finally:
            if write is not None:
                writes.end(write, outcome)
        return outcome

    async def _await_cancellation(self, refusal: errors.FlowFabricError) -> None:
        """Cancel the caller of a command that has shown the run to be over, unless it is too late.

        Raises:
            LeaseRevoked: the caller attends to the waits of all branches, and must leave them open.
        """
        lease, is_for_waits = self.lease, asyncio.current_task() is self.attending
        was_running = lease.stop_reason is None and lease.phase in (Phase.HELD, Phase.RELEASING)
        if was_running or lease.shields:
            lease.learn_of_end(refusal)
        if (pending := lease.pending_stop) is not None and "awaits_rollback" in refusal.details:
            if is_for_waits and (lease.phase is Phase.HELD or not lease.is_interrupted):
                raise refusal
            if not lease.is_interrupted:
                await pending.block()
        if was_running and not is_for_waits:
            await asyncio.sleep(0)  # The handler's own task takes its cancellation here, and only once.
            raise asyncio.CancelledError

    async def report_progress_soon(self, report: UpdateProgressArgs) -> None:
        """Store a step's progress without waiting for the store; see ``ProgressBuffer``."""
        lease = self.lease
        if lease.progress is None:
            lease.progress = ProgressBuffer(lambda one: self.execute_unfenced(lease.writes.checking(one)))
        # A simulation's clock would pass the time by which the report is due.
        if lease.progress.is_refused or not lease.watches_timeout:
            await self.execute(report)
            return
        lease.require_write()
        check(report)
        await lease.progress.add(report)

    async def shield(self, step: Try, run: BranchingRun) -> None:
        """Make a cancellation wait for a step's try, or raise if the run is ending already."""
        lease = self.lease
        if lease.shields is None:
            lease.shields, lease.has_compensations = Shields(run), True
        if not lease.shields.cover_caller:
            lease.shields.starting.append(step.journal_key)
            try:
                await self.execute(replace(lease.renewal(), starts_shielded_step=step.journal_key[0]))
            finally:
                lease.shields.starting.remove(step.journal_key)
        lease.require_call()
        lease.shields.add(step)

    def unshield(self, journal_key: JournalKey | None) -> None:
        """Let a cancellation go on, because a try has failed or is recorded."""
        if self.lease.shields is not None and journal_key is not None:
            self.lease.shields.remove(journal_key)
        if self.lease.pending_stop is not None:
            self.lease.pending_stop.wake()

    async def encode(
        self, data: bytes, encoding: str | None, *, offloads: bool = True
    ) -> tuple[bytes, str | None]:
        """Apply the app's codecs to a value. A failure is retried, because the work is done already.

        Raises:
            Unencodable: a codec refuses the value for good.
            LeaseLostInterrupt: the lease was lost or the handler was stopped while a codec kept failing.
        """
        codecs = self.engine.codecs
        if codecs is None:
            return data, encoding
        return await self._coded(partial(codecs.encode, data, encoding, offloads=offloads))

    async def keyed_digest(self, data: bytes) -> bytes:
        """Return a digest from which hidden data cannot be guessed. A failure is retried as in ``encode``."""
        assert self.engine.codecs is not None
        return await self._coded(partial(self.engine.codecs.digest, data))

    async def load_fingerprint_key(self) -> None:
        """Prepare ``stored_fingerprint``. A failure is retried as in ``encode``."""
        assert self.engine.codecs is not None
        await self._coded(self.engine.codecs.load_fingerprint_key)

    def stored_fingerprint(self, fingerprint: int) -> int:
        """Return a call's fingerprint in the form in which the journal has it."""
        codecs = self.engine.codecs
        return fingerprint if codecs is None else codecs.stored_fingerprint(fingerprint)

    async def _coded[R](self, call: Callable[[], Awaitable[R]]) -> R:
        pause_s = CODEC_PAUSE_S
        while True:
            try:
                return await call()
            except Unencodable:
                raise
            except Exception as error:
                if self.lease.is_interrupted:
                    raise LeaseLostInterrupt(
                        "the handler was stopped while its codec kept failing"
                    ) from error
                self.engine.fault_log.warn(log, "a codec failed and is tried again", error.__cause__ or error)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, CODEC_PAUSE_S_MAX)

    def require_decoded(self, data: bytes | None, encoding: str | None) -> None:
        """Hold the execution back if a payload needs a codec that is missing or has failed."""
        try:
            require_decoded(data, encoding)
        except Undecodable as error:
            self.hold_back(str(error))

    async def execute_unfenced[R](self, command: Command[R]) -> R:
        """Execute a command that needs no lease. The command is not retried once the handler is ending."""
        return await self.persist(self._sender_of(command))

    async def report[R](self, command: Command[R]) -> R:
        """Send a finished handler's outcome, retrying until the store answers or the lease is lost.

        Raises:
            HeldBackInterrupt: this command keeps failing although lease renewals succeed.
        """

        def should_repeat(error: Exception, since: float) -> bool:
            if not _is_fenced_outage(error) or self.lease.is_refused:
                return False
            self._hold_back_if_alone(error, since)
            return True

        if self.lease.progress is not None:
            await self.lease.progress.flush()
        return await self._outage.outlast(self._sender_of(self.lease.writes.checking(command)), should_repeat)

    def wants_log(self, record: logging.LogRecord) -> bool:
        """Return whether a record of the handler is to be stored.

        A handler that has given up its lease is only unwinding, and runs the same code again later.
        """
        policy = self.log_policy
        return policy is not None and self.lease.phase is not Phase.SUSPENDED and policy.wants(record)

    def keep_log(
        self, logged: logging.LogRecord | LogWatch, branch: Branch | None, step: JournalKey | None = None
    ) -> None:
        """Add a record of the handler to the lease's buffer, if it is wanted. Any thread may call this."""
        is_wanted = self.wants_log(logged if isinstance(logged, logging.LogRecord) else logged.record)
        if is_wanted and self.log_policy is not None:
            self._log_buffer().add(logged, self.log_policy.text_of, branch, step)

    def note_try(self, path: str) -> None:
        """Note that a branch has really run a step, so that its next log records are no repeats."""
        if self.log_policy is not None and self.lease.claim.attempt_index:
            self._log_buffer().tried_in.add(path)

    def _log_buffer(self) -> LogBuffer:
        lease = self.lease
        logs: LogBuffer = vars(lease).setdefault(
            "logs", LogBuffer(lease.claim) if lease.logs is None else lease.logs
        )
        return logs

    async def flush_logs(self) -> None:
        """Send the log records that no commit has taken along. They are lost if the store is unreachable."""
        lease = self.lease
        if lease.logs and lease.stop_reason is not Stop.CRASH:
            await lease.logs.until_written(is_simulated=not lease.watches_timeout)
        while (
            lease.logs
            and lease.stop_reason is not Stop.CRASH
            and (command := lease.logs.command(held_for_s=0))
        ):
            try:
                await self.engine.execute(command, namespace=self.namespace)
            except errors.FlowFabricError:
                return
            lease.logs.forget(command)

    @property
    def submitter_id(self) -> str:
        """The execution's id; see ``OutageGuard``."""
        return self.lease.claim.execution_id

    @property
    def has_earlier_rules(self) -> bool:
        """Whether the execution ends by the rules of an earlier release; see ``OutageGuard``."""
        return self.lease.claim.has_earlier_rules

    def covers(self, engine: object) -> bool:
        """Return whether this handler retries calls to ``engine`` in an outage; see ``OutageGuard``."""
        return engine is self.engine and (self.lease.is_open or self.lease.stop_reason is not None)

    def repeat[R](self, send: Callable[[str], Awaitable[R]]) -> Awaitable[R]:
        """Retry a call until the store's outage is over.

        The outage's error is raised only if the caller is an asyncio task that has outlived its handler.

        Raises:
            LeaseLostInterrupt: the handler was stopped during an outage.
        """

        def should_repeat(error: Exception, since: float) -> bool:
            if is_outage(error) and self.lease.stop_reason is not None:
                raise LeaseLostInterrupt("the handler was stopped during a store outage") from error
            if not is_outage(error) or not self._should_repeat(error, since, is_unrecorded=True):
                return False
            # The timeout may be caused by a database lock that the handler itself holds, in a transaction
            # that stays open until the handler is interrupted.
            if isinstance(error, errors.StoreTimeout) and time.monotonic() - since >= PATIENCE_S:
                self.hold_back(
                    "one of its calls keeps failing, possibly because the handler itself holds a database "
                    f"lock that the call needs: {error}"
                )
            return True

        return self._outage.outlast(send, should_repeat)

    def persist[R](self, send: Callable[[str], Awaitable[R]], request_id: str | None = None) -> Awaitable[R]:
        """Retry a call while it fails with a transient error.

        If the lease is gone or the handler was stopped, raise the error instead.
        """
        return self._outage.outlast(send, self._should_repeat, request_id)

    def _sender_of[R](self, command: Command[R]) -> Callable[[str], Awaitable[R]]:
        def send(request_id: str) -> Awaitable[R]:
            lease = self.lease
            if (lease.logs or lease.has_outdated_steps) and hasattr(command, "fence"):
                return self._send_with_reports(command, request_id, lease)
            return self.engine.execute(command, request_id=request_id, namespace=self.namespace)

        return send

    async def _send_with_reports[R](self, command: Command[R], request_id: str, lease: Lease) -> R:
        """Send a command in one batch with the unsent log records, and the end of reported steps."""
        is_last, logs, appending = lease.phase is Phase.RELEASING or not lease.is_open, lease.logs, None
        if logs and is_last:
            await logs.until_written(is_simulated=not lease.watches_timeout)
        if logs and (is_last or not self._is_sending_logs):
            appending = logs.command(held_for_s=0 if is_last else math.inf)
            while is_last and appending is not None and not logs.is_last(appending):
                [result] = await self.engine.execute_many([appending], namespace=self.namespace)
                logs.settle(appending, result)
                appending = None if isinstance(result, Exception) else logs.command(held_for_s=0)
        batch: list[Command[Any]] = [] if appending is None else [appending]
        if lease.has_outdated_steps:
            batch.append(lease.renewal())
        request_ids = [*(None for _ in batch), request_id]
        self._is_sending_logs |= appending is not None
        try:
            results = await self.engine.execute_many(
                [*batch, command], request_ids=request_ids, namespace=self.namespace
            )
        finally:
            self._is_sending_logs &= appending is None
        if logs is not None and appending is not None:
            logs.settle(appending, results[0])
        outcome: R = unwrap(results[-1])
        return outcome

    def _should_repeat(self, error: Exception, since: float, *, is_unrecorded: bool = False) -> bool:
        if not may_pass(error) or self.lease.is_interrupted:
            return False
        self._hold_back_if_alone(error, since, is_unrecorded=is_unrecorded)
        return True

    def _should_repeat_fenced(self, error: Exception, since: float) -> bool:
        if not _is_fenced_outage(error):
            return False
        self.lease.require_write(is_finished_work=True)
        self._hold_back_if_alone(error, since)
        return True

    def _hold_back_if_alone(self, error: Exception, since: float, *, is_unrecorded: bool = False) -> None:
        """Hold the execution back if a call has failed since ``since``, although the store answers.

        ``is_unrecorded`` says that the call is not journalled: a step or a handler without a task makes it.
        """
        if isinstance(error, errors.CodecUnavailable):
            has_unrecorded_work = is_unrecorded or self.lease.steps
            if not has_unrecorded_work or time.monotonic() - since >= CODEC_PATIENCE_S:
                self.hold_back(error.message)
        is_transient = isinstance(error, errors.StoreFull) or getattr(error, "retryable", False)
        if not is_transient and self.lease.asked_at - since >= PATIENCE_S:
            cause = error if isinstance(error, errors.FlowFabricError) else type(error).__name__
            self.hold_back(
                f"one of its calls keeps failing, although the store answers other requests: {cause}"
            )

    async def now(self) -> int:
        """Return the store's time in milliseconds."""
        return (await self.execute(ServerTimeArgs())).now_ms

    async def confirm(self) -> None:
        """Renew a lease that may have expired or is stale, to confirm that it is valid before work starts.

        The renewal also informs the store when a handler starts to run alone in its process.

        Raises:
            LeaseLostInterrupt: another worker owns the execution.
        """
        if self.lease.may_have_expired() or self.lease.alone or self.lease.is_stale:
            asked_at = time.monotonic()
            await self.execute(self.lease.renewal())
            self.lease.keep(asked_at)

    async def report_pool_wait(self) -> None:
        """Tell the store of time that extends the timeout, before a suspension fixes the remaining time."""
        wait = self.lease.pool_wait
        if wait is not None and wait.total_ms > wait.stored_ms:
            await self.execute(self.lease.renewal(), is_finished_work=True)
            wait.stored_ms = wait.sent_ms

    def hold_back(self, reason: str) -> NoReturn:
        """Hold the execution back under the current lease; see ``Lease.hold_back``."""
        self.lease.hold_back(reason)


def _is_fenced_outage(error: Exception) -> bool:
    """Return whether a command that was sent under a lease should be retried after this error.

    ``Unauthorized`` is retried too. The engine never raises it for a lease holder's command, so it can only
    mean that the worker's access token has lost its role.
    """
    return not isinstance(error, errors.StoreReplaced) and (
        may_pass(error) or isinstance(error, errors.Unauthorized)
    )
