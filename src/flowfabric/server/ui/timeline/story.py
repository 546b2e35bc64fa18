"""The records of one execution that its timeline is drawn from.

The journal's index is read in full, up to a bound. Of a long journal's entries, only samples are loaded.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, pairwise
from typing import Final

from flowfabric.contracts.children import ChildGroupEntry
from flowfabric.contracts.states import WaitpointState
from flowfabric.core import indexes
from flowfabric.core.call_secrets import secret_names
from flowfabric.core.journal.drift import drifted_calls_in
from flowfabric.core.journal.order import cancellations
from flowfabric.core.journal.roles import (
    DRIFT_NAME,
    ORDER_PREFIX,
    WAIT_ORDINAL_STRIDE,
    JournalKey,
    Role,
    is_digest,
    is_order_name,
    role_of,
)
from flowfabric.core.questions import is_approval
from flowfabric.core.records import (
    Attempt,
    ChildGroup,
    Execution,
    ExecutionCost,
    JournalRecord,
    PastAttempt,
    Waitpoint,
)
from flowfabric.engine.operations.lists import load_all, load_executions, members
from flowfabric.engine.shares import add_shares
from flowfabric.server.ui.timeline.calls import Item, Node
from flowfabric.server.ui.timeline.entries import Asked, first_key, read_asked
lazy from flowfabric.engine.engine import Engine

KEYS_MAX: Final = 20_000
"""The number of the latest journal entries that a timeline covers. A time range reaches earlier ones."""
LOADED_MAX: Final = 400
"""The number of entries that are loaded for one level of rows. A journal of this size is loaded whole."""
ATTEMPTS_MAX: Final = 50
WAITPOINTS_MAX: Final = 100
"""The number of the latest waitpoints that are searched for waits that ended without an answer."""
ORDER_ENTRIES_MAX: Final = 100
"""The number of the latest entries of the event order that are searched for cancelled calls."""
ROUNDS_MAX: Final = 200
"""The number of repeated waits, and of one call's questions, whose entries are loaded to tell them apart."""

_DIGEST_CHARS: Final = 64


class Story:
    """One execution's attempts, calls and children, as far as they are loaded.

    Attributes:
        end: the time at which the execution ended, or else the present time.
        items: the facts about its calls, oldest first.
        cut_at: the time up to which journal entries are left out, or None if the journal is complete.
        cancelled: the times at which calls were found to be cancelled.
        drifted: the calls whose drift has been reported.
    """

    def __init__(self, engine: Engine, execution: Execution, now: int) -> None:
        self.execution, self.now, self.end = execution, now, execution.completed_at or now
        self.items: list[Item] = []
        self.attempts: list[Attempt] = []
        self.cut_at: int | None = None
        self.cancelled: dict[JournalKey, int] = {}
        self.drifted: set[JournalKey] = set()
        self.step_costs: dict[str, dict[str, int]] = {}
        self.groups: dict[JournalKey, ChildGroup] = {}
        """The group that each loaded entry for children refers to."""
        self.children: dict[str, Execution] = {}
        self.spent: dict[str, dict[str, int]] = {}
        """The costs of the loaded children, with their descendants."""
        self.failed_children: Sequence[str] = ()
        """The ids of all failed and expired children, or none if they are not all known."""
        self.questions: dict[JournalKey, list[Item]] = {}
        """The entries that describe what each waiting call has asked, by the call's first key."""
        self.approvals: dict[JournalKey, Waitpoint] = {}
        """The latest approvals, by the journal key of their outcome."""
        self.secret_names = frozenset(execution.secret_arguments)
        """The names of the secrets in the calls that people were asked to approve."""
        self._engine, self._store = engine, engine.store
        self._order_keys: list[JournalKey] = []
        self._expand: Callable[[str], str] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the execution has not ended."""
        return self.execution.completed_at is None

    @property
    def origin(self) -> int:
        """The time from which offsets count. A fork's copied entries are older than the fork."""
        first = self.items[0].source if self.items else None
        earliest = first.started_at or first.recorded_at if isinstance(first, JournalRecord) else self.now
        return min(earliest, self.execution.created_at)

    async def read(self, until: int | None = None) -> None:
        """Read the journal's keys, the attempts and the waits. ``until`` is the end of a time range."""
        execution = self.execution
        await self._read_keys(until)
        past = range(
            max(execution.first_attempt, execution.attempt_count - ATTEMPTS_MAX), execution.attempt_count - 1
        )
        records = await load_all(
            self._store, PastAttempt, (f"{execution.identity}/{index}" for index in past)
        )
        self.attempts = [*(record.attempt for record in records), *filter(None, [execution.attempt])]
        for cost in await load_all(self._store, ExecutionCost, [execution.identity]):
            self.step_costs = cost.steps
        is_short = len(self.items) <= LOADED_MAX
        long_names = [item for item in self.items if is_digest(item.key[0])]
        await self.load(
            self.items if is_short else [self.items[0], *long_names[-LOADED_MAX:], *self.items[-20:]]
        )
        if execution.drift_count:
            reports = [item for item in self.items if item.key[0] == DRIFT_NAME][-LOADED_MAX:]
            await self.load(reports)
            for item in reports:
                if isinstance(item.source, JournalRecord):
                    self.drifted.update(drifted_calls_in(item.source.value))
        self._place(long_names)
        self.items += await self._unjournalled()
        self.items.sort(key=lambda item: item.at)
        await self._join_rounds()

    async def _join_rounds(self) -> None:
        """Place a wait that continues after an invalid answer with the wait that it continues.

        A wait that has restarted, or whose question has changed, also gets a later key, but its own row.
        """
        for item in self.items:
            if item.attachment in (Role.QUESTION, Role.ARGUMENTS):
                self.questions.setdefault(item.call, []).append(item)
        later = [item for item in self.items if item.call[1] >= WAIT_ORDINAL_STRIDE]
        if not later:
            return
        await self._load_questions(item.call for item in later[-ROUNDS_MAX:])
        restarted = {item.call for item in self.items if item.attachment is Role.RESTART}
        paths = {item.call: item.path for item in self.items if item.attachment is None}
        for item in sorted(later, key=lambda item: item.call[1]):
            name, ordinal = item.call
            before = name, ordinal - WAIT_ORDINAL_STRIDE
            is_new = any(asked.ordinal == ordinal for asked in self.asked_at(item.call))
            if before in paths and before not in restarted and not is_new:
                item.path = paths[item.call] = paths[before]

    async def load_waits(self, nodes: Iterable[Node]) -> None:
        """Load the questions and the outcomes of these calls. A sample could pair the wrong ones."""
        calls = [item for node in nodes for item in node.own[-ROUNDS_MAX:] if item.attachment is None]
        await self.load(calls)
        await self._load_questions(item.call for item in calls)

    async def _load_questions(self, calls: Iterable[JournalKey]) -> None:
        firsts = {first_key(call) for call in calls}
        await self.load(item for first in firsts for item in self.questions.get(first, ())[:ROUNDS_MAX])

    def asked_at(self, call: JournalKey) -> list[Asked]:
        """Return the loaded questions of a call, in the order of their entries."""
        items = sorted(self.questions.get(first_key(call), ()), key=lambda item: item.key[1])
        return [asked for item in items if item.attachment is Role.QUESTION and (asked := read_asked(item))]

    async def _read_keys(self, until: int | None) -> None:
        scope = indexes.index_scope(self.execution.identity, str(self.execution.journal_generation))
        rows = await self._store.read_index(indexes.JOURNAL, scope, limit=KEYS_MAX, descending=True)
        if len(rows) == KEYS_MAX and until is not None and until < rows[0][0]:
            later = await self._store.read_index(
                indexes.JOURNAL, scope, after=(until + 1, ""), limit=LOADED_MAX
            )
            rows = later[::-1] + await self._store.read_index(
                indexes.JOURNAL, scope, after=(until + 1, ""), limit=KEYS_MAX, descending=True
            )
        self.cut_at = rows[-1][0] if len(rows) >= KEYS_MAX else None
        skipped = len(self.execution.journal_id) + 1
        for at, identity in reversed(rows):
            ordinal, _, name = identity[skipped:].partition("/")
            if name.startswith(ORDER_PREFIX) and is_order_name(name):
                self._order_keys.append((name, int(ordinal)))
            else:
                self.items.append(Item((name, int(ordinal)), at))

    def _place(self, long_names: Sequence[Item]) -> None:
        """Place each journal entry in the tree of calls."""
        full_names = {
            item.key[0]: item.source.full_name
            for item in long_names
            if isinstance(item.source, JournalRecord) and item.source.full_name
        }

        def expand(name: str) -> str:
            # A long name starts with the digest of its step's name, if that is long too.
            for _ in full_names:
                if name[:_DIGEST_CHARS] not in full_names:
                    break
                name = full_names[name[:_DIGEST_CHARS]] + name[_DIGEST_CHARS:]
            return name

        self._expand = expand if full_names else None
        for item in self.items:
            item.place(full_names.get(item.key[0], item.key[0]), self._expand)

    async def _unjournalled(self) -> list[Item]:
        """Return the waits and the tries that have no journal entry: open, abandoned and fatal ones."""
        generation = self.execution.fresh_replay
        attempts = [attempt for attempt in self.attempts if attempt.generation >= generation]
        if not attempts:
            return []
        recorded = {item.key for item in self.items}
        spans = (attempt.failed_span for attempt in attempts if attempt.failed_span)
        items = [
            *(Item((span.name, span.ordinal), span.ended_at, source=span) for span in spans),
            *await self._unanswered_waits(recorded, attempts[0].attempt_index if generation else 0),
            *self._running_steps(recorded),
        ]
        for item in items:
            item.place(item.key[0], self._expand)
        return [item for item in items if item.at >= (self.cut_at or 0)]

    async def _unanswered_waits(self, recorded: set[JournalKey], first_attempt: int) -> list[Item]:
        execution_id, open_ids = self.execution.identity, self.execution.open_waitpoint_ids
        rows = await self._store.read_index(
            indexes.WAITPOINTS, execution_id, limit=WAITPOINTS_MAX, descending=True
        )
        identities = (f"{execution_id}/{one}" for one in dict.fromkeys((*members(rows), *open_ids)))
        items = []
        for waitpoint in await load_all(self._store, Waitpoint, identities):
            is_open, question = waitpoint.waitpoint_id in open_ids, waitpoint.question
            if question is not None and question.arguments:  # Releases up to 0.3.0 kept the names only here.
                self.secret_names |= secret_names(waitpoint.payload_schema)
            if question is not None and question.terms is not None and (is_open or waitpoint.signal_count):
                key = question.place
            elif waitpoint.wait is not None:
                key = waitpoint.wait.name, waitpoint.wait.ordinal
            elif is_open and waitpoint.state == WaitpointState.ACTIVE:
                key = waitpoint.waitpoint_id, 0
            else:
                continue
            is_current = waitpoint.last_round == self.execution.restart_count
            if not (is_open or (is_current and waitpoint.attempt_index >= first_attempt)):
                continue
            if is_approval(waitpoint):
                self.approvals.setdefault(key, waitpoint)
            if key not in recorded:
                items.append(Item(key, waitpoint.closed_at or self.now, source=waitpoint))
        return items

    def _running_steps(self, recorded: set[JournalKey]) -> Iterator[Item]:
        """Yield each running step as the first call of its name that has neither a result nor a failure."""
        if not self.execution.running_steps:
            return
        failures = Counter(item.call for item in self.items if item.attachment is Role.FAILURE)
        failures.subtract(item.call for item in self.items if item.attachment is Role.RETRY)
        ended = recorded | set(+failures)
        for step in self.execution.running_steps:
            name = f"{step.branch} > {step.name}" if step.branch else step.name
            key = next(key for ordinal in count() if (key := (name, ordinal)) not in ended)
            ended.add(key)
            yield Item(key, self.now, source=step)

    async def load_samples(self, groups: Sequence[Sequence[Item]]) -> None:
        """Load enough of each group of items to draw it: its start, its end, and both sides of its gaps."""
        allowance, wanted = max(8, LOADED_MAX // max(1, len(groups))), list[Item]()
        for items in groups:
            if len(items) <= allowance:
                wanted += items
                continue
            ordered = sorted(items, key=lambda item: item.at)
            gaps = heapq.nlargest(
                min(12, allowance // 4), pairwise(ordered), key=lambda two: two[1].at - two[0].at
            )
            wanted += (*ordered[:2], *ordered[-2:], *(item for two in gaps for item in two))
        await self.load(wanted)

    async def load(self, items: Iterable[Item]) -> None:
        """Load the journal entries of items, with the children and the cancellations that concern them."""
        wanted = {item.key: item for item in items if item.source is None}
        records = await load_all(self._store, JournalRecord, map(self._identity, wanted))
        groups = {}
        for record in records:
            wanted[record.name, record.ordinal].source = record
            role = role_of(record)
            if role in (Role.CHILDREN, Role.RESUBMISSION) and (entry := ChildGroupEntry.read(record.value)):
                groups[f"{entry.parent_id}/{entry.group}"] = record.name, record.ordinal
            elif role in (Role.SLEEP, Role.TRY) and self._order_keys:
                await self._read_cancellations()
        if groups:
            loaded = await add_shares(self._store, await load_all(self._store, ChildGroup, groups))
            self.groups |= {groups[group.identity]: group for group in loaded}
            # A group of an earlier release has no end time, for which that of its last child stands.
            await self.load_children(
                group.child_id(group.size - 1) for group in loaded if group.size == 1 or not group.decided_at
            )

    async def load_children(self, ids: Iterable[str]) -> None:
        """Load children and their costs."""
        wanted = [execution_id for execution_id in ids if execution_id not in self.children]
        children = await load_executions(self._engine, wanted, self.execution.namespace)
        self.children |= {child.execution_id: child for child in children}
        costs = await add_shares(self._store, await load_all(self._store, ExecutionCost, wanted))
        self.spent |= {cost.execution_id: cost.tree for cost in costs}

    async def _read_cancellations(self) -> None:
        keys, self._order_keys = self._order_keys[-ORDER_ENTRIES_MAX:], []
        for record in await load_all(self._store, JournalRecord, map(self._identity, keys)):
            for key, is_cancelled in cancellations(record.value):
                if is_cancelled:
                    self.cancelled[key] = record.recorded_at
                else:
                    self.cancelled.pop(key, None)

    def _identity(self, key: JournalKey) -> str:
        return f"{self.execution.journal_id}/{key[1]}/{key[0]}"
