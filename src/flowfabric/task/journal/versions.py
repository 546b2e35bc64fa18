"""Detecting handler code that does not match its journal.

There are two symptoms:

- A new call would start before a recorded step is reached. This suggests a renamed, removed or moved step,
  and continuing could repeat its effect. Each branch is checked separately. Code inside a step is not
  checked, since it may differ between tries.
- A recorded result was returned to a call with different arguments, and the recorded arguments appear under
  another journal key.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections import defaultdict, deque
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from flowfabric.codec import Undecodable
from flowfabric.contracts.journal import JournalKind
from flowfabric.core.order import is_order_entry
from flowfabric.reruns.awaits import State
from flowfabric.reruns.branches import Member
from flowfabric.task.journal.entries import FAILED, RETRIED, WAITS_AGAIN, label_of
from flowfabric.task.journal.signals import WAIT_ORDINAL_STRIDE
from flowfabric.task.journal.step_values import step_value

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.reruns.branches import Branch
    from flowfabric.reruns.gate import Gate
    from flowfabric.task.journal.entries import Entries, JournalKey

log = logging.getLogger("flowfabric.worker")

CATCH_UP_S: Final = 30.0
"""How long the check for skipped steps waits when a new step runs in an asyncio task of its own.

The code that started that task may still be on its way to the recorded steps.
"""
POLL_S: Final = 0.01
UNREACHED_SHOWN: Final = 10

NOT_REMEMBERED: Final = " not remembered"
"""The suffix of an entry in old journals (store format 2) that marks a caught failure as not storable."""

_NAME: Final = re.compile(r"(?P<path>(?:.*(?:\[\d+\]|/\d+) > )?)(?P<own>.*)")
_MEMBER_PATH: Final = re.compile(r"(.*)\[(\d+)\]/\d+ > ")
_TASK_PATH: Final = re.compile(r"(?:.* > )?[^ \]]+/\d+ > ")
"""A pattern for the branch path of an asyncio task, which is named after the task's function."""
_KEY_END: Final = re.compile(r"\[(\d+)\](?: |/\d+ > )")
"""A pattern for the ``[ordinal]`` at the end of a journal key that is embedded in another entry's name.

Such an entry holds extra data about the call with that key, or belongs to a call nested in that call.
"""
_NO_STEP: Final = re.compile(r"(?:note|set_tags) '.*|ff\.(?!submit).*|[0-9a-f]{64}|.*\[\d+\] [a-z ]+")
"""A pattern for the journal names that the check for skipped steps ignores.

It matches notes, tags, calls to other runs except submissions, and entries with extra data about a call. It
also matches names that were shortened to a digest, because a digest does not reveal the entry's branch.
"""
_INSIDE_A_CALL: Final = re.compile(r"\[\d+\] > |(?:^| > )map\[\d+\]/")
_COMPANION_NAME: Final = re.compile(r"\[\d+\] |^[0-9a-f]{64}$")
_MAY_BE_ADDED: Final = ("note '", "set_tags '", "usage ", "on_rollback ")


class JournalGuard:
    """A checker that compares one handler run's calls with the entries that earlier runs have recorded.

    Args:
        journal: the journal, whose lease is used to hold the execution back.
        entries: the entries of earlier runs.
        ordinals: how often this run has used each name so far.
        version: the handler's version. If set, a mismatch holds the execution back. Otherwise it is logged.

    Attributes:
        has_records: whether there are entries to compare with.
        has_read_run_state: whether the handler has read a value that differs between runs by nature, such as
            ``task.attempt``.
    """

    def __init__(
        self,
        journal: Entries,
        entries: Sequence[JournalEntry],
        ordinals: Mapping[str, int],
        *,
        version: int | None,
    ) -> None:
        self.has_records = bool(entries)
        self.has_read_run_state = False
        self._leased = journal.leased
        self._entries = entries
        self._ordinals = ordinals
        self._version = version
        self._misdelivered: dict[int, JournalKey] = {}
        """The keys of the entries whose results were returned to a call with different arguments.

        The dict is indexed by each entry's recorded fingerprint.
        """

    def release(self) -> None:
        """Drop the entries, because the run has ended."""
        self._entries = ()

    @property
    def is_other_version(self) -> bool:
        """Whether the handler's version differs from the one that began the journal."""
        return (self._version or 1) != self._leased.lease.claim.version

    def may_diverge(self) -> bool:
        """Return whether unchanged code may take a different path than in earlier runs."""
        return self.has_read_run_state and not self.is_other_version

    def compare(self, journal_key: JournalKey, recorded: int, current: int) -> None:
        """Compare a call's fingerprint with the recorded fingerprint, which is 0 if there is no entry.

        Different arguments alone do not prove a mismatch, since arguments such as timestamps, ids or an LLM
        prompt may legitimately change.

        Raises:
            HeldBackInterrupt: recorded results have been returned to the wrong calls.
        """
        if recorded == current:
            return
        if (other := self._misdelivered.get(current, journal_key)) != journal_key:
            self._leased.hold_back(
                f"{_shown(journal_key)} has the arguments that {_shown(other)} was recorded with, and the "
                "latter now has different arguments. Make the calls in the same order in every run: sort "
                "any set that you iterate over, and take the items from the handler's input or from a "
                "step's result"
            )
        if recorded:
            self._misdelivered[recorded] = journal_key

    async def verify(self, journal_key: JournalKey, branch: Branch, *, is_wait: bool) -> None:
        """Check that no recorded step was skipped before a new call starts.

        Raises:
            HeldBackInterrupt: a recorded step was skipped, and the handler has a version.
        """
        if _split(journal_key[0])[1].startswith(_MAY_BE_ADDED) or self.may_diverge():
            return
        if self._version and _is_in_winner(branch, is_wait=is_wait):
            self._leased.hold_back(
                f"{_shown(journal_key)} would begin in a branch that has already won its race"
            )
        gate = branch.gate
        assert gate is not None
        if self._skipped_step(journal_key, gate) is None:
            return
        # Let the other asyncio tasks run first. If the journal has no event order, calls that run as asyncio
        # tasks may allocate their journal keys slightly later.
        run, starter, until = branch.run, branch.begun_by, time.monotonic() + CATCH_UP_S
        await asyncio.sleep(0)
        await run.settle()
        caller = starter.caller if starter is not None and starter.path == branch.path else None
        while isinstance(caller, asyncio.Task) and run.state_of(caller) is not State.IDLE:
            if not self._version:
                return
            if self._skipped_step(journal_key, gate) is None or time.monotonic() > until:
                break
            await asyncio.sleep(POLL_S)
        if (passed := self._skipped_step(journal_key, gate)) is None:
            return
        reason = f"{_shown(journal_key)} would run, but {_shown(passed)} was recorded and was not asked for"
        if self._version:
            self._leased.hold_back(reason)
        self.has_records = False
        execution_id = self._leased.lease.claim.execution_id
        log.warning(
            "%s: %s. The new call runs anyway; if the handler had version= set, the execution would be "
            "held back",
            execution_id,
            reason,
        )

    def require_compensations(self, missing: Sequence[JournalKey]) -> None:
        """Hold the execution back if a rollback has not reached all stored compensations.

        This check applies only to handlers that have a version.
        """
        if self._version and missing and not self.may_diverge():
            detours = _detours(self._entries)
            for entry in self._entries:
                journal_key = entry.name, entry.ordinal
                if journal_key in missing and not any(
                    start <= entry.recorded_at <= end for start, end in detours
                ):
                    self._leased.hold_back(
                        f"the rollback needs {_shown(journal_key)}, a compensation that this version of the "
                        "code does not reach"
                    )

    def has_unreached_since(self, instant: int) -> bool:
        """Return whether the journal has a call that this run has not made yet.

        Only calls recorded at or after ``instant`` are considered.
        """
        return any(
            entry.recorded_at >= instant
            and entry.ordinal % WAIT_ORDINAL_STRIDE >= self._ordinals.get(entry.name, 0)
            for entry in self._entries
            if not (is_order_entry(entry.name) or _COMPANION_NAME.search(entry.name))
        )

    def unreached_steps(self) -> str:
        """Describe the recorded steps that this run has not reached, or return an empty string."""
        if not self.has_records:  # There are no recorded steps, or a warning has already listed them.
            return ""
        journal_keys = [
            (entry.name, entry.ordinal)
            for entry in self._entries
            if entry.ordinal >= self._ordinals.get(entry.name, 0) and _is_step(entry)
            if not (_INSIDE_A_CALL.search(entry.name) or _split(entry.name)[1].startswith(_MAY_BE_ADDED))
        ]
        more = (
            f" and {len(journal_keys) - UNREACHED_SHOWN} more" if len(journal_keys) > UNREACHED_SHOWN else ""
        )
        return ", ".join(map(_shown, journal_keys[:UNREACHED_SHOWN])) + more

    def _skipped_step(self, new: JournalKey, gate: Gate) -> JournalKey | None:
        """Return the first recorded step that would be skipped if the new call started, or None.

        If the call is in a new group, such as a ``gather``, the branch that started the group is checked too.
        """
        path = ""
        for path, journal_key in _with_groups(new):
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
        if not _TASK_PATH.fullmatch(path) or path in self._paths:
            return None
        self._unbegun = [other for other in self._unbegun if not gate.has_line(other)]
        other = next((other for other in self._unbegun if _parent_of(other) == _parent_of(path)), None)
        return None if other is None else self._first_unreached(other, gate)

    def _first_unreached(self, path: str, gate: Gate) -> JournalKey | None:
        """Return the first recorded step of a branch that this run has not reached.

        Steps in threads that the handler started itself are ignored, since they may run at any time.
        """
        recorded = self._recorded.get(path)
        while recorded:
            name, ordinal = journal_key = recorded[0]
            is_unreached = ordinal >= self._ordinals.get(name, 0)
            if is_unreached and (label_of(journal_key) not in gate.order.optional or _is_submission(name)):
                return journal_key
            recorded.popleft()
        return None

    @cached_property
    def _begun(self) -> set[JournalKey]:
        """The keys of the calls that earlier runs have started.

        A call is known to have started if the journal has a nested entry or extra data for it, such as a
        failure.
        """
        return {
            (entry.name[: end.start()], int(end[1]))
            for entry in self._entries
            for end in _KEY_END.finditer(entry.name)
        }

    @cached_property
    def _paths(self) -> set[str]:
        """The branch paths under which earlier runs have recorded entries."""
        return {entry.name[: end.end()] for entry in self._entries for end in re.finditer(" > ", entry.name)}

    @cached_property
    def _unbegun(self) -> list[str]:
        """The paths of asyncio tasks that have recorded steps and that this run may not have started."""
        return [path for path in self._recorded if _TASK_PATH.fullmatch(path)]

    @cached_property
    def _recorded(self) -> dict[str, deque[JournalKey]]:
        """A queue of recorded steps for each branch path. Steps that this run has reached are dropped."""
        recorded: dict[str, deque[JournalKey]] = defaultdict(deque)
        detours = _detours(self._entries)
        for entry in self._entries:
            if _is_step(entry) and not any(start <= entry.recorded_at <= end for start, end in detours):
                for path, journal_key in _with_groups((entry.name, entry.ordinal)):
                    recorded[path].append(journal_key)
        return recorded


def _is_step(entry: JournalEntry) -> bool:
    is_other = entry.kind is not JournalKind.STEP or is_order_entry(entry.name)
    return not (is_other or _NO_STEP.fullmatch(_split(entry.name)[1]))


def _is_submission(name: str) -> bool:
    return _split(name)[1].startswith("ff.submit")


def _detours(entries: Sequence[JournalEntry]) -> list[tuple[int, float]]:
    """Return the periods during which the handler was reacting to a failure that a re-run may not see again.

    Steps recorded in these spans are not expected in a re-run.
    """
    at = {(entry.name, entry.ordinal): entry.recorded_at for entry in entries}
    spans: list[tuple[int, float]] = []
    for entry in entries:
        if entry.name.endswith((RETRIED, WAITS_AGAIN)):
            since = None
            with suppress(Undecodable):
                since = step_value(entry, int | None)
            if since is None:
                since = at.get((entry.name.removesuffix(RETRIED) + FAILED, entry.ordinal), 0)
            spans.append((since, entry.recorded_at))
        elif entry.name.endswith(NOT_REMEMBERED):
            spans.append((entry.recorded_at, float("inf")))
    return spans


def _with_groups(journal_key: JournalKey) -> list[tuple[str, JournalKey]]:
    """Return a journal key and the keys of its enclosing groups, each with its branch path."""
    path = _split(journal_key[0])[0]
    group = _MEMBER_PATH.fullmatch(path)
    return [(path, journal_key), *(_with_groups((group[1], int(group[2]))) if group else ())]


def _parent_of(path: str) -> str:
    return path.removesuffix(" > ").rpartition(" > ")[0]


def _split(name: str) -> tuple[str, str]:
    parts = _NAME.fullmatch(name)
    return ("", name) if parts is None else (parts["path"], parts["own"])


def _is_in_winner(branch: Branch, *, is_wait: bool) -> bool:
    """Return whether a new call is part of a recorded winner of a race, which should need no new calls.

    An asyncio task that the winner leaves running may make new calls. Its steps start after the winner has
    returned, but its waits can start earlier, so only the winner's own waits count.
    """
    scopes = branch.scopes
    if is_wait:
        scopes = scopes[-1:] if branch.is_member else ()
    return any(isinstance(scope, Member) and scope.has_won for scope in scopes)


def _shown(journal_key: JournalKey) -> str:
    name, ordinal = journal_key
    return f"{name!r} (use {ordinal + 1})" if ordinal else repr(name)
