"""Noticing code that does not fit its journal: something new would begin before a recorded step is reached.

That is what a renamed, removed or moved step looks like, and going on could repeat its effect. Each branch is
judged by itself. What steps do inside is not judged, since it may differ from one try to the next.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections import defaultdict, deque
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from flowfabric.branching.branches import current_branch
from flowfabric.contracts.journal import JournalKind
from flowfabric.task.failures import BEGUN_ANEW, FAILED, NOT_REMEMBERED

if TYPE_CHECKING:
    from collections.abc import Mapping

    from flowfabric.branching.handler_run import HandlerRun
    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.leased import LeasedEngine
    from flowfabric.task.failures import Place

log = logging.getLogger("flowfabric.worker")

CATCH_UP_S: Final = 30.0
"""How long a step that runs as an asyncio task waits for the code that started it to reach its own steps."""
LOOK_S: Final = 0.01

_NAME: Final = re.compile(r"(?P<path>(?:.*(?:\[\d+\]|/\d+) > )?)(?P<own>.*)")
_MEMBER_PATH: Final = re.compile(r"(.*)\[(\d+)\]/\d+ > ")
_PLACE_END: Final = re.compile(r"\[(\d+)\](?: |/\d+ > )")
"""Ends the place in the name of an entry that is about that place, or lies inside of it."""
_NO_STEP: Final = re.compile(r"note '.*|[0-9a-f]{64}|.*\[\d+\] [a-z ]+")
"""Notes, names that are digests and show no branch, and entries about another place."""
_MAY_BE_ADDED: Final = ("note '", "usage ", "on_rollback ")

_new_place: ContextVar[Place | None] = ContextVar("flowfabric_new_place", default=None)


class JournalGuard:
    """Compares what one run of a handler asks for with what earlier runs have recorded.

    Args:
        journal: the entries when the run began.
        ordinals: how often the run has used each name so far.
        is_strict: whether a mismatch holds the execution back. Otherwise it is logged once.
    """

    def __init__(
        self, journal: tuple[JournalEntry, ...], ordinals: Mapping[str, int], *, is_strict: bool
    ) -> None:
        self._is_strict = is_strict
        self._ordinals = ordinals
        self._begun: set[Place] = set()
        """Places that earlier runs have reached without finishing them."""
        self._recorded: dict[str, deque[Place]] = defaultdict(deque)
        """By the path of their branch, from the first that this run may not have asked for."""
        detours = _detours(journal) if journal else ()
        for entry in journal:
            self._begun.update(
                (entry.name[: end.start()], int(end[1])) for end in _PLACE_END.finditer(entry.name)
            )
            if entry.kind is not JournalKind.STEP or _NO_STEP.fullmatch(_split(entry.name)[1]):
                continue
            if not any(start <= entry.recorded_at <= end for start, end in detours):
                for path, place in _with_groups((entry.name, entry.ordinal)):
                    self._recorded[path].append(place)

    @property
    def has_doubt(self) -> bool:
        """Whether the calling code has to pass ``verify`` before it goes on."""
        return bool(self._recorded) and _new_place.get() is not None

    def arrive(self, place: Place | None) -> None:
        """Note the place that the calling code has not found in the journal; None when it moves on."""
        if self._recorded:
            branch = current_branch()
            is_judged = branch is not None and branch.is_calling and not branch.is_in_step
            _new_place.set(place if place and is_judged and self._passed_over(place) else None)

    async def verify(self, run: HandlerRun, leased: LeasedEngine) -> None:
        """Let the new place begin unless a recorded step was passed over.

        Raises:
            HeldBackInterrupt: one was, and the handler has a version.
        """
        place, branch = _new_place.get(), current_branch()
        assert place is not None
        _new_place.set(None)
        if run.has_branches:  # calls that run as asyncio tasks ask for their places a little later
            await run.settle()
        starter = None if branch is None else branch.begun_by
        if branch is not None and starter is not None and starter.path == branch.path:
            until = time.monotonic() + CATCH_UP_S
            while self._passed_over(place) and run.is_at_work(starter.caller) and time.monotonic() < until:
                if not self._is_strict:
                    return
                await asyncio.sleep(LOOK_S)
        passed = self._passed_over(place)
        if passed is None:
            return
        reason = f"{_shown(place)} would run, but {_shown(passed)} was recorded and was not asked for"
        if self._is_strict:
            leased.hold_back(reason)
        self._recorded.clear()
        log.warning(
            "%s: %s. It runs; a handler with version= would be held back",
            leased.lease.claim.execution_id,
            reason,
        )

    def _passed_over(self, new: Place) -> Place | None:
        """The first recorded step beside a new place, or beside its new group, that was not asked for."""
        if _split(new[0])[1].startswith(_MAY_BE_ADDED):
            return None
        for path, place in _with_groups(new):
            if place in self._begun:
                break
            recorded = self._recorded.get(path)
            while recorded and recorded[0][1] < self._ordinals.get(recorded[0][0], 0):
                recorded.popleft()
            if recorded:
                return recorded[0]
        return None


def _detours(journal: tuple[JournalEntry, ...]) -> list[tuple[int, float]]:
    """From when to when the handler reacted to a failure that later runs need not meet again."""
    at = {(entry.name, entry.ordinal): entry.recorded_at for entry in journal}
    spans: list[tuple[int, float]] = []
    for (name, ordinal), recorded_at in at.items():
        if name.endswith(BEGUN_ANEW):
            spans.append((at.get((name.removesuffix(BEGUN_ANEW) + FAILED, ordinal), 0), recorded_at))
        elif name.endswith(NOT_REMEMBERED):
            spans.append((recorded_at, float("inf")))
    return spans


def _with_groups(place: Place) -> list[tuple[str, Place]]:
    """A place and those of the groups that it is a member of, each with the path of its branch."""
    path = _split(place[0])[0]
    group = _MEMBER_PATH.fullmatch(path)
    return [(path, place), *(_with_groups((group[1], int(group[2]))) if group else ())]


def _split(name: str) -> tuple[str, str]:
    parts = _NAME.fullmatch(name)
    return ("", name) if parts is None else (parts["path"], parts["own"])


def _shown(place: Place) -> str:
    name, ordinal = place
    return f"{name!r} (use {ordinal + 1})" if ordinal else repr(name)
