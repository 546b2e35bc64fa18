"""Noticing code that does not fit its journal.

- Something new would begin before a recorded step is reached. That is what a renamed, removed or moved step
  looks like, and going on could repeat its effect. Each branch is judged by itself. The inside of a step is
  not judged, since it may differ from one try to the next.
- A recorded result has answered a call with other arguments, and its own arguments appear at another place.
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
from flowfabric.handlers.awaits import State
from flowfabric.handlers.branches import Member
from flowfabric.task.entries import BEGUN_ANEW, FAILED, WAITS_AGAIN, label_of
from flowfabric.task.signals import PLACES_OF_ONE_WAIT
from flowfabric.task.step_values import step_value

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.handlers.branches import Branch
    from flowfabric.handlers.gate import Gate
    from flowfabric.task.entries import Entries, Place

log = logging.getLogger("flowfabric.worker")

CATCH_UP_S: Final = 30.0
"""How long a step that runs as an asyncio task waits for the code that started it to reach its own steps."""
LOOK_S: Final = 0.01
UNREACHED_SHOWN: Final = 10

NOT_REMEMBERED: Final = " not remembered"
"""Follows a place in the note of format 2 that a caught failure could not be stored."""

_NAME: Final = re.compile(r"(?P<path>(?:.*(?:\[\d+\]|/\d+) > )?)(?P<own>.*)")
_MEMBER_PATH: Final = re.compile(r"(.*)\[(\d+)\]/\d+ > ")
_TASK_PATH: Final = re.compile(r"(?:.* > )?[^ \]]+/\d+ > ")
"""The path of an asyncio task, which is named after its function."""
_PLACE_END: Final = re.compile(r"\[(\d+)\](?: |/\d+ > )")
"""Ends the place in the name of an entry that is about that place, or lies inside of it."""
_NO_STEP: Final = re.compile(r"note '.*|ff\.(?!submit).*|[0-9a-f]{64}|.*\[\d+\] [a-z ]+")
"""Notes, calls to existing runs, digests, which show no branch, and entries about another place."""
_INSIDE_A_CALL: Final = re.compile(r"\[\d+\] > |(?:^| > )map\[\d+\]/")
_ABOUT_A_PLACE: Final = re.compile(r"\[\d+\] |^[0-9a-f]{64}$")
_MAY_BE_ADDED: Final = ("note '", "usage ", "on_rollback ")


class JournalGuard:
    """Compares what one run of a handler asks for with what earlier runs have recorded.

    Args:
        journal: holds the execution back.
        entries: those of earlier runs.
        ordinals: how often the run has used each name so far.
        version: that of the handler. With one, a mismatch holds the execution back; otherwise it is logged.

    Attributes:
        has_records: whether there is anything to compare.
        has_read_run_state: whether the handler has read something that differs from run to run by its nature,
            such as ``task.attempt``.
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
        self._given_away: dict[int, Place] = {}
        """The fingerprints of entries that have answered calls with other ones."""

    def may_diverge(self) -> bool:
        """Whether unchanged code may take another way than earlier runs took."""
        return self.has_read_run_state and (self._version or 1) == self._leased.lease.claim.version

    def compare(self, place: Place, recorded: int, asked: int) -> None:
        """Compare a call's fingerprint with that of its entry, which is 0 if there is none.

        Other arguments alone prove nothing: they may be times, ids or a new prompt.

        Raises:
            HeldBackInterrupt: results have reached the wrong calls.
        """
        if recorded == asked:
            return
        if (other := self._given_away.get(asked, place)) != place:
            self._leased.hold_back(
                f"{_shown(place)} has the arguments that {_shown(other)} was recorded with, and that one "
                "has other arguments now. Make the calls in the same order in every run: sort a set, and "
                "take the items from the input or from a step"
            )
        if recorded:
            self._given_away[recorded] = place

    async def verify(self, place: Place, branch: Branch) -> None:
        """Let a new place begin unless a recorded step was passed over.

        Raises:
            HeldBackInterrupt: one was, and the handler has a version.
        """
        if _split(place[0])[1].startswith(_MAY_BE_ADDED) or self.may_diverge():
            return
        if self._version and any(isinstance(one, Member) and one.has_won for one in branch.scopes):
            self._leased.hold_back(f"{_shown(place)} would begin in a branch that has already won its race")
        gate = branch.gate
        assert gate is not None
        if self._passed_over(place, gate) is None:
            return
        # Without a stored order, calls that run as asyncio tasks may ask for their places a little later.
        run, starter, until = branch.run, branch.begun_by, time.monotonic() + CATCH_UP_S
        await asyncio.sleep(0)
        await run.settle()
        caller = starter.caller if starter is not None and starter.path == branch.path else None
        while isinstance(caller, asyncio.Task) and run.state_of(caller) is not State.IDLE:
            if not self._version:
                return
            if self._passed_over(place, gate) is None or time.monotonic() > until:
                break
            await asyncio.sleep(LOOK_S)
        if (passed := self._passed_over(place, gate)) is None:
            return
        reason = f"{_shown(place)} would run, but {_shown(passed)} was recorded and was not asked for"
        if self._version:
            self._leased.hold_back(reason)
        self.has_records = False
        execution_id = self._leased.lease.claim.execution_id
        log.warning("%s: %s. It runs; a handler with version= would be held back", execution_id, reason)

    def require_compensations(self, missing: Sequence[Place]) -> None:
        """Hold a rollback back if code with a version has not registered compensations that are on record."""
        if self._version and missing and not self.may_diverge():
            detours = _detours(self._entries)
            for entry in self._entries:
                place = entry.name, entry.ordinal
                if place in missing and not any(start <= entry.recorded_at <= end for start, end in detours):
                    self._leased.hold_back(
                        f"the rollback needs {_shown(place)}, which this code does not reach"
                    )

    def has_unasked_since(self, instant: int) -> bool:
        """Whether an earlier run has recorded a call since an instant that this run has yet to make."""
        return any(
            entry.recorded_at >= instant
            and entry.ordinal % PLACES_OF_ONE_WAIT >= self._ordinals.get(entry.name, 0)
            for entry in self._entries
            if not (is_order_entry(entry.name) or _ABOUT_A_PLACE.search(entry.name))
        )

    def unreached_steps(self) -> str:
        """The recorded steps that this run has not asked for, in words; empty if there are none."""
        if not self.has_records:  # there are none, or a warning has named them
            return ""
        places = [
            (entry.name, entry.ordinal)
            for entry in self._entries
            if entry.ordinal >= self._ordinals.get(entry.name, 0) and _is_step(entry)
            if not (_INSIDE_A_CALL.search(entry.name) or _split(entry.name)[1].startswith(_MAY_BE_ADDED))
        ]
        more = f" and {len(places) - UNREACHED_SHOWN} more" if len(places) > UNREACHED_SHOWN else ""
        return ", ".join(map(_shown, places[:UNREACHED_SHOWN])) + more

    def _passed_over(self, new: Place, gate: Gate) -> Place | None:
        """The first recorded step beside a new place, or beside its new group, that was not asked for."""
        path = ""
        for path, place in _with_groups(new):
            if place in self._begun:
                return None
            if (passed := self._first_unasked(path, gate)) is not None:
                return passed
        return self._renamed_from(path, gate)

    def _renamed_from(self, path: str, gate: Gate) -> Place | None:
        """A step of an asyncio task that this run has not begun, if the task at a path has recorded nothing.

        Tasks are named after their functions, so this is what a renamed function looks like.
        """
        if not _TASK_PATH.fullmatch(path) or path in self._paths:
            return None
        self._unbegun = [other for other in self._unbegun if not gate.has_line(other)]
        other = next((other for other in self._unbegun if _parent_of(other) == _parent_of(path)), None)
        return None if other is None else self._first_unasked(other, gate)

    def _first_unasked(self, path: str, gate: Gate) -> Place | None:
        """Steps of threads that the handler has started itself do not count: they may come at any time."""
        recorded = self._recorded.get(path)
        while recorded:
            name, ordinal = place = recorded[0]
            is_unasked = ordinal >= self._ordinals.get(name, 0)
            if is_unasked and (label_of(place) not in gate.order.optional or _is_submission(name)):
                return place
            recorded.popleft()
        return None

    @cached_property
    def _begun(self) -> set[Place]:
        """Places that earlier runs have reached without finishing them."""
        return {
            (entry.name[: end.start()], int(end[1]))
            for entry in self._entries
            for end in _PLACE_END.finditer(entry.name)
        }

    @cached_property
    def _paths(self) -> set[str]:
        """The paths below which earlier runs have recorded anything."""
        return {entry.name[: end.end()] for entry in self._entries for end in re.finditer(" > ", entry.name)}

    @cached_property
    def _unbegun(self) -> list[str]:
        """The paths of the asyncio tasks with recorded steps that this run may not have begun."""
        return [path for path in self._recorded if _TASK_PATH.fullmatch(path)]

    @cached_property
    def _recorded(self) -> dict[str, deque[Place]]:
        """The steps by the path of their branch, from the first that this run may not have asked for."""
        recorded: dict[str, deque[Place]] = defaultdict(deque)
        detours = _detours(self._entries)
        for entry in self._entries:
            if _is_step(entry) and not any(start <= entry.recorded_at <= end for start, end in detours):
                for path, place in _with_groups((entry.name, entry.ordinal)):
                    recorded[path].append(place)
        return recorded


def _is_step(entry: JournalEntry) -> bool:
    is_other = entry.kind is not JournalKind.STEP or is_order_entry(entry.name)
    return not (is_other or _NO_STEP.fullmatch(_split(entry.name)[1]))


def _is_submission(name: str) -> bool:
    return _split(name)[1].startswith("ff.submit")


def _detours(entries: Sequence[JournalEntry]) -> list[tuple[int, float]]:
    """From when to when the handler reacted to a failure that later runs need not meet again."""
    at = {(entry.name, entry.ordinal): entry.recorded_at for entry in entries}
    spans: list[tuple[int, float]] = []
    for entry in entries:
        if entry.name.endswith((BEGUN_ANEW, WAITS_AGAIN)):
            since = None
            with suppress(Undecodable):
                since = step_value(entry, int | None)
            if since is None:
                since = at.get((entry.name.removesuffix(BEGUN_ANEW) + FAILED, entry.ordinal), 0)
            spans.append((since, entry.recorded_at))
        elif entry.name.endswith(NOT_REMEMBERED):
            spans.append((entry.recorded_at, float("inf")))
    return spans


def _with_groups(place: Place) -> list[tuple[str, Place]]:
    """A place and those of the groups that it is a member of, each with the path of its branch."""
    path = _split(place[0])[0]
    group = _MEMBER_PATH.fullmatch(path)
    return [(path, place), *(_with_groups((group[1], int(group[2]))) if group else ())]


def _parent_of(path: str) -> str:
    return path.removesuffix(" > ").rpartition(" > ")[0]


def _split(name: str) -> tuple[str, str]:
    parts = _NAME.fullmatch(name)
    return ("", name) if parts is None else (parts["path"], parts["own"])


def _shown(place: Place) -> str:
    name, ordinal = place
    return f"{name!r} (use {ordinal + 1})" if ordinal else repr(name)
