"""What ``Task`` and ``SyncTask`` have in common: the execution that a handler runs, and its journal."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import uuid
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

import msgspec

from flowfabric import errors
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.contracts.limits import EARLIER_REQUESTS_MAX, NAME_CHARS_MAX
from flowfabric.contracts.schedules import SCHEDULED_AT_TAG
from flowfabric.core.merge_patch import EMPTY_DOCUMENT
from flowfabric.handlers import TaskParameter
from flowfabric.handlers.activity import NoSlot
from flowfabric.handlers.branches import BranchingRun, Try, current_tries, is_inside_step
from flowfabric.task.budgets import Spending
from flowfabric.task.child_groups import Children
from flowfabric.task.deployment import Deployment
from flowfabric.task.entries import Place, label_of
from flowfabric.task.journal import Journal
from flowfabric.task.lease import LeasedEngine, Window
from flowfabric.task.processes import ProcessPool
from flowfabric.task.reserved_blocks import enclosing_reservations
from flowfabric.task.step_options import NO_OPTIONS, StepOptions
from flowfabric.task.waits import Wait, Waits

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.contracts.leases import ClaimedWork

T = TypeVar("T")

_STEP_KEYS: Final = uuid.UUID("0d0c7c1e-3f56-4f0b-8a0e-5b1f6f2c9a44")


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
        tags: the execution's tags.
        kind: the execution kind.
        lane: the lane it was claimed from.
        version: the version of the handler that ran the execution first.
    """

    _children = lazy(lambda task: Children(task._journal.recorded.values(), task._submissions))
    _frames = lazy(lambda _: Window(EARLIER_REQUESTS_MAX))
    _notes = lazy(lambda task: TaskNotes(task._claim.notes))
    _spending = lazy(lambda task: Spending(task._journal, lambda: task._waits))
    _waits = lazy(lambda task: Waits(task._journal))

    def __init__(
        self,
        leased: LeasedEngine,
        claim: ClaimedWork,
        journal: Sequence[JournalEntry] = (),
        run: BranchingRun | None = None,
        submissions: Submissions | None = None,
        *,
        processes: ProcessPool | None = None,
        code: Deployment | None = None,
    ) -> None:
        self.execution_id = claim.execution_id
        self.tags = claim.tags
        self.kind = claim.execution_kind
        self.lane = claim.lane_id
        self.version = claim.version
        self._claim = claim
        self._leased = leased
        self._run = run or BranchingRun(NoSlot())
        self._journal = Journal(leased, journal, self._run, code or Deployment())
        self._fence = claim.fence
        self._submissions = submissions or Submissions({}, leased.namespace)
        self._processes = processes or ProcessPool()
        self._options = NO_OPTIONS
        self._parts: dict[object, Any] = {}
        self._budget_ids = () if claim.policy is None else claim.policy.budget_ids or ()
        self._reopened: set[str] = set()
        """The published waitpoints that may be waited at again, because an outcome there did not count."""

    @property
    def attempt(self) -> int:
        """The attempt's index, from 0. Resuming keeps it; a retry, or a worker's death, has the next one."""
        self._note_run_state(differs=self._claim.attempt_index > 0)
        return self._claim.attempt_index

    @property
    def resumed(self) -> bool:
        """True if this run continues an attempt that waited or was given back."""
        self._note_run_state()
        return self._claim.resumed

    @property
    def idempotency_key(self) -> str:
        """The same for every run of this execution. For a call to a service, use ``step_key``."""
        return f"{self.execution_id}/{self._claim.generation}"

    @property
    def step_key(self) -> str:
        """A UUID for the step that is running: pass it to a service as the idempotency key.

        It differs for each round of a loop, each branch and each nested step. It stays the same in another
        try, after a crash, and in a replay that keeps the journal. A fresh replay and a fork get new keys.

        Raises:
            InvalidInput: it is read outside of a step, or in a thread that the step's context does not reach.
        """
        tries = [scope for scope in self._journal.branch().scopes if isinstance(scope, Try)]
        if not tries:
            raise errors.InvalidInput(
                "task.step_key was read outside of a step. Read it inside the step's function, "
                'as in task.step("charge", lambda: charge(key=task.step_key)). '
                "A thread from run_in_executor or a pool does not know its step: pass the key to it, "
                "or use asyncio.to_thread.",
                field="step_key",
            )
        return str(uuid.uuid5(_STEP_KEYS, f"{self.idempotency_key}/{label_of(tries[-1].place)!a}"))

    @property
    def scheduled_at(self) -> datetime | None:
        """The time on the schedule that this execution is for, in its zone; None without a schedule."""
        text = self.tags.get(SCHEDULED_AT_TAG)
        return None if text is None else datetime.fromisoformat(text)

    @property
    def notes(self) -> dict[str, Any]:
        """A copy of the notes as they are now, also of those that earlier runs wrote further down."""
        self._note_run_state()
        return msgspec.json.decode(self._notes.document, type=dict[str, Any])

    @property
    def fence(self) -> tuple[str, int, str]:
        """Lease id, lease epoch and attempt id, for downstream stores that can compare them."""
        return self._fence.lease_id, self._fence.lease_epoch, self._fence.attempt_id

    def _note_run_state(self, *, differs: bool = True) -> None:
        """The handler reads something that differs from run to run, so it may take another way."""
        if differs and not is_inside_step():
            self._journal.guard.has_read_run_state = True

    def _with(self, options: StepOptions) -> Self:
        """The same run with other options. So all state of a run is in objects that copies share."""
        task = copy.copy(self)
        task._options = options
        return task

    def _usage_key(self, place: Place, run: int | None = None) -> str:
        """The key of the report at this place: for all runs of the handler, or for one try in one run."""
        tries = (enclosing.index for enclosing in current_tries())
        key = "/".join(map(str, place if run is None else (*place, run, *tries)))
        room = NAME_CHARS_MAX - len(self.idempotency_key) - 1
        if len(key) > room:
            key = hashlib.sha256(key.encode()).hexdigest()
        return f"{self.idempotency_key}/{key}"

    async def _begin(self, *, is_wait: bool = False) -> None:
        """See ``Journal.begin``. Anything but a wait also needs the consent of the budgets."""
        await self._journal.begin(is_wait=is_wait)
        if not is_wait and (self._budget_ids or enclosing_reservations.get()):
            await self._spending.admit()

    async def _sleep_until(self, wake_at: int) -> None:
        """Wait for an instant that is on record. The store is not asked about one before the claim."""
        if wake_at > self._journal.claimed_at:
            await self._begin(is_wait=True)
            if wake_at > self._journal.now_ms:
                await self._waits.until_over(Wait(wake_at=wake_at))

    async def _give_back(self) -> None:
        """Give the lease up and leave the handler; the same attempt goes on as soon as it can."""
        delay = DelayExecutionArgs(**self._journal.work, delay_until=0, source="lease_holder")
        await self._waits.until_over(Wait(command=delay))
