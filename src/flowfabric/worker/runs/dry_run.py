"""Dry runs, which re-run a handler from an execution's journal and stop before it does anything new.

A dry run uses the normal runner with an engine that serves reads and never stores a write. The handler's
lease always appears to have expired, so each new step first tries to renew the lease. That write never
completes, so the step's function is never called.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, NamedTuple, NoReturn, Self, cast

from flowfabric.codec import Undecodable
from flowfabric.codec.untyped import plain_values
from flowfabric.contracts.base import Command
from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    FailExecutionArgs,
    HoldBackExecutionArgs,
    UpdateProgressArgs,
)
from flowfabric.contracts.journal import (
    JournalEntry,
    JournalKind,
    JournalPage,
    ReadJournalArgs,
    RecordStepArgs,
    StepRecorded,
)
from flowfabric.contracts.leases import ClaimedWork, ReadNextClaimArgs, RenewLeaseArgs
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.contracts.replies import WriteReplyArgs
from flowfabric.contracts.streams import AppendFrameArgs
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.core.journal.contract import Rule, type_misfit
from flowfabric.core.journal.roles import Role
from flowfabric.engine.outages import reading_values
from flowfabric.errors import StaleLease
from flowfabric.handlers import Handler
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.handlers.dependencies import Dependency
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import BranchingRun, current_branch
from flowfabric.reruns.calls import current_call
from flowfabric.reruns.lifetimes.background import busy_branch_names
from flowfabric.task.calls.run_calls import JournalledCalls
from flowfabric.task.journal.journal import Journal, JournalCall
from flowfabric.task.leases.lease import Lease
from flowfabric.task.leases.outages import Outage
from flowfabric.task.matching.matcher import Matcher
from flowfabric.worker.runs.invocation import arguments_of, with_current_binding
from flowfabric.worker.runs.rehearsal import READS
from flowfabric.worker.runs.runner import Runner
from flowfabric.worker.slots import Slots
lazy from flowfabric.client.engines import Engines
lazy from flowfabric.engine.interface import AnyEngine

PATIENCE_S: Final = 30.0
"""How long a handler's code outside of steps may take in a dry run."""
GRACE_S: Final = 1.0
"""How long a dry run lets a handler's remaining branches continue after one branch has been stopped."""
POLL_S: Final = 0.005
_DISCARDED: Final = (Role.COMPENSATION, Role.ORDER, Role.DECODED, Role.STATE_COPY)
"""The entries whose writes seem to succeed, as long as recorded calls follow them."""
MASKED: Final = "the server has masked secrets in its {}; use a token with the role worker or operator"


class Finding(NamedTuple):
    """A problem that a dry run found with an execution.

    If ``held_back`` is true, the execution could not continue with this code, and ``reason`` explains why.
    Otherwise ``reason`` explains why the execution could not be checked.
    """

    reason: str
    held_back: bool


class DryRunner:
    """Makes dry runs of an app's handlers. As in a worker, they share the worker-scoped dependencies."""

    def __init__(
        self,
        engine: AnyEngine,
        handlers: Mapping[str, Handler[..., Any]],
        namespace: str,
        *,
        dependencies: Sequence[Dependency] = (),
        carried: CarriedVariables | None = None,
        source_digest: str = "",
        strict: bool | None = None,
    ) -> None:
        self._engine, self._handlers, self._namespace = engine, handlers, namespace
        self._runner = Runner(
            cast("AnyEngine", ReadingEngine(engine)),
            handlers,
            namespace,
            Outage(),
            instance_id="check",
            release="",
            source_digest=source_digest,
            strict=strict,
            holds_misfits=True,
            dependencies=dependencies,
            carried=carried,
        )

    async def __aenter__(self) -> Self:
        await self._runner.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._runner.close()

    async def check(self, execution_id: str, *, is_waiting: bool = False) -> Finding | None:
        """Check whether the handlers can continue an execution. Return the problem, or None if they can.

        There must be a handler for the execution's kind. Code that does not fit the journal is a problem in
        any app, and drift is one if the run is strict and the same source has recorded the call.
        ``is_waiting`` says that the execution is suspended, so that its handler must reach a wait.

        Raises:
            ExecutionNotFound: there is no such execution.
        """
        engine, namespace = self._engine, self._namespace
        with reading_values():
            claim = await engine.execute(ReadNextClaimArgs(execution_id=execution_id), namespace=namespace)
        handler = self._handlers[claim.execution_kind]
        if finding := version_misfit(handler, claim):
            return finding
        if claim.is_masked:
            return Finding(MASKED.format("input, notes or tags"), held_back=False)
        with reading_values():
            journal = await engine.execute(
                ReadJournalArgs(execution_id=execution_id, with_order=True), namespace=namespace
            )
        if finding := input_misfit(handler, claim, journal):
            return finding
        if claim.rollback or not (claim.version and (journal.entries or is_waiting) and handler.takes_task):
            # There is nothing to compare with the handler's code, and calling a handler that has no steps
            # would really do its work.
            return None
        if journal.is_masked:
            return Finding(MASKED.format("journal"), held_back=False)

        read_only, lease = ReadOnlyEngine(engine, journal), ExpiredLease(claim, time.monotonic())
        lease.is_waiting = is_waiting
        async with self.running(read_only, lease) as running:
            until = time.monotonic() + PATIENCE_S
            while not running.done() and time.monotonic() < until:
                await asyncio.wait([running], timeout=POLL_S)
                if (run := read_only.stopped_in) is not None:
                    until = min(until, time.monotonic() + GRACE_S)
                    await run.settle()
                    if not (run.has_busy_steps() or busy_branch_names(run)):
                        break
            is_too_slow = not running.done() and read_only.stopped_in is None
        if is_too_slow:
            return Finding(f"its code outside of steps took more than {PATIENCE_S:g} s", held_back=False)
        return read_only.finding

    @asynccontextmanager
    async def running(
        self, read_only: ReadOnlyEngine, lease: ExpiredLease
    ) -> AsyncIterator[asyncio.Task[object]]:
        """Start a handler and yield its asyncio task. At the end of the block, it loses its lease."""
        threads = lease.threads = set()
        running = self._runner.with_engine(cast("AnyEngine", read_only)).run(
            lease, Slots(1, lambda: None).take()
        )
        try:
            yield running
        finally:
            read_only.close()
            await asyncio.wait([running], timeout=GRACE_S)
            running.cancel()
            # A pool's thread that makes a call while the event loop closes would keep the process alive.
            until = time.monotonic() + GRACE_S
            while (threads or not running.done()) and time.monotonic() < until:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)


def version_misfit(handler: Handler[..., Any], claim: ClaimedWork) -> Finding | None:
    """Return the problem if a later version of the handler has begun the journal."""
    if claim.version > (handler.version or 1):
        return Finding(
            Rule.NAMES.cited(
                f"it began with version {claim.version}, and this is {handler.version or 1}",
                "Do not lower the version",
            ),
            held_back=True,
        )
    return None


def input_misfit(handler: Handler[..., Any], claim: ClaimedWork, journal: JournalPage) -> Finding | None:
    """Return the problem if the handler does not accept the execution's input."""
    try:
        with plain_values(is_wanted=claim.has_earlier_rules):
            has_begun = bool(journal.entries or claim.retry_count)
            arguments_of(handler, with_current_binding(handler, claim), has_begun=has_begun)
    except Undecodable as error:
        return Finding(type_misfit(f"the input does not fit the handler's type: {error}"), held_back=True)
    return None


@contextmanager
def reading_from(engine: AnyEngine, engines: Engines) -> Iterator[None]:
    """Let handlers use their app, which is not started, for reads and for calls that are recorded."""
    before, engines.simulated = engines.simulated, cast("AnyEngine", ReadingEngine(engine))
    try:
        yield
    finally:
        engines.simulated = before


@contextmanager
def unlogged_outcomes() -> Iterator[None]:
    """Suppress the worker's log of outcomes, none of which is stored."""

    def is_not_from_runner(record: logging.LogRecord) -> bool:
        return record.module not in ("invocation", "outcomes", "runner")

    log = logging.getLogger("flowfabric.worker")
    log.addFilter(is_not_from_runner)
    try:
        yield
    finally:
        log.removeFilter(is_not_from_runner)


class ExpiredLease(Lease):
    """A lease that must be renewed before each new call."""

    def may_have_expired(self) -> bool:
        return True

    def storable(self, reason: str, cause: BaseException | None) -> str:
        return reason  # It is only printed.


class ReadOnlyEngine:
    """A stand-in for the engine during a dry run, which serves reads and blocks writes.

    Attributes:
        finding: the problem that the runner reported, if any.
        stopped_in: the current run of the handler, or None until one of its branches has tried to write.
    """

    def __init__(self, engine: AnyEngine, journal: JournalPage) -> None:
        self.notifier = engine.notifier
        self.fault_log = engine.fault_log
        self.codecs = None if engine.codecs is None else engine.codecs.read_only()
        self.finding: Finding | None = None
        self.stopped_in: BranchingRun | None = None
        self._engine = engine
        self._journal = journal
        self._has_begun = self._is_closed = False
        self._stopped: list[Join] = []

    async def execute(self, command: Command[Any], **options: Any) -> Any:
        match command:
            case ReadJournalArgs(with_order=True):  # A child's journal is read without its order.
                return self._journal
            case RenewLeaseArgs() if not self._has_begun:
                self._has_begun = True  # The runner confirms the lease once, before it calls the handler.
            case HoldBackExecutionArgs():
                self.finding = Finding(command.reason, held_back=True)
            case FailExecutionArgs():
                self.finding = Finding(f"the handler raised {command.failure_reason}", held_back=False)
            case CompleteExecutionArgs() | AppendFrameArgs() | UpdateProgressArgs():
                pass
            case WriteNotesArgs() | WriteReplyArgs() | WriteTagsArgs() if _has_records_ahead():
                pass
            case RecordStepArgs(role=role) if role in (Role.DRIFT, Role.CAUGHT_UP, Role.ENDING) or (
                role in _DISCARDED and _has_records_ahead()
            ):
                return as_if_recorded(command)
            case _ if type(command).__name__.startswith(READS):
                return await self._engine.execute(command, **options)
            case _:
                await self._block()
        return None

    async def _block(self) -> NoReturn:
        """Keep the calling branch waiting until the dry run ends."""
        if not self._is_closed and (branch := current_branch()) is not None:
            self.stopped_in = branch.run
            self._note_unchecked_steps()
            self._stopped.append(Join())
            await self._stopped[-1]
        raise StaleLease("This is a dry run.")

    def _note_unchecked_steps(self) -> None:
        """Say so if the dry run stops before recorded steps, at a call that is allowed to precede them."""
        call, journal = current_call.get(), _current_journal()
        if self.finding or journal is None or not isinstance(call, JournalCall) or call.branch.path:
            return
        matcher = cast("Matcher", journal.checks)
        is_allowed = call.is_optional or matcher.guard.may_skip()
        if is_allowed and (steps := matcher.unreached_steps()):
            self.finding = Finding(
                f"a new call comes before {steps}, which may have changed", held_back=False
            )

    def close(self) -> None:
        """Make every blocked branch exit the handler, as if the lease had been lost."""
        self._is_closed = True
        for stopped in self._stopped:
            stopped.wake()


class ReadingEngine:
    """The engine of an app that is being checked, so that handlers get past recorded submissions."""

    def __init__(self, engine: AnyEngine) -> None:
        self._engine, self.notifier, self.now = engine, engine.notifier, engine.now
        self.codecs = None if engine.codecs is None else engine.codecs.read_only()

    async def execute(self, command: Command[Any], **options: Any) -> Any:
        """Execute a command that only reads, and raise ``RuntimeError`` for any other."""
        if not type(command).__name__.startswith(READS):
            raise RuntimeError("a check writes nothing to the store")
        return await self._engine.execute(command, **options)


def as_if_recorded(command: RecordStepArgs) -> StepRecorded:
    """Return the reply to a write that is discarded."""
    entry = JournalEntry(
        name=command.name,
        ordinal=command.ordinal,
        value=command.value,
        role=command.role,
        kind=JournalKind.STEP,
        recorded_at=0,
    )
    return StepRecorded(entry=entry)


def _current_journal() -> Journal | None:
    branch = current_branch()
    calls = None if branch is None else branch.run.run_calls
    return calls.journal if isinstance(calls, JournalledCalls) else None


def _has_records_ahead() -> bool:
    journal = _current_journal()
    return journal is not None and journal.checks.has_unreached_since(0)
