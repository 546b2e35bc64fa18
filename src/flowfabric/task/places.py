"""The execution that a handler runs, and the places in its journal where later runs find their answers."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import threading
import uuid
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.branching.branches import (
    current_branch,
    current_caller,
    current_tries,
    is_inside_step,
    journal_name,
    reach_present,
    recording,
)
from flowfabric.branching.handler_run import HandlerRun, NoSlot
from flowfabric.codec import Undecodable, require_result_type
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.contracts.journal import (
    JournalEntry,
    JournalKind,
    RecordSleepArgs,
    RecordStepArgs,
)
from flowfabric.contracts.limits import EARLIER_REQUESTS_MAX, NAME_CHARS_MAX
from flowfabric.contracts.schedules import SCHEDULED_AT_TAG
from flowfabric.contracts.suspensions import (
    FreshWaitpoint,
    SuspendAlreadySatisfied,
    SuspendExecutionArgs,
    UsePendingWaitpoint,
)
from flowfabric.core.merge_patch import EMPTY_DOCUMENT
from flowfabric.handlers import TaskParameter
from flowfabric.interrupts import ExecutionSuspendedInterrupt, LeaseLostInterrupt
from flowfabric.leased import Window
from flowfabric.task.child_groups import Children
from flowfabric.task.compensations import Compensations, park
from flowfabric.task.failures import FailedStep, FailedSteps, OnCaught, Place, beside
from flowfabric.task.step_values import step_bytes, step_value
from flowfabric.task.steps import NO_OPTIONS, StepOptions
from flowfabric.task.versions import JournalGuard
from flowfabric.task.waits import Wait, Waits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.leased import LeasedEngine
    from flowfabric.submissions import Submissions
    from flowfabric.task.processes import ProcessPool

T = TypeVar("T")

_WAITPOINTS: Final = uuid.UUID("6b5f6f6d-5a0e-4f0e-9a53-0a35c4c3a7c5")

TIMEOUT: Final = " timeout"
"""What follows the place of a wait in the name of the entry that says when its time is over."""


class TaskNotes:
    """The handler's copy of the notes. Nobody else writes them while it holds the lease."""

    def __init__(self, document: bytes | None) -> None:
        self.document = document or EMPTY_DOCUMENT
        self.writing = asyncio.Lock()
        """Keeps the copy and the store in one order when branches write."""


def lazy(make: Callable[[Any], T]) -> T:
    """A property that is made at its first use. All threads and all copies of a task get the same value."""

    def get(task: Claimed) -> Any:
        parts = task._parts
        return parts[make] if make in parts else parts.setdefault(make, make(task))

    return cast("T", property(get))


class Claimed(TaskParameter):
    """The execution that a handler runs, and its journal.

    Attributes:
        execution_id: the execution that is being run.
        attempt: the attempt's index, from 0. Resuming keeps it; a retry has the next one.
        resumed: True if this run continues an attempt that waited or was given back.
        tags: the execution's tags.
        kind: the execution kind.
        lane: the lane it was claimed from.
        version: the version of the handler that ran the execution first.
    """

    failed_steps = lazy(lambda task: FailedSteps(task._journal, task._record_step, task._leased.hold_back))
    _children = lazy(lambda task: Children(task._entries, task._submissions))
    _compensations = lazy(lambda task: Compensations(task._entries, is_rollback=bool(task._claim.rollback)))
    _frames = lazy(lambda _: Window(EARLIER_REQUESTS_MAX))
    _guard = lazy(
        lambda task: JournalGuard(
            () if task._claim.rollback else task._entries, task._ordinals, is_strict=task._is_versioned
        )
    )
    _notes = lazy(lambda task: TaskNotes(task._claim.notes))
    _waits = lazy(
        lambda task: Waits(task._run, task._leased, task._leased_work, task._journal, task._record_sleep)
    )

    def __init__(
        self,
        leased: LeasedEngine,
        claim: ClaimedWork,
        journal: tuple[JournalEntry, ...] = (),
        run: HandlerRun | None = None,
        submissions: Submissions | None = None,
        *,
        is_versioned: bool = False,
        processes: ProcessPool | None = None,
    ) -> None:
        self.execution_id = claim.execution_id
        self.attempt = claim.attempt_index
        self.resumed = claim.resumed
        self.tags = claim.tags
        self.kind = claim.execution_kind
        self.lane = claim.lane_id
        self.version = claim.version
        self._leased = leased
        self._processes = processes
        self._options = NO_OPTIONS
        self._claimed_at = claim.lease_expires_at - claim.lease_ttl_ms
        if claim.rollback is not None:  # a sleep that was not over then is where the handler has stopped
            self._claimed_at = claim.rollback.requested_at
        self._run = run or HandlerRun(NoSlot())
        self._claim = claim
        self._entries = journal
        self._submissions = submissions
        self._is_versioned = is_versioned
        self._parts: dict[object, Any] = {}
        self._generation = claim.generation
        self._budget_ids = () if claim.policy is None else claim.policy.budget_ids or ()
        self._fence = claim.fence
        self._pausing: set[str] = set()
        """The steps that have spent beyond a budget that pauses. They end first."""
        self._leased_work: dict[str, Any] = {
            "execution_id": claim.execution_id,
            "fence": self._fence,
            "attempt_index": claim.attempt_index,
        }
        """The fields of every command about this run."""
        self._ordinals: dict[str, int] = {}
        self._used_once: set[str] = set()
        """Names that were used by calls in no known order. They must not be used again."""
        self._lock = threading.Lock()
        self._journal = {(entry.name, entry.ordinal): entry for entry in journal}

    @property
    def idempotency_key(self) -> str:
        """The same for every run of this execution: hand it to services that can use one."""
        return f"{self.execution_id}/{self._generation}"

    @property
    def scheduled_at(self) -> datetime | None:
        """The time on the schedule that this execution is for, in its zone; None without a schedule."""
        text = self.tags.get(SCHEDULED_AT_TAG)
        return None if text is None else datetime.fromisoformat(text)

    @property
    def notes(self) -> dict[str, Any]:
        """A copy of the notes as they are now, also of those that earlier runs wrote further down."""
        return msgspec.json.decode(self._notes.document, type=dict[str, Any])

    @property
    def fence(self) -> tuple[str, int, str]:
        """Lease id, lease epoch and attempt id, for downstream stores that can compare them."""
        return self._fence.lease_id, self._fence.lease_epoch, self._fence.attempt_id

    def _with(self, options: StepOptions) -> Self:
        """The same run with other options. So all state of a run is in objects that copies share."""
        task = copy.copy(self)
        task._options = options
        return task

    def _next_place(self, name: str, *, alike: str = "") -> tuple[str, int]:
        """The journal's name and ordinal for the next use of a name in the branch that calls.

        Args:
            name: what the caller says.
            alike: what uses have in common that may take each other's places. They are told apart by it
                where the order of the calls is not known.

        Raises:
            JournalMismatch: the name was used before, and the next run may have another order of its uses.
        """
        branch = current_branch()
        is_in_order = current_caller() is self._run.caller if branch is None else branch.is_calling
        self._guard.arrive(None)
        self._run.moves += 1
        if alike and not is_in_order:
            name = f"{name} {alike}"
        full_name = name if branch is None else journal_name(branch.path, name)
        with self._lock:
            ordinal = self._ordinals.get(full_name, 0)
            if ordinal and not alike and (not is_in_order or full_name in self._used_once):
                raise errors.JournalMismatch(
                    f"{name!r} is used in several threads or callbacks, and the next run of the handler may "
                    "have another order of them. Give each use a name of its own.",
                    name=name,
                )
            if not is_in_order:
                self._run.has_branches = True
                self._used_once.add(full_name)
            self._ordinals[full_name] = ordinal + 1
            for enclosing in current_tries():
                enclosing.names.add(full_name)
        return full_name, ordinal

    def _entry(self, name: str, ordinal: int, kind: JournalKind) -> JournalEntry | None:
        entry = self._journal.get((name, ordinal))
        if entry is None and not self._used_once:
            self._guard.arrive((name, ordinal))
        if entry is not None and entry.kind is not kind:
            self._leased.hold_back(f"{name!r} is a {kind}, and the journal has a {entry.kind} there")
        return entry

    def _usage_key(self, place: tuple[str, int], run: int | None = None) -> str:
        """The key of the report at this place: for all runs of the handler, or for one try in one run."""
        tries = (enclosing.index for enclosing in current_tries())
        key = "/".join(map(str, place if run is None else (*place, run, *tries)))
        room = NAME_CHARS_MAX - len(self.idempotency_key) - 1
        if len(key) > room:
            key = hashlib.sha256(key.encode()).hexdigest()
        return f"{self.idempotency_key}/{key}"

    @contextmanager
    def _running_step(self, place: Place, on_caught: OnCaught | None = None) -> Iterator[None]:
        """Run a step until it is recorded. Nobody leaves the handler meanwhile, and failures are noted."""
        with self._run.in_step(current_caller()), self.failed_steps.noted(place, on_caught):
            yield

    def _require_recordable(self, name: str, ordinal: int, returns: Any) -> None:
        """Refuse a step that the journal could not take, before it has an effect.

        Raises:
            Unencodable: no result of this type can be read back.
            InvalidInput: the name breaks a rule.
        """
        require_result_type(returns, f"the result of step {name!r}")
        check(self._recording(name, ordinal, b""))

    async def _record_step(
        self, name: str, ordinal: int, value: Any, returns: Any, **more: Any
    ) -> JournalEntry:
        """Record a value; ``more`` are further fields of the command."""
        command = self._recording(name, ordinal, step_bytes(name, value, returns), **more)
        with recording():
            recorded = await self._leased.execute(command)
        self._leased.lease.must_stop |= recorded.must_stop
        return recorded.entry

    def _recording(self, name: str, ordinal: int, value: bytes, **more: Any) -> RecordStepArgs:
        return RecordStepArgs(**self._leased_work, name=name, ordinal=ordinal, value=value, **more)

    async def _record_sleep(self, place: Place, wake_at: int) -> JournalEntry:
        name, ordinal = place
        command = RecordSleepArgs(**self._leased_work, name=name, ordinal=ordinal, wake_at=wake_at)
        return (await self._leased.execute(command)).entry

    async def _go_on_after(self, caught: list[FailedStep]) -> None:
        """Go on to something that has an effect, once what the handler has caught is on record.

        Raises:
            LeaseLostInterrupt: the handler has ended, or another worker runs it now.
            CancelledError: this branch has lost, or the execution is rolled back.
        """
        reach_present()
        if replay := self._compensations.replaying():
            await park(replay)
        if self._guard.has_doubt:
            await self._guard.verify(self._run, self._leased)
        if self._run.has_branches:
            await self._waits.may_begin()
        if self._run.awaiting_others:
            await self._run.keep_slot()
        self._leased.require()
        if self._leased.lease.must_stop:
            raise asyncio.CancelledError
        if self._run.is_over:
            raise LeaseLostInterrupt("the handler had ended before this call")
        if caught:
            await self.failed_steps.record(caught)

    def _step_value(self, entry: JournalEntry, returns: Any) -> Any:
        """What a step has recorded. A value of another type waits for code that can read it."""
        try:
            return step_value(entry, returns)
        except Undecodable as error:
            self._leased.hold_back(f"what step {entry.name!r} has recorded does not fit its type: {error}")

    async def _go_on(self) -> None:
        """Go on to something that has an effect, in the branch that calls."""
        await self._go_on_after(self.failed_steps.caught())
        if self._pausing and not is_inside_step():
            await self._give_back(0)

    async def _sleep_until(self, wake_at: int, now: int | None = None) -> None:
        """Wait for an instant that is on record. The store is not asked about one before the claim."""
        if wake_at <= (now or self._claimed_at):
            return
        await self._go_on()
        if self._run.has_branches:
            await self._waits.until_over(Wait(wake_at=wake_at))
        elif wake_at > (now or await self._leased.now()):
            await self._give_back(wake_at)

    def _lasting(
        self, place: Place, waitpoint: FreshWaitpoint | UsePendingWaitpoint
    ) -> FreshWaitpoint | UsePendingWaitpoint:
        """A waitpoint that the next run finds again, if this one has to wait for another branch only."""
        if isinstance(waitpoint, UsePendingWaitpoint):
            return waitpoint
        seed = f"{self.idempotency_key}/{place}/{waitpoint.waitpoint_key}"
        return replace(waitpoint, waitpoint_id=str(uuid.uuid5(_WAITPOINTS, seed)))

    async def _deadline(self, place: Place, timeout: timedelta | float | None) -> int | None:
        """When a wait has no more time, counted from the first time that this place was reached."""
        if timeout is None:
            return None
        own_place = beside(place, TIMEOUT, 0)
        entry = self._journal.get(own_place)
        if entry is None:
            entry = await self._record_sleep(own_place, await self._leased.now() + in_milliseconds(timeout))
        return entry.wake_at

    async def _give_back(self, delay_until: int) -> None:
        """Give the lease up and leave the handler; the same attempt goes on at that instant."""
        await self._leave_with(
            DelayExecutionArgs(**self._leased_work, delay_until=delay_until, source="lease_holder")
        )

    async def _leave_with(self, command: SuspendExecutionArgs | DelayExecutionArgs) -> None:
        """Give the lease up and leave the handler. Return only if signals came before that."""
        if self._run.has_branches:
            await self._waits.until_over(Wait(command=command))
        elif not isinstance(await self._leased.execute(command), SuspendAlreadySatisfied):
            self._leased.gone = True
            raise ExecutionSuspendedInterrupt


def in_milliseconds(duration: timedelta | float) -> int:
    """A duration in milliseconds; numbers are seconds."""
    return round((duration.total_seconds() if isinstance(duration, timedelta) else duration) * 1_000)
