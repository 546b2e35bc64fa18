"""Matching an agent's tool calls with the records of their own turns.

A turn begins with a recorded model response, and ends at the next request or at the agent's end. Changed code
may accept other calls than the code that wrote the journal, so a tool's branch is named after its turn.
In journals of format 3, the ordinals of tool steps span all turns, and only their times tell turns apart.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable
from math import inf
from operator import itemgetter
from typing import Final

from flowfabric.contracts.journal import FORMAT_4
from flowfabric.core.journal import roles
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey
lazy from flowfabric.task.journal.journal import Journal
lazy from flowfabric.task.matching.versions import JournalGuard

_CAUSE: Final = "The agent's tools, their parameters or their approvals have changed since that turn"


class Turns:
    """The turns of the agents in one handler run. Each tool call has a branch directly below its agent's.

    The names of an agent's steps start with its name and two underscores.

    Args:
        journal: the journal.
        guard: its checker.
        is_limit: whether a step with this name ends a turn.
        is_tool: whether a step with this name is a tool call.
    """

    def __init__(
        self,
        journal: Journal,
        guard: JournalGuard,
        is_limit: Callable[[str], bool],
        is_tool: Callable[[str], bool],
    ) -> None:
        self._journal, self._has_names = journal, journal.claim.journal_format >= FORMAT_4
        self._guard = guard
        self._begun: dict[JournalKey, int] = {}
        """The time of each call's first entry, which may be a failure or a nested call."""
        self._results: dict[JournalKey, int] = {}
        self._limits: dict[str, list[tuple[int, JournalKey]]] = defaultdict(list)
        """The steps that end turns, by path. Like the journal's entries, they are ordered by time."""
        self._tools: dict[tuple[str, str, str], list[tuple[int, JournalKey]]] = defaultdict(list)
        """The recorded tool calls by their agent's path, its name, and the prefix of their turn."""
        self._latest: dict[str, tuple[str, JournalKey]] = {}
        """The agent's name and the step that began the current turn, by the path of the agent's branch."""
        self._numbers: dict[str, int] = {}
        self._names: dict[tuple[str, str], set[str]] = defaultdict(set)
        """The names of the steps that have ended turns in this run, by their agent's path and name."""
        for entry, is_detour in guard.with_detours():
            name, journal_key = roles.full_name_of(entry) or "", (entry.name, entry.ordinal)
            if roles.role_of(entry) not in roles.SUFFIXES:
                self._results[journal_key] = entry.recorded_at
            elif (owner := roles.owner_of(entry.name)) is not None:
                name, journal_key = owner[0], owner
            path, own = roles.split(name)
            for call in (journal_key, *(outer for outer, _ in roles.enclosing_calls(path))):
                self._begun.setdefault(call, entry.recorded_at)
            if not is_detour and is_limit(own):
                self._limits[path].append((entry.recorded_at, journal_key))
            elif not is_detour and is_tool(own):
                parent, segment = roles.split(path.removesuffix(" > "))
                turn = parent, own.partition("__")[0], segment.partition("tool ")[0]
                self._tools[turn].append((entry.recorded_at, journal_key))

    def prefix(self) -> str:
        """Return the text that precedes ``tool`` in the names of the current turn's branches."""
        number = self._numbers.get(self._journal.branch().path, 0)
        return f"turn {number} " if self._has_names and number != 1 else ""

    def numbering(self) -> Callable[[], int]:
        """Return a function that numbers the next turn, inside the step that was given to ``end_turn``.

        Record the number with that step's result. A retry may take the result under another count.
        """
        path = self._journal.branch().path
        names = self._names[path, self._latest[path][0]]
        return lambda: sum(self._journal.ordinals.get(name, 0) for name in names)

    def begin_turn(self, number: int) -> None:
        """Note the recorded number of the turn that begins."""
        self._numbers[self._journal.branch().path] = number

    def end_turn(self, name: str) -> None:
        """Note the step that ends a turn. Hold the execution back if the turn omits a recorded call."""
        journal, path = self._journal, self._journal.branch().path
        if path in self._numbers and not journal.may_diverge():
            tools = self._tools.get((path, self._latest[path][0], self.prefix()), ())
            unreached = [(at, one) for at, one in tools if not self._is_reached(one)]
            if unreached and (span := self._span(path)):
                for at, journal_key in unreached:
                    if self._has_names or span[0] < at < span[1]:
                        self._hold_back(journal_key, "has run, and would now be left out of its turn")
        self._numbers.pop(path, None)
        agent, journal_key = name.partition("__")[0], journal.peek_key(name)
        self._latest[path] = agent, journal_key
        self._names[path, agent].add(journal_key[0])

    def check_tool(self, name: str) -> Callable[[], None]:
        """Hold the execution back if the next step with this name has the record of another turn.

        Returns:
            The check to make when the step's function starts. A re-run may reach a step without a record and
            not start it, as when an earlier run has cancelled it.
        """
        journal = self._journal
        journal_key, path = journal.peek_key(name), roles.split(journal.branch().path.removesuffix(" > "))[0]
        at = self._begun.get(journal_key)
        is_settled = (at is not None and self._has_names) or journal_key[0] in self._guard.leftovers
        span = None if is_settled else self._span(path)
        if span and at is not None and not span[0] <= at <= span[1]:
            self._hold_back(journal_key, "would get the record of a call in another turn")

        def before_running() -> None:
            if span and at is None and span[1] != inf:
                self._hold_back(journal_key, "would run, but its turn finished without it before this re-run")

        return before_running

    def _span(self, path: str) -> tuple[float, float] | None:
        """Return when the current turn began and ended. A time that no earlier run has recorded is infinite.

        Return None if a failed attempt has run the agent as a cleanup, which changes the ordinals.
        """
        start = -inf
        if path in self._latest:
            latest = self._latest[path][1]
            if latest[0] in self._guard.leftovers:
                return None
            start = self._results.get(latest, inf)
        # Code that depends on the attempt may have left the requests of another agent behind.
        earliest = start + self._journal.may_diverge()
        limits = self._limits.get(path, [])
        later = map(limits.__getitem__, range(bisect_left(limits, earliest, key=itemgetter(0)), len(limits)))
        return start, next((at for at, one in later if not self._is_reached(one)), inf)

    def _is_reached(self, journal_key: JournalKey) -> bool:
        return journal_key[1] < self._journal.ordinals.get(journal_key[0], 0)

    def _hold_back(self, journal_key: JournalKey, problem: str) -> None:
        name = roles.unescape(self._journal.full_names.get(journal_key[0], journal_key[0]))
        self._journal.leased.hold_back(
            Rule.NAMES.cited(
                f"the tool call {name!r} {problem}. {_CAUSE}",
                "Restore them, or raise version= and keep the old agent under `if task.version`",
            )
        )
