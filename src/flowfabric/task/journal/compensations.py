"""The compensations that a handler has registered, and the re-run in which a rollback collects them."""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any, NamedTuple

from flowfabric.contracts.journal import FORMAT_4, CompensationState, JournalEntry
from flowfabric.core.journal.roles import ADDABLE, JournalKey, Role, role_of
from flowfabric.reruns.activity import Counts
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import Branch, CancelScope, Member, current_cancel_scopes
from flowfabric.reruns.lifetimes.cut_groups import CutGroups
lazy from flowfabric.contracts.leases import ClaimedWork
lazy from flowfabric.reruns.variables import Variables
lazy from flowfabric.task.journal.step_options import StepOptions


class Compensation(NamedTuple):
    """A compensation registered by one call of ``on_rollback`` or ``on_end``."""

    name: str
    number: int
    options: StepOptions
    call: functools.partial[Any]
    variables: Variables
    """The application's context variables at the time of the call."""
    digest: bytes = b""
    """The digest of its plain data at the time of the call; see ``bound_values``."""


class Compensations:
    """The compensations known to one handler run.

    Attributes:
        registered: the journal keys of the compensations that any run has registered.
        on_end: the keys of those, and of the unstored ones, that also run after success.
        opening: the keys of those that this run has reached before its first step or wait.
        is_past_opening: whether this run has called a step or a wait.
        count: the number of the latest registration.
        inherited: the keys registered before a correction of the input, until this run has compared them.
        inherited_work: the keys of the steps and children from before such a correction.
        last_calls: by a branch's path, its last call that is not optional. Kept only with ``inherited_work``.
        found: the registered compensations that this run has reached.
        unstored: the compensations that this run has reached, and that no run has registered yet.
        before_new_call: a function that registers ``unstored``, if that is put off until the next new call.
        after_finished_step: the paths of the branches whose last call was a step that was recorded during a
            hand-over. They may still register its compensation.
        unstarted: by a branch's path, the steps with ``undo=`` that it has called and that have yet to start.
        is_caught_up: whether this run has begun a step or another call that a re-run must repeat.
        cut_groups: the task groups that a stop has cut short. None outside a rollback.
        doubtful: the names of the compensations that follow such a group, by their keys.
        replay: the cancel scope in which a rollback re-runs the handler. None outside a rollback.
        passable: the futures on which that re-run's new notes, tags, replies and usage reports are blocked,
            each with the path of its branch and the ``position`` at which it was called.
        pass_added: a function that wakes those that were added, and returns whether there were any.
        position: the entry whose outcome has led that re-run to the code that is running, if there is one.
        passing_to: the last entry that was unreached when the first of those futures was woken for an entry.
        unstored_before_passing: a copy of ``unstored`` from that time.
        undoing: the cancel scope in which a rollback runs the compensations. None outside a rollback.
        waiting_calls: the claim's field with this name.
        cleanup_failures: the names and errors of the calls that have failed in the handler's clean-up blocks.
    """

    before_new_call: Callable[[], Awaitable[None]] | None = None
    pass_added: Callable[[], bool] | None = None
    position: JournalEntry | None = None
    passing_to: JournalEntry | None = None
    unstored_before_passing: dict[JournalKey, Compensation]
    is_caught_up = is_past_opening = False
    cleanup_failures: Sequence[tuple[str, Exception]] = ()

    def __init__(self, journal: Sequence[JournalEntry], claim: ClaimedWork) -> None:
        is_rollback = claim.rollback is not None
        self.registered = {
            (entry.name, entry.ordinal)
            for entry in journal
            if entry.compensation is CompensationState.REGISTERED
        }
        self.count = len(self.registered)
        self.on_end = {(entry.name, entry.ordinal) for entry in journal if entry.is_on_end}
        self.opening: set[JournalKey] = set()
        self.inherited: set[JournalKey] = set()
        self.inherited_work: Collection[JournalKey] = ()
        self.last_calls: dict[str, JournalKey | None] = {}
        if claim.input_revision and claim.journal_format >= FORMAT_4 and not claim.trusts_journal:
            older = [entry for entry in journal if entry.input_revision != claim.input_revision]
            self.inherited = self.registered & {(entry.name, entry.ordinal) for entry in older}
            self.inherited_work = {
                (entry.name, entry.ordinal) for entry in older if role_of(entry) in (Role.STEP, Role.CHILDREN)
            }
        self.found: dict[JournalKey, Compensation] = {}
        self.unstored: dict[JournalKey, Compensation] = {}
        self.after_finished_step: set[str] = set()
        self.unstarted = Counts()
        self.cut_groups = CutGroups() if is_rollback else None
        self.doubtful: dict[JournalKey, str] = {}
        self.replay = Member("rollback", 0) if is_rollback else None
        self.passable: dict[Join, tuple[str, JournalEntry | None]] = {}
        self.undoing = CancelScope() if is_rollback else None
        self.waiting_calls = claim.waiting_calls

    @property
    def unreached(self) -> set[JournalKey]:
        """The keys of the registered compensations that this run has not reached."""
        return self.registered - self.found.keys()

    @property
    def has_unreached(self) -> bool:
        """Whether there are any. The sizes answer this at once while a re-run is on its way to them."""
        return len(self.registered) > len(self.found) or bool(self.unreached)

    def begin_without_rerun(self) -> None:
        """Admit only the calls of compensations from now on, because the handler has returned."""
        self.replay, self.undoing = Member("rollback", 0), CancelScope()
        self.replay.stop()

    def keep_on_end(self) -> None:
        """Forget the compensations that do not run after success."""
        self.found = {key: one for key, one in self.found.items() if key in self.on_end}
        self.unstored = {key: one for key, one in self.unstored.items() if key in self.on_end}
        self.registered &= self.on_end
        self.inherited &= self.on_end
        self.before_new_call = None

    def adopt(self, earlier: Compensations, journal_keys: set[JournalKey]) -> set[JournalKey]:
        """Take those of the keys that the re-run of an earlier attempt has reached, and return them."""
        reached = journal_keys & earlier.found.keys()
        self.found |= {key: earlier.found[key] for key in reached}
        self.doubtful |= {key: earlier.doubtful[key] for key in reached & earlier.doubtful.keys()}
        self.inherited -= reached - earlier.inherited
        return reached

    def note_cancelled_call(self, branch: Branch) -> None:
        """Take note of a call that a stop has cancelled, for the compensations that follow it."""
        if self.cut_groups is not None:
            self.cut_groups.note_cancelled_call(branch)

    def move_to(self, entry: JournalEntry, previous: JournalEntry | None) -> None:
        """Set ``position`` to a delivered entry, whose call was made at the position ``previous``.

        A call that a deployment has added is recorded after calls that follow it in the code. Such a call
        therefore counts only if it was recorded under the same lease as ``previous``.
        """
        epochs = {one.sequence[0] if one and one.sequence else None for one in (entry, previous)}
        self.position = previous if role_of(entry) in ADDABLE and len(epochs) > 1 else entry

    def replaying(self) -> Member | None:
        """Return the cancel scope in which a rollback is re-running the handler.

        Return None if the current code is not part of such a re-run. The re-run may not start any new call.
        """
        return None if self.replay is None or self.undoing in current_cancel_scopes() else self.replay


async def park(replay: Member, until: Join) -> None:
    """Block a branch that has reached an unrecorded call while a rollback is re-running the handler.

    Once all branches are blocked, the rollback cancels the branch, unless it wakes ``until``.
    """
    task = asyncio.current_task()
    if task is None or replay.is_stopped:
        raise asyncio.CancelledError
    replay.tasks[task] = None
    await until
