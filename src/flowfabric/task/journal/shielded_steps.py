"""The shielded steps of one handler run, from their first try to the registration that follows them.

A step is *open* once it has returned, until a registration follows it, or a step, a wait or another call that
shows that the handler has gone on without one. A note or a tag after an open step does not stop its branch.

A step is *left* if its latest try was interrupted, or if its branch was stopped while it was open. Only the
run that has executed a step can tell, so it stores the list, and re-runs correct it as they get further.
A run that loses its lease stores nothing, so the store tells the next one the names of its running steps.

A step with ``undo=`` registers within its own call, so it is never open.

Each shielded try costs one more commit, which lets ``explain`` name the step that a cancellation waits for. A
shielded step that reads another branch's queue needs a ``timeout``, or a cancellation could wait for ever.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final, NamedTuple

from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.core.journal.left_steps import (
    LEFT_STEPS_MAX,
    LEFT_STEPS_NAME,
    LeftStep,
    decode_left_steps,
    encode_left_steps,
    with_lost_steps,
)
from flowfabric.core.journal.roles import JournalKey, Role, attachment_role
from flowfabric.reruns.activity import HandlerRun
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.calls import Call, next_tick
from flowfabric.task.journal.cancellers import is_given_up
from flowfabric.task.journal.entries import Entries
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.core.explain import endings

log = logging.getLogger("flowfabric.worker")

NOTES_MAX: Final = 1_000
"""The number of notes and tags in a row that a stopped branch gets past. It stops at the next one."""


class OpenStep(NamedTuple):
    """A shielded step that has returned. Its times are values of ``next_tick``."""

    journal_key: JournalKey
    branch: Branch
    called_at: int
    returned_at: int
    may_be_left: bool
    """False if an earlier run has executed the step, and has not listed it."""


class ShieldedSteps:
    """The open and the left steps of one handler run."""

    def __init__(self, journal: Entries) -> None:
        self._journal = journal
        self._ordinal, self._stored = 0, encode_left_steps(())
        while (entry := journal.recorded.get((LEFT_STEPS_NAME, self._ordinal))) is not None:
            self._ordinal, self._stored = self._ordinal + 1, entry.value or b""
        self._left = {(step.name, step.ordinal): step for step in decode_left_steps(self._stored)}
        self._has_changed, self._writing = False, asyncio.Lock()
        self._trying: dict[JournalKey, None] = {}
        rollback = journal.claim.rollback
        self._lost = Counter(journal.claim.lost_steps) | Counter(rollback.shielded_steps if rollback else ())
        """The names of the steps that have lost their lease, until this run has tried or listed them."""
        self._tried: set[JournalKey] = set()
        """The lost steps that this run has tried again."""
        self._open: dict[str, OpenStep] = {}
        """The open steps by the paths of their branches."""
        self._inside = defaultdict[str, dict[str, OpenStep]](dict)
        """By a branch's path, the open steps in the branches inside it that were not stopped."""
        self._passed = Counter[str]()
        self._expected = Counter[str]()
        """By a branch's path, the registrations that may follow a note which it has got past."""
        self._with_undo: dict[JournalKey, tuple[Branch, tuple[Call, ...], Join]] = {}
        """The steps with ``undo=`` that have not returned: their branches, calls and futures for that."""
        self._undoable: set[JournalKey] = set()
        """Those of them that have registered."""
        self.undo_keys: dict[JournalKey, JournalKey] = {}
        """The keys of the compensations that steps with ``undo=`` have registered, by the steps' keys."""
        self.withheld: dict[JournalKey, bool] = {}
        """Those steps whose results the handler has not got, each with whether it has given the step up."""

    # Steps

    def begin_try(self, journal_key: JournalKey) -> None:
        """Take note of a try whose function is about to be called."""
        self._trying[journal_key] = None
        if self._lost[journal_key[0]] > 0 and journal_key not in self._tried:
            self._lost[journal_key[0]] -= 1
            self._tried.add(journal_key)

    def fail_try(self, journal_key: JournalKey, *, is_interrupted: bool) -> None:
        """Take note of a try that has no result."""
        self._trying.pop(journal_key, None)
        if is_interrupted:
            self._list(journal_key, is_interrupted=True)
        else:
            self._unlist(journal_key)

    def end_step(
        self, journal_key: JournalKey, branch: Branch, called_at: int, error: BaseException | None
    ) -> None:
        """Take note of the outcome with which a step returns to the handler."""
        if journal_key in self._with_undo:
            self._with_undo.pop(journal_key)[-1].wake()
        if journal_key in self._undoable:
            self._undoable.remove(journal_key)
            if error is not None or branch.is_stopped:
                self.withheld[journal_key] = is_given_up(branch, called_at)
            return
        was_tried = journal_key in self._trying
        self._trying.pop(journal_key, None)
        if error is not None:
            is_lost = self._lost[journal_key[0]] > 0 and journal_key not in self._journal.recorded
            if was_tried:
                self._list(journal_key, is_interrupted=True)
            elif is_lost and not isinstance(error, Exception) and journal_key not in self._tried:
                self._lost[journal_key[0]] -= 1
                self._list(journal_key, is_interrupted=True, is_lost=True)
            return
        listed = self._left.get(journal_key)
        if listed is not None and listed.is_interrupted:
            self._unlist(journal_key)
        step = OpenStep(journal_key, branch, called_at, next_tick(), was_tried or listed is not None)
        self._open[branch.path] = step
        for outer in branch.lineage():
            if outer.path != branch.path:
                self._inside[outer.path][branch.path] = step

    # Steps with `undo=`

    def begin_with_undo(self, journal_key: JournalKey, branch: Branch, *calls: Call) -> None:
        """Take note of a step with ``undo=``, and of the calls whose cancellation cancels it."""
        self._with_undo[journal_key] = branch, calls, Join()

    def register_undo(self, journal_key: JournalKey, undo_key: JournalKey) -> None:
        """Take note that a step has registered its own compensation."""
        self.undo_keys[journal_key] = undo_key
        self._undoable.add(journal_key)
        self._trying.pop(journal_key, None)
        self._unlist(journal_key)

    async def until_outlasted(self, within: Collection[object] | None = None) -> bool:
        """Wait for the steps with ``undo=`` whose callers are cancelled, in these scopes or in the run.

        Return whether there were any.
        """
        if returns := [
            returned
            for branch, calls, returned in self._with_undo.values()
            if any(call.is_cancel_requested for call in calls)
            and (within is None or any(scope in within for scope in branch.cancel_scopes))
        ]:
            await asyncio.wait(returns)
        return bool(returns)

    async def complete(self, run: HandlerRun) -> None:
        """Let the cancelled steps of a handler that has returned finish, so that they can be undone."""
        if self._with_undo:
            await run.settle()  # A cancellation may still be on its way to them.
            await self.until_outlasted()
        if not self._journal.leased.lease.is_interrupted:
            self.warn(completes=True)

    # The calls that follow them

    def open_before(self, branch: Branch, *, is_optional: bool = False) -> list[OpenStep]:
        """Return the open steps that a call follows: those of its branch, and inside and before that.

        An optional call leaves them open, so it gets only that of its own branch, which it may stop.
        """
        steps = [self._open[branch.path]] if branch.path in self._open else []
        if is_optional:
            return steps
        for inner in branch.lineage():
            step = None if inner.begun_by is None else self._open.get(inner.begun_by.path)
            if step is not None and step.returned_at < inner.begun_at:
                steps.append(step)
        return [*steps, *self._inside.get(branch.path, {}).values()]

    def go_on(self, branch: Branch, steps: Iterable[OpenStep]) -> None:
        """Take note that a branch has gone on after these steps without a registration."""
        self._close(steps)
        self._expected.pop(branch.path, None)

    def stop(self, steps: Iterable[OpenStep]) -> None:
        """Take note that the call after these steps was stopped. What other branches do next is no remedy."""
        for step in steps:
            if self._open.get(step.branch.path) is step:
                self._hide(step)
                if step.may_be_left:
                    self._list(step.journal_key, is_interrupted=False)

    def register(self, branch: Branch) -> None:
        """Take note of a registration, which is taken to undo all open steps before it."""
        self._close([step for step in self.open_before(branch) if step.returned_at < branch.called_at])
        self._passed[branch.path] = 0
        self._expected[branch.path] -= 1

    def is_open_in_thread(self, path: str) -> bool:
        """Return whether a sync handler's branch has an open step."""
        return path in self._open and self._open[path].branch.calling_thread is not None

    def expected_after_note(self, branch: Branch) -> int:
        """Return the number of registrations that a note or a tag in this branch may precede."""
        path = branch.path
        count = (path in self._open) + len(self._inside.get(path, ())) or max(self._expected[path], 0)
        return count if self._passed[path] < NOTES_MAX else 0

    def pass_note(self, branch: Branch, expected: int) -> None:
        """Take note that a stopped branch gets past a note or a tag."""
        self._passed[branch.path] += 1
        self._expected[branch.path] = expected

    # The list of left steps

    def interrupt_tries(self) -> None:
        """List the steps whose tries have not ended, because the run is about to give up its lease."""
        for journal_key in self._trying:
            self._list(journal_key, is_interrupted=True)

    def end_run(self, stopped_at: float) -> None:
        """List the unfinished tries, and the open steps that were called before the tick of a stop."""
        self.interrupt_tries()
        self.stop([step for step in self._open.values() if step.called_at < stopped_at])

    async def save_changes(self) -> None:
        """Store the list for a handler that goes on. A rollback stores it once, after its re-run."""
        journal = self._journal
        if self._has_changed and journal.claim.rollback is None and not journal.leased.lease.is_rehearsal:
            await self.save()

    async def save(self, *, is_over: bool = False) -> None:
        """Store the list if it has changed. If the handler ``is_over``, only the store may refuse that."""
        journal = self._journal
        async with self._writing:
            # An earlier write that was cancelled may have taken the ordinal, so the answer is compared.
            while self._has_changed and (value := encode_left_steps(self._listed)) != self._stored:
                name, ordinal = LEFT_STEPS_NAME, self._ordinal
                if is_over:
                    command = RecordStepArgs(
                        **journal.work, name=name, ordinal=ordinal, value=value, role=str(Role.ENDING)
                    )
                    entry = (await journal.leased.report(command)).entry
                else:
                    entry = await journal.record_bytes((name, ordinal), Role.ENDING, value)
                self._ordinal, self._stored = ordinal + 1, entry.value or b""
            self._has_changed = False

    def warn(self, *, completes: bool = False) -> None:
        """Warn of the left steps of a run that is ending. If it ``completes``, only the lost ones count."""
        lost = (name for name in +self._lost if attachment_role(name) is not Role.UNDO)
        if steps := with_lost_steps([step for step in self._listed if step.is_lost or not completes], lost):
            claim, words = self._journal.claim, endings.left_steps_words(steps)
            warn(
                log,
                Code.SHIELDED_STEP_NOT_UNDONE,
                f"{claim.execution_id} ({claim.execution_kind!r}) is ending. {words}",
                f"{endings.LEFT_STEPS_ADVICE} A compensation that is registered before its step covers this",
            )

    @property
    def _listed(self) -> list[LeftStep]:
        return list(islice(self._left.values(), LEFT_STEPS_MAX))

    def _list(self, journal_key: JournalKey, *, is_interrupted: bool, is_lost: bool = False) -> None:
        if attachment_role(journal_key[0]) is Role.UNDO:
            return  # A re-run or a rollback repeats an interrupted compensation.
        full_name = self._journal.full_name(journal_key)
        self._left[journal_key] = LeftStep(*journal_key, is_interrupted, full_name, is_lost)
        self._has_changed = True

    def _unlist(self, journal_key: JournalKey) -> None:
        self._has_changed |= self._left.pop(journal_key, None) is not None

    def _close(self, steps: Iterable[OpenStep]) -> None:
        for step in steps:
            if self._open.get(step.branch.path) is step:
                self._hide(self._open.pop(step.branch.path))
                self._unlist(step.journal_key)

    def _hide(self, step: OpenStep) -> None:
        for outer in step.branch.lineage():
            self._inside.get(outer.path, {}).pop(step.branch.path, None)
