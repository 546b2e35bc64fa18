"""Detecting handler code that does not match its journal.

There are five symptoms:

- A new call would start before a recorded step is reached. This suggests a renamed, removed or moved step,
  and continuing could repeat its effect. Each branch is checked separately. Code inside a step is not
  checked, since it may differ between tries.
- A recorded result was returned to a call with different arguments, and the recorded arguments appear under
  another journal key.
- A recorded call is given another item of a recorded set; see ``received_sets``.
- The handler returns before a recorded step, or its own code raises before a recorded call.
- A restart would discard a received signal that the code has not reached.

A submission that replaces a recorded one counts as a renamed step, unless the handler has ``strict=False``.
"""

import asyncio
import logging
import math
import sys
import time
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, chain
from operator import attrgetter
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from flowfabric.codec import Undecodable
from flowfabric.contracts.journal import FORMAT_6, JournalEntry
from flowfabric.core.journal import roles
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import WAIT_ORDINAL_STRIDE, JournalKey, Role, role_of
from flowfabric.handlers.exceptions import Fatal, Retry
from flowfabric.reruns.awaits import State
from flowfabric.reruns.branches import Branch, Member
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.entries import attachment_key, label_of
from flowfabric.task.journal.failures import leaves
from flowfabric.task.journal.journal import Journal
from flowfabric.task.journal.step_values import step_value
from flowfabric.task.matching.corrections import Correction
from flowfabric.task.matching.received_sets import ReceivedSets, searched_calls
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

CATCH_UP_S: Final = 30.0
"""How long the check for skipped steps waits when a new step runs in an asyncio task of its own.

The code that started that task may still be on its way to the recorded steps.
"""
POLL_S: Final = 0.01
UNREACHED_SHOWN: Final = 10
_IF_CORRECTED: Final = "If the corrected input takes another path, cancel the run and replay it afresh. "


class JournalGuard:
    """A checker that compares one handler run's calls with the entries that earlier runs have recorded.

    A skipped step holds the execution back if the handler has a version or is strict. Otherwise it is logged.

    Args:
        journal: the journal, whose lease is used to hold the execution back.
        entries: the entries of earlier runs.
        correction: the entries of earlier inputs, if the input was corrected.

    Attributes:
        has_records: whether there are entries to compare with.
        leftovers: the ordinals, by name, of the records that a failed attempt made after its failure. They
            need not be reached.
        received_sets: the sets that the handler has received.
        varies_in_attempt: whether the handler has read a value that differs even between the runs of one
            attempt, such as ``task.resumed``.
    """

    varies_in_attempt = _has_gone_on = False

    def __init__(
        self, journal: Journal, entries: Sequence[JournalEntry], correction: Correction | None
    ) -> None:
        self.has_records = bool(entries)
        self.leftovers: Mapping[str, Container[int]] = {}
        self.received_sets = ReceivedSets()
        self._journal, self._entries, self._correction = journal, entries, correction
        self._leased, self._full_names = journal.leased, journal.full_names
        self._ordinals, self._shown = journal.ordinals, journal.shown
        self._misdelivered: dict[int, JournalKey] = {}
        """The keys of the entries whose results were returned to a call with different arguments.

        The dict is indexed by each entry's recorded fingerprint.
        """

    def release(self) -> None:
        """Drop the entries, because the run has ended."""
        self._entries, self.received_sets = (), ReceivedSets()
        self._calls_by_path, self._last_calls, self._unreached_calls, self._rollback_calls = {}, {}, [], []
        self._last_begun = {}

    def compare(
        self,
        journal_key: JournalKey,
        recorded: int,
        current: int,
        arguments: Any,
        digest: Callable[[str, Any], int],
    ) -> str:
        """Return the evidence that recorded results go to the wrong calls, or else an empty string.

        ``recorded`` is the entry's fingerprint, or 0 without one. Different arguments alone prove nothing,
        since timestamps, ids or an LLM prompt may legitimately change. ``arguments`` are the values
        that ``digest`` turns into the fingerprint.
        """
        if not (recorded or self._misdelivered):
            return ""
        if recorded == (current := self._leased.stored_fingerprint(current)):
            return ""
        if (other := self._misdelivered.get(current, journal_key)) != journal_key:
            if self._correction is not None:
                self._correction.require_trusted(other)
            return Rule.DETERMINISM.cited(
                f"{self._shown(journal_key)} has the arguments that {self._shown(other)} was "
                "recorded with, and the latter now has different arguments",
                "Make the calls in the same order in every re-run: sort any set that you iterate "
                "over, and take the items from the handler's input or from a step's result",
            )
        if recorded:
            self._misdelivered[recorded] = journal_key
        if recorded and self._is_other_pick(journal_key, recorded, arguments, digest):
            return Rule.DETERMINISM.cited(
                f"{self._shown(journal_key)} is given another item of a set than it was recorded "
                "with, because the order of a set differs between processes",
                "Sort the set before you iterate over it or pick from it",
            )
        return ""

    def _is_other_pick(
        self, journal_key: JournalKey, recorded: int, arguments: Any, digest: Callable[[str, Any], int]
    ) -> bool:
        """Return whether a call differs from its record only in an item of a received set.

        After a corrected input the set itself may differ, and a handler may pick by its attempt's number.
        """
        if not self.received_sets or self._correction is not None or self._journal.has_read_run_state:
            return False
        searched = searched_calls(self._leased.submitter_id, self._journal.release)
        if recorded in searched:
            return False
        for picks in self.received_sets.with_other_picks(journal_key[0].rpartition(" > ")[2], arguments):
            if self._leased.stored_fingerprint(digest(journal_key[0], picks)) == recorded:
                return True
        searched.add(recorded)
        return False

    async def verify(self, journal_key: JournalKey, role: Role, branch: Branch, *, is_wait: bool) -> None:
        """Check that no recorded step was skipped before a new call starts.

        Raises:
            HeldBackInterrupt: a recorded step was skipped, and the handler has a version or is strict.
        """
        if role in roles.ADDABLE or self.may_skip():
            return
        if (handled := sys.exception() or branch.exception) is not None:
            # The run may be waiting in this very block.
            self.require_progress(handled, may_be_at_wait=is_wait or journal_key in self._begun)
        self._has_gone_on |= not branch.path
        holds_misfits = self._journal.holds_misfits
        if holds_misfits and role is not Role.SUBMISSION and _is_in_winner(branch, is_wait=is_wait):
            new = self._shown(journal_key)
            self._hold_back(
                Rule.NAMES.cited(
                    f"{new} would begin in a branch that has already won its race",
                    "Raise version=, and make the new call under `if task.version`",
                ),
                f"{new} runs, although its race is over",
            )
        gate = branch.gate
        assert gate is not None
        passed = self._skipped_step(journal_key, gate)
        # A deployment may add a submission before any other call.
        if passed is None or (role is Role.SUBMISSION and not self._is_submission(passed)):
            return
        # Let the other asyncio tasks run first. If the journal has no event order, calls that run as asyncio
        # tasks may allocate their journal keys slightly later.
        run, starter, until = branch.run, branch.begun_by, time.monotonic() + CATCH_UP_S
        await asyncio.sleep(0)
        await run.settle()
        caller = starter.caller if starter is not None and starter.path == branch.path else None
        while isinstance(caller, asyncio.Task) and run.state_of(caller) is not State.IDLE:
            if not holds_misfits:
                return
            if self._skipped_step(journal_key, gate) is None or time.monotonic() > until:
                break
            await asyncio.sleep(POLL_S)
        if (passed := self._skipped_step(journal_key, gate)) is None:
            return
        new, skipped = self._shown(journal_key), self._shown(passed)
        corrected = _IF_CORRECTED if self._correction else ""
        reason = Rule.NAMES.cited(
            f"{new} would run, but {skipped} was recorded and was not asked for",
            f"{corrected}If {skipped} was renamed, its effect would repeat: restore the name. If a call was "
            "inserted, moved or removed, raise version= and keep the old path under `if task.version`. If "
            "the code has not changed, its path depends on a value that belongs in a step",
        )
        if holds_misfits:
            if corrected and not (is_wait or role is Role.SUBMISSION):
                self._journal.checks.require_inherited_compensations()  # A waiver would not help with that.
            self._hold_back(reason, f"{new} runs, even if {skipped} has done the same work", role)
        self.has_records = False
        warn(
            log,
            Code.STEP_SKIPPED,
            f"{self._leased.lease.claim.execution_id}: {reason}",
            "The new call runs anyway; with strict=True, or if the handler had version= set, the run would "
            "be held back",
        )

    def is_misfit(self, journal_key: JournalKey, role: Role, gate: Gate) -> bool:
        """Return whether a new call would skip a recorded step, for which ``verify`` holds the run back."""
        journal = self._journal
        is_checked = journal.holds_misfits and role not in roles.ADDABLE and not self.may_skip()
        return is_checked and self._skipped_step(journal_key, gate) is not None

    def may_skip(self) -> bool:
        """Return whether unchanged code may leave a recorded step out.

        An attempt's number is the same in all its runs, so one that has reached all steps must do so again.
        """
        return self._journal.may_diverge() and (self.varies_in_attempt or self._caught_up is None)

    async def mark_caught_up(self) -> None:
        """Store that this attempt has reached all recorded steps, if it has."""
        journal, claim = self._journal, self._journal.claim
        if self.varies_in_attempt or claim.rollback or claim.journal_format < FORMAT_6 or self._caught_up:
            return
        required = self._unreached_required
        while required and required[-1][1] < self._ordinals.get(required[-1][0], 0):
            required.pop()
        if not required:
            await journal.record_marker(self._caught_up_key, Role.CAUGHT_UP)

    def require_compensations(self, missing: Sequence[JournalKey]) -> None:
        """Hold a strict or versioned handler's rollback back if it has not reached all compensations."""
        if self._journal.holds_misfits and (expected := self.expected(missing)):
            needed = self._shown(expected[0])
            self._hold_back(
                Rule.NAMES.cited(
                    f"the rollback needs {needed}, a compensation that this version of the code does not "
                    "reach",
                    "Restore it under that name, and guard any new call before it with task.version",
                ),
                f"the other compensations run, {needed} does not, and the run ends as rollback_failed",
            )

    def require_steps(self) -> None:
        """Hold a strict handler back if it has returned before a recorded step of its main branch.

        A task that the main branch has not started counts as a part of that branch.
        """
        journal, gate = self._journal, self._journal.root.gate
        if not journal.holds_slips or self.may_skip():
            return
        assert gate is not None
        unbegun = [path for path in self._unbegun if not (_parent_of(path) or gate.code.has_line(path))]
        # A corrected input may need fewer steps.
        earlier = {
            journal_key
            for entry in self._entries
            if entry.input_revision != journal.claim.input_revision
            for _, journal_key in _with_groups((entry.name, entry.ordinal), _path_of(entry) or "")
        }
        for path in ("", *unbegun):
            for journal_key, role in self._recorded.get(path, ()):
                is_optional = role in roles.ADDABLE or label_of(journal_key) in gate.order.optional
                if not (is_optional or journal_key in earlier or self._is_key_reached(journal_key)):
                    skipped = self._shown(journal_key)
                    self._leased.lease.hold_back(
                        Rule.DETERMINISM.cited(
                            f"the handler has returned, but {skipped} was recorded and was not asked for",
                            "Remove the condition that returns, or put it into a step that only new runs "
                            "make. For that, or for a removed step, raise version= and use `if task.version`",
                        ),
                        if_waived=f"the run completes, and the effect of {skipped} stays",
                    )

    def require_progress(self, error: BaseException, *, may_be_at_wait: bool = False) -> None:
        """Hold a strict handler back if its own code has raised before a call that an earlier run made."""
        journal, lease = self._journal, self._leased.lease
        if not journal.holds_slips or lease.claim.rollback or lease.is_interrupted or lease.is_rehearsal:
            return
        is_intended = any(isinstance(leaf, (Fatal, Retry)) for leaf in leaves(error))
        if is_intended or not isinstance(error, Exception) or journal.origin_of(error)[0] or self.may_skip():
            return
        if (ahead := self._call_ahead()) is not None:
            place = self._shown((ahead.name, ahead.ordinal % WAIT_ORDINAL_STRIDE))
        elif lease.is_waiting and not may_be_at_wait:
            place = "the wait that the run is in"
        else:
            return
        log.info("%s has raised before %s", lease.claim.execution_id, place, exc_info=error)
        raised = type(error).__name__ if lease.hides_values else summary(error)
        lease.hold_back(
            Rule.NAMES.cited(
                f"the handler has raised before {place}, which an earlier run has reached: {raised}",
                "Let the code accept the recorded results, or keep the old path under `if task.version`. "
                "To end the run on purpose, raise Fatal",
            ),
            if_waived="the exception takes its course",
        )

    def _call_ahead(self) -> JournalEntry | None:
        """Return the last recorded call of a branch, if this run has yet to reach it or a later call."""
        if self._has_gone_on:
            return None  # A deployment may have removed the last sleep or wait.
        claim = self._journal.claim
        main = self._last_calls.get(("", False), [])
        ahead = [*main]
        # A retry may repeat the exception of one branch before the others are as far as they were.
        if not (claim.retry_count or claim.replay_count):
            for (path, with_nested), calls in self._last_calls.items():
                if path and not with_nested and not self._is_in_ended_call(path):
                    ahead += [call for call in calls if not any(precedes(call, last) for last in main)]
        return next((call for call in ahead if not (call.is_optional or self._is_reached(call))), None)

    def _is_in_ended_call(self, path: str) -> bool:
        """Return whether a branch is in a race or a map that has ended, which a re-run need not enter."""
        recorded = self._journal.recorded
        return any(
            outer in recorded or attachment_key(outer, Role.FAILURE, 0) in recorded
            for outer, _ in roles.enclosing_calls(path)
        )

    def require_signals(self, restart: JournalKey) -> None:
        """Hold a restart back, in any app, if it would discard a signal that the code has not reached."""
        journal, lease = self._journal, self._leased.lease
        # A recorded refusal is raised again, and the handler goes on to its later signals.
        refusal = attachment_key(restart, Role.FAILURE, journal.count(restart, Role.RETRY))
        is_real = not (lease.claim.rollback or lease.is_rehearsal or refusal in journal.recorded)
        if not is_real or lease.claim.is_strictness_waived or self.may_skip():
            return
        waits = [one for one in self._entries if one.signals and self._is_unreached_signal(one)]
        if not waits:
            return
        count = sum(len(wait.signals) for wait in waits)
        signals = "a received signal" if count == 1 else f"{count:,} received signals"
        first = self._shown((waits[0].name, waits[0].ordinal % WAIT_ORDINAL_STRIDE))
        assert journal.root.gate is not None
        is_held_anyway = journal.version and self.is_misfit(restart, Role.STEP, journal.root.gate)
        lease.hold_back(
            Rule.NAMES.cited(
                f"task.restart would discard {signals} that the code has not reached, starting at {first}",
                "Raise version=, and keep the old round under `if task.version`. If the code has not "
                "changed, the round's length depends on a value that belongs in a step",
            ),
            if_waived="" if is_held_anyway else f"the run restarts, and loses {signals}",
        )

    def _is_unreached_signal(self, wait: JournalEntry) -> bool:
        """Return whether a wait has consumed signals that unchanged code would have reached by now."""
        if wait.timed_out or self._is_reached(wait) or (path := _path_of(wait)) is None:
            return False
        recorded = self._journal.recorded
        is_returned = attachment_key((wait.name, wait.ordinal), Role.RESTART, 0) in recorded
        is_set_aside = (wait.name, wait.ordinal + WAIT_ORDINAL_STRIDE) in recorded
        is_leftover = wait.ordinal % WAIT_ORDINAL_STRIDE in self.leftovers.get(wait.name, ())
        if is_returned or is_set_aside or is_leftover or self._is_in_detour(wait):
            return False
        if self._journal.may_diverge() and not (self._caught_up and precedes(self._caught_up, wait)):
            return False  # An earlier attempt may have received it on another path.
        # A re-run need not enter a step or a group that has ended, whether it succeeded or not.
        return not any(
            outer in recorded or outer[1] < self._ordinals.get(outer[0], 0)
            for outer, _ in roles.enclosing_calls(path)
        )

    def _hold_back(self, reason: str, otherwise: str, role: Role = Role.STEP) -> NoReturn:
        """Hold back code that does not fit. ``otherwise`` is the effect of a waiver."""
        is_held_anyway = self._journal.version and role is not Role.SUBMISSION
        self._leased.lease.hold_back(reason, if_waived="" if is_held_anyway else otherwise)

    def _is_submission(self, journal_key: JournalKey) -> bool:
        entry = self._journal.recorded.get(journal_key)
        return entry is not None and role_of(entry) is Role.SUBMISSION

    def expected(self, journal_keys: Collection[JournalKey]) -> list[JournalKey]:
        """Return those of the recorded keys that unchanged code must reach in this run."""
        if not journal_keys or self.may_skip():
            return []
        return [
            (entry.name, entry.ordinal)
            for entry in self._entries
            if (entry.name, entry.ordinal) in journal_keys and not self._is_in_detour(entry)
        ]

    def with_detours(self) -> Iterator[tuple[JournalEntry, bool]]:
        """Yield the entries, each with whether it is a reaction to a failure that may pass."""
        for entry in self._entries:
            yield (
                entry,
                self._is_in_detour(entry) or entry.ordinal in self.leftovers.get(entry.name, ()),
            )

    def has_unreached_since(self, instant: int) -> bool:
        """Return whether the journal has a call that this run has not made yet.

        Only calls recorded at or after ``instant`` are considered.
        """
        calls = self._unreached_calls
        while calls and self._is_reached(calls[-1]):
            calls.pop()
        return bool(calls) and calls[-1].recorded_at >= instant

    def lacks_last_call(self, path: str, *, with_nested: bool) -> bool:
        """Return whether the last recorded call of a branch, or of it and those inside it, is unreached."""
        return not all(map(self._is_reached, self._last_calls.get((path, with_nested), ())))

    def entries_ahead(self, path: str, gate: Gate) -> Iterator[JournalEntry]:
        """Yield the unreached entries of a branch's last call, and of the tasks that it has yet to create."""
        unbegun = (inner for task, inner in self._in_tasks.get(path, ()) if not gate.code.has_line(task))
        for one in chain([path], unbegun):
            yield from (entry for entry in self._last_begun.get(one, ()) if not self._is_reached(entry))

    def last_unreached(self, since: JournalEntry | None) -> JournalEntry | None:
        """Return the last call that a rollback has yet to reach, unless it was recorded before ``since``."""
        calls = self._rollback_calls
        while calls and self._is_reached(calls[-1]):
            calls.pop()
        return calls[-1] if calls and not (since and precedes(calls[-1], since)) else None

    def next_unreached(self, path: str, prefix: str) -> JournalKey | None:
        """Return a call whose name has a prefix, and that a branch has recorded after all that it reached."""
        if self.may_skip():
            return None
        for entry in reversed(self._calls_by_path.get(path, ())):
            if self._is_reached(entry):
                break
            if (entry.full_name or entry.name).startswith(path + prefix) and not self._is_in_detour(entry):
                return entry.name, entry.ordinal
        return None

    def unreached_steps(self) -> str:
        """Describe the recorded steps that this run has not reached, or return an empty string."""
        if not self.has_records:  # There are no recorded steps, or a warning has already listed them.
            return ""
        journal_keys = [
            (entry.name, entry.ordinal)
            for entry in self._entries
            if entry.ordinal >= self._ordinals.get(entry.name, 0) and _is_own_work(entry)
        ]
        more = (
            f" and {len(journal_keys) - UNREACHED_SHOWN} more" if len(journal_keys) > UNREACHED_SHOWN else ""
        )
        return ", ".join(map(self._shown, journal_keys[:UNREACHED_SHOWN])) + more

    def _skipped_step(self, new: JournalKey, gate: Gate) -> JournalKey | None:
        """Return the first recorded step that would be skipped if the new call started, or None.

        If the call is in a new group, such as a ``gather``, the branch that started the group is checked too.
        """
        path = ""
        for path, journal_key in _with_groups(new, roles.split(self._full_names.get(new[0], new[0]))[0]):
            if journal_key in self._begun:
                return None
            if (passed := self._first_unreached(path, gate)) is not None:
                return passed
        return self._renamed_from(path, gate)

    def _renamed_from(self, path: str, gate: Gate) -> JournalKey | None:
        """Detect that an asyncio task's function was renamed, and return a step recorded under the old name.

        A task's branch path contains its function's name. After a rename, the task at ``path`` has no journal
        entries, while a sibling task that has recorded steps has not started.
        """
        if not roles.is_task_path(path) or path in self._paths:
            return None
        self._unbegun = [other for other in self._unbegun if not gate.code.has_line(other)]
        other = next((other for other in self._unbegun if _parent_of(other) == _parent_of(path)), None)
        return None if other is None else self._first_unreached(other, gate)

    def _first_unreached(self, path: str, gate: Gate) -> JournalKey | None:
        """Return the first recorded step of a branch that this run has not reached.

        Steps in threads that the handler started itself are ignored, since they may run at any time.
        """
        recorded = self._recorded.get(path)
        while recorded:
            journal_key, role = recorded[0]
            name, ordinal = journal_key
            is_unreached = ordinal >= self._ordinals.get(name, 0)
            if is_unreached and (label_of(journal_key) not in gate.order.optional or role is Role.SUBMISSION):
                return journal_key
            recorded.popleft()
        return None

    def _is_reached(self, call: JournalEntry) -> bool:
        return call.ordinal % WAIT_ORDINAL_STRIDE < self._ordinals.get(call.name, 0)

    def _is_key_reached(self, journal_key: JournalKey) -> bool:
        return journal_key[1] < self._ordinals.get(journal_key[0], 0)

    def _is_in_detour(self, entry: JournalEntry) -> bool:
        starts, ends = self._detour_bounds
        begun = bisect_right(starts, entry.recorded_at)
        return begun > 0 and entry.recorded_at <= ends[begun - 1]

    @property
    def _caught_up_key(self) -> JournalKey:
        claim = self._journal.claim  # A fork copies the entries, and counts its attempts anew.
        return f"flowfabric caught up {claim.execution_id}{roles.STATE_COPY_SUFFIX}", claim.attempt_index

    @cached_property
    def _caught_up(self) -> JournalEntry | None:
        """The marker of an earlier run of this attempt. It is read before this run writes one."""
        return self._journal.recorded.get(self._caught_up_key)

    @cached_property
    def _unreached_required(self) -> list[JournalKey]:
        """The required calls outside steps. Reached ones are dropped from the end."""
        branches = (calls for path, calls in self._recorded.items() if not roles.is_in_step(path))
        return [journal_key for journal_key, _ in chain.from_iterable(branches)]

    @cached_property
    def _detour_bounds(self) -> tuple[list[int], list[float]]:
        """The starts of the detours in order, and for each, the latest end of any detour up to it."""
        detours = sorted(_detours(self._entries))
        return [start for start, _ in detours], list(accumulate((end for _, end in detours), max))

    @cached_property
    def _calls_by_path(self) -> dict[str, list[JournalEntry]]:
        """The recorded calls of each branch, in order."""
        calls = defaultdict(list)
        for entry in self._entries:
            if role_of(entry) in roles.CALLS and (path := _path_of(entry)) is not None:
                calls[path].append(entry)
        return calls

    @cached_property
    def _last_calls(self) -> dict[tuple[str, bool], list[JournalEntry]]:
        """Each branch's last calls, without and with its nested branches. Several have no known order."""
        calls = defaultdict(list)
        for path, entry in self._lasting_calls():
            calls[path, False].append(entry)
            for outer in {"", *roles.enclosing_paths(path)}:
                calls[outer, True].append(entry)
        return {scope: _latest(entries) for scope, entries in calls.items()}

    @cached_property
    def _last_begun(self) -> dict[str, list[JournalEntry]]:
        """Each branch's last calls, also in steps. An attached or nested entry stands for a missing one."""
        begun = defaultdict(list)
        for entry in self._entries:
            role, path = role_of(entry), _path_of(entry)
            if path is None or entry.is_optional or role is Role.UNDO:
                continue
            keys = [outer for outer, _ in roles.enclosing_calls(path)]
            if role in roles.SUFFIXES and (owner := roles.owner_of(entry.name)):
                keys.append(owner)
            if role in roles.CALLS:
                begun[path].append(entry)
            for name, ordinal in keys:
                if (name, ordinal) not in self._journal.recorded and not roles.is_digest(name):
                    begun[roles.split(name)[0]].append(replace(entry, name=name, ordinal=ordinal))
        return {
            path: [one for one in _latest(entries) if one.ordinal not in self.leftovers.get(one.name, ())]
            for path, entries in begun.items()
        }

    @cached_property
    def _in_tasks(self) -> dict[str, list[tuple[str, str]]]:
        """For each branch, the path of each of its asyncio tasks with each path in it that has calls."""
        paths = defaultdict(list)
        for path in self._last_begun:
            for task in filter(roles.is_task_path, roles.enclosing_paths(path)):
                paths[_parent_of(task)].append((task, path))
        return paths

    @cached_property
    def _rollback_calls(self) -> list[JournalEntry]:
        """The lasting calls, the latest last. Reached ones are dropped from the end."""
        calls = [entry for _, entry in self._lasting_calls()]
        return sorted(calls, key=lambda entry: (entry.recorded_at, entry.sequence or (math.inf,)))

    def _lasting_calls(self) -> Iterator[tuple[str, JournalEntry]]:
        """Yield the calls that a rollback should reach, with their paths.

        Those are all compensations, and the present input's other calls outside steps, except for reports and
        reactions to failures. A stored failure stands for its call.
        """
        revision = self._journal.claim.input_revision
        for entry, is_detour in self.with_detours():
            role, path = role_of(entry), _path_of(entry)
            if role is Role.COMPENSATION:
                yield path or "", entry
            elif (
                is_detour
                or entry.is_optional
                or entry.input_revision != revision
                or path is None
                or roles.is_in_step(path)
            ):
                continue
            elif role is Role.FAILURE and (owner := roles.owner_of(entry.name)):
                yield path, replace(entry, name=owner[0], ordinal=owner[1])
            elif role in roles.CALLS and role not in roles.REPORTS:
                yield path, entry

    @cached_property
    def _unreached_calls(self) -> list[JournalEntry]:
        """The recorded calls outside steps, the latest last. Reached calls are dropped from the end."""
        branches = (calls for path, calls in self._calls_by_path.items() if not roles.is_in_step(path))
        return sorted(chain.from_iterable(branches), key=attrgetter("recorded_at"))

    @cached_property
    def _begun(self) -> set[JournalKey]:
        """The keys of the calls that earlier runs have started.

        A call is known to have started if the journal has a nested entry or extra data for it, such as a
        failure.
        """
        begun = {outer for path in self._paths for outer, _ in roles.enclosing_calls(path)}
        for entry in self._entries:
            owner = roles.owner_of(entry.name) if role_of(entry) in roles.SUFFIXES else None
            while owner is not None:
                begun.add(owner)
                owner = roles.owner_of(owner[0])
        return begun

    @cached_property
    def _paths(self) -> set[str]:
        """The branch paths under which earlier runs have recorded entries."""
        return {
            outer for path in set(map(_path_of, self._entries)) for outer in roles.enclosing_paths(path or "")
        }

    @cached_property
    def _unbegun(self) -> list[str]:
        """The paths of asyncio tasks that have recorded steps and that this run may not have started."""
        return [path for path in self._recorded if roles.is_task_path(path)]

    @cached_property
    def _recorded(self) -> dict[str, deque[tuple[JournalKey, Role]]]:
        """A queue of required calls for each branch path. Calls that this run has reached are dropped."""
        recorded: dict[str, deque[tuple[JournalKey, Role]]] = defaultdict(deque)
        for entry, is_detour in self.with_detours():
            role, own_path = role_of(entry), _path_of(entry)
            if role in roles.REQUIRED and own_path is not None and not (is_detour or entry.is_optional):
                for path, journal_key in _with_groups((entry.name, entry.ordinal), own_path):
                    recorded[path].append((journal_key, role if path == own_path else Role.STEP))
        return recorded


def _path_of(entry: JournalEntry) -> str | None:
    """Return the path of an entry's branch, or None if an earlier release has stored only its digest."""
    name = roles.full_name_of(entry)
    return None if name is None else roles.split(name)[0]


def precedes(entry: JournalEntry, other: JournalEntry) -> bool:
    """Return whether an entry is known to have been recorded before another one."""
    if entry.recorded_at == other.recorded_at and entry.sequence and other.sequence:
        return entry.sequence < other.sequence
    return entry.recorded_at < other.recorded_at


def _latest(entries: Sequence[JournalEntry]) -> list[JournalEntry]:
    """Return the entries that precede none of the others."""
    last = max(entries, key=lambda entry: (entry.recorded_at, entry.sequence or ()))
    return [entry for entry in entries if not precedes(entry, last)]


def _is_own_work(entry: JournalEntry) -> bool:
    """Return whether an entry is a required call with an effect, outside steps, pools and ``map``."""
    role, path = role_of(entry), _path_of(entry)
    if path is None or entry.is_optional or role not in roles.REQUIRED or role in roles.ADDABLE:
        return False
    return all(
        is_group and roles.split(name)[1] != "map" for (name, _), is_group in roles.enclosing_calls(path)
    )


def _detours(entries: Sequence[JournalEntry]) -> list[tuple[int, float]]:
    """Return the periods during which the handler was reacting to a failure that a re-run may not see again.

    Steps recorded in these spans are not expected in a re-run.
    """
    failed_at = {
        (roles.owner_of(entry.name), entry.ordinal): entry.recorded_at
        for entry in entries
        if role_of(entry) is Role.FAILURE
    }
    spans: list[tuple[int, float]] = []
    for entry in entries:
        if (role := role_of(entry)) in (Role.RETRY, Role.RESTART):
            since = None
            with suppress(Undecodable):
                since = step_value(entry, int | None)
            if since is None:
                since = failed_at.get((roles.owner_of(entry.name), entry.ordinal), 0)
            spans.append((since, entry.recorded_at))
        elif role is Role.UNSTORED_FAILURE:
            spans.append((entry.recorded_at, float("inf")))
    return spans


def _with_groups(journal_key: JournalKey, path: str) -> list[tuple[str, JournalKey]]:
    """Return a journal key and the keys of its enclosing groups, each with its branch path."""
    group = roles.innermost_group(path)
    if group is None or roles.is_digest(group[0]):  # A digest does not reveal the group's own path.
        return [(path, journal_key)]
    return [(path, journal_key), *_with_groups(group, roles.split(group[0])[0])]


def _parent_of(path: str) -> str:
    return roles.split(path.removesuffix(" > "))[0]


def _is_in_winner(branch: Branch, *, is_wait: bool) -> bool:
    """Return whether a new call is part of a recorded winner of a race, which should need no new calls.

    An asyncio task that the winner leaves running may make new calls. Its steps start after the winner has
    returned, but its waits can start earlier, so only the winner's own waits count.
    """
    scopes = branch.cancel_scopes
    if is_wait:
        scopes = scopes[-1:] if branch.is_member else ()
    return any(isinstance(scope, Member) and scope.has_won for scope in scopes)
