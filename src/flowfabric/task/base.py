"""The base class of ``Task`` and ``SyncTask``."""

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
from flowfabric.handlers.signatures import TaskParameter
from flowfabric.reruns.activity import NoSlot
from flowfabric.reruns.branches import BranchingRun, Try, current_tries, is_inside_step
from flowfabric.task.budgets import Spending
from flowfabric.task.child_groups import Children
from flowfabric.task.journal.deployment import Deployment
from flowfabric.task.journal.entries import JournalKey, label_of
from flowfabric.task.journal.journal import Journal
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
from flowfabric.task.journal.step_options import NO_OPTIONS, StepOptions
from flowfabric.task.journal.waits import Wait, Waits
from flowfabric.task.leases.lease import LeasedEngine, Window
from flowfabric.task.processes import ProcessPool
from flowfabric.task.state import RunState

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from flowfabric.contracts.ids import LeaseFence
    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.contracts.leases import ClaimedWork

T = TypeVar("T")

_STEP_KEYS: Final = uuid.UUID("0d0c7c1e-3f56-4f0b-8a0e-5b1f6f2c9a44")


class TaskNotes:
    """The handler's local copy of the execution's notes.

    Only the worker that holds the lease writes notes, so the copy never becomes stale.
    """

    def __init__(self, document: bytes | None) -> None:
        self.document = document or EMPTY_DOCUMENT
        self.writing = asyncio.Lock()
        """A lock that makes the local copy and the store apply concurrent writes in the same order."""


def lazy(factory: Callable[[Any], T]) -> T:
    """Return a property that is computed on first use and shared by all threads and copies of a task."""

    def get(task: TaskBase) -> Any:
        parts = task._parts
        return parts[factory] if factory in parts else parts.setdefault(factory, factory(task))

    return cast("T", property(get))


class TaskBase(TaskParameter):
    """The attributes that ``Task`` and ``SyncTask`` share, which describe the running execution.

    Attributes:
        execution_id: the id of the running execution.
        tags: the execution's tags.
        kind: the execution's kind.
        lane: the lane that the execution was claimed from.
        lock: the name of the lock that the execution holds, or None.
        version: the version of the handler that first ran the execution.
    """

    _children = lazy(lambda task: Children(task._journal.recorded.values(), task._submissions))
    _frames = lazy(lambda _: Window(EARLIER_REQUESTS_MAX))
    _notes = lazy(lambda task: TaskNotes(task._claim.notes))
    _spending = lazy(lambda task: Spending(task._journal, lambda: task._waits))
    _state = lazy(lambda task: RunState(task._journal))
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
        self.tags = dict(claim.tags)
        self.kind = claim.execution_kind
        self.lane = claim.lane_id
        self.lock = claim.lock
        self.version = claim.version
        self._leased = leased
        self._run = run or BranchingRun(NoSlot())
        self._journal = Journal(leased, journal, self._run, code or Deployment())
        self._submissions = submissions or Submissions({}, leased.namespace)
        self._processes = processes or ProcessPool()
        self._options = NO_OPTIONS
        self._parts: dict[object, Any] = {}
        self._budget_ids = () if claim.policy is None else claim.policy.budget_ids or ()
        self._reopened: set[str] = set()
        """The ids of the published waitpoints that a later wait may reopen.

        Each of these waitpoints was closed by a signal or a timeout that was then discarded.
        """

    @property
    def attempt(self) -> int:
        """The zero-based index of the attempt.

        A retry or a worker crash starts a new attempt. Resuming after a wait does not.
        """
        if self._claim.attempt_index and not is_inside_step():
            self._journal.guard.has_read_run_state = True
        return self._claim.attempt_index

    @property
    def resumed(self) -> bool:
        """Whether this run continues an attempt that was paused by a wait or by a release of its lease."""
        self._note_run_state()
        return self._claim.resumed

    @property
    def idempotency_key(self) -> str:
        """An idempotency key that is the same in every run of this execution.

        To give each call to an external service its own key, use ``step_key`` instead.
        """
        return f"{self.execution_id}/{self._claim.generation}"

    @property
    def step_key(self) -> str:
        """A UUID for the running step, to pass to an external service as an idempotency key.

        The key differs for each loop iteration, branch and nested step. It stays the same across tries,
        crashes and replays that keep the journal. A fresh replay and a fork get new keys.

        Raises:
            InvalidInput: the key was read outside a step, or in a thread without the step's context.
        """
        tries = [scope for scope in self._journal.branch().scopes if isinstance(scope, Try)]
        if not tries:
            raise errors.InvalidInput(
                "task.step_key was read outside of a step. Read it inside the step's function, "
                'as in task.step("charge", lambda: charge(key=task.step_key)). '
                "A thread from run_in_executor or a pool has no step context: pass the key to it, "
                "or use asyncio.to_thread.",
                field="step_key",
            )
        return str(uuid.uuid5(_STEP_KEYS, f"{self.idempotency_key}/{label_of(tries[-1].journal_key)!a}"))

    @property
    def scheduled_at(self) -> datetime | None:
        """The time for which a schedule submitted this execution, in the schedule's time zone.

        The value is None if the execution was not submitted by a schedule.
        """
        text = self.tags.get(SCHEDULED_AT_TAG)
        return None if text is None else datetime.fromisoformat(text)

    @property
    def notes(self) -> dict[str, Any]:
        """A copy of the execution's current notes.

        In a re-run, the copy includes all notes that earlier runs wrote, even those that the handler writes
        further on in its code.
        """
        self._note_run_state()
        return msgspec.json.decode(self._notes.document, type=dict[str, Any])

    @property
    def fence(self) -> tuple[str, int, str]:
        """The lease id, lease epoch and attempt id, for use as a fencing token in external stores."""
        self._journal.has_read_lease |= not is_inside_step()
        return self._fence.lease_id, self._fence.lease_epoch, self._fence.attempt_id

    @property
    def _claim(self) -> ClaimedWork:
        """The current claim, which changes if the handler stays in memory during a wait."""
        return self._journal.claim

    @property
    def _fence(self) -> LeaseFence:
        fence: LeaseFence = self._journal.work["fence"]
        return fence

    def _note_run_state(self) -> None:
        """Record that the handler has read a value that any wait may change, such as ``task.resumed``.

        The handler may then take a different code path than in earlier runs.
        """
        if not is_inside_step():
            self._journal.guard.has_read_run_state = self._journal.has_read_lease = True

    def _with(self, options: StepOptions) -> Self:
        """Return a shallow copy of this task with different step options.

        Because the copy is shallow, a task must keep its mutable state in objects that both copies share.
        """
        task = copy.copy(self)
        task._options = options
        return task

    def _usage_key(self, journal_key: JournalKey, run: int | None = None) -> str:
        """Return the deduplication key for a usage report.

        By default the key is the same in every run. If ``run`` is given, the key is specific to that run and
        to the current try of each enclosing step.
        """
        tries = (enclosing.index for enclosing in current_tries())
        key = "/".join(map(str, journal_key if run is None else (*journal_key, run, *tries)))
        room = NAME_CHARS_MAX - len(self.idempotency_key) - 1
        if len(key) > room:
            key = hashlib.sha256(key.encode()).hexdigest()
        return f"{self.idempotency_key}/{key}"

    async def _begin(self, *, is_wait: bool = False) -> None:
        """Wait until the current call may start; see ``Journal.begin``.

        Unless ``is_wait`` is true, also wait until the execution's budgets allow the call.
        """
        await self._journal.begin(is_wait=is_wait)
        if not is_wait and (self._budget_ids or enclosing_reservations.get()):
            await self._spending.admit()

    async def _sleep_until(self, wake_at: int) -> None:
        """Wait until a recorded wake-up time.

        If that time had already passed when the execution was claimed, return without contacting the store.
        """
        if wake_at > self._journal.claimed_at:
            await self._begin(is_wait=True)
            if wake_at > self._journal.now_ms:
                await self._waits.until_over(Wait(wake_at=wake_at))

    async def _give_back(self) -> None:
        """Release the lease and stop this run of the handler.

        The execution is then resumed as soon as possible, without starting a new attempt.
        """
        delay = DelayExecutionArgs(**self._journal.work, delay_until=0, source="lease_holder")
        await self._waits.until_over(Wait(command=delay))


class Claimed(TaskBase):
    """The former name of ``TaskBase``.

    It remains a base class of ``Task`` and ``SyncTask`` for backward compatibility.
    """
