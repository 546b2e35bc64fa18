"""The claim planner: which work comes next for a worker.

There is a queue for each namespace, lane, kind, version and set of capabilities, and a worker looks only at
those that it serves (see ``reach``). Within a lane, priority and age decide (``indexes.claim_order``).
Between lanes that alone would let a long queue keep the others waiting, so every other claim goes to the lane
that was served longest ago: with work in n lanes, each gets at least one of any 2n claims.

A busy worker finds its next work read ahead, so its claims share one commit with its completions, and a
commit takes more along when that runs low. An engine that has met another process at a queue reserves what
it reads, and the others read behind that. Short queues are not read at all (see ``arrivals``).

The rule this module keeps: it only steers. The rule of claiming decides, and the commit compares versions.
"No more work" rests on a read that began after the question, unless the asker is woken by what it lacks.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import random
import secrets
import time
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Any, Final

from flowfabric.core.indexes import ELIGIBLE, LANES, SEPARATOR
from flowfabric.core.records import Lane, key_for, lane_identity
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.engine.claims.arrivals import WAITING_MAX, Arrivals, Backlog, Candidate
from flowfabric.engine.claims.scopes import QueueMatcher, Requirements
from flowfabric.stores.base import RESERVED_MS, Take, Taken, take_by_reading

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping

    from flowfabric.core.indexes import IndexRow
    from flowfabric.engine.cache import RecordCache
    from flowfabric.stores.base import Commit, Store
    from flowfabric.stores.notifications import NewWork

READ_AHEAD_MAX: Final = 128
READ_AHEAD_S: Final = RESERVED_MS / 1_000
"""For how long what was read ahead is used. Urgent work from other processes may be overlooked so long."""
CONTENDED_S: Final = 5.0
"""For how long an engine reserves what it reads, after it has met another one."""
RESERVED_FROM_ROWS: Final = 8
"""So many are reserved as soon as other processes use the store: losing them costs more than that."""
GIVE_WAY_S: Final = 0.01
"""How long each of several others is given to claim what it has reserved, before that is tried too."""
BACK_OFF_MS_MAX: Final = 100
ROWS_MAX: Final = 512
"""How much of one queue is read for all claims that are in flight together."""
SCOPES_PER_READ: Final = 32
SCOPES_MAX: Final = 64
"""About how many queues one claim looks at; with more of them, the next one looks at others."""
SCOPE_READS_MAX: Final = 64
"""How many reads one claim makes to find these queues, most of them one."""
GUESSED_SCOPES_MAX: Final = 4
REMEMBERED_MAX: Final = 4_096
"""How many plans and lanes are remembered; the oldest are forgotten first."""

Row = tuple[int, str]
"""A position in a queue: the claiming order, and the execution."""
LaneOfNamespace = tuple[str, str]


class Snapshot:
    """The heads of some queues, as they were read once and as this engine has changed them since."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.fresh_until = time.monotonic() + READ_AHEAD_S
        self.lanes: dict[LaneOfNamespace, deque[Candidate]] = {}
        self.cut_at: dict[str, Row] = {}
        """The last row that was read of each queue that may have more."""
        self.is_partial = False
        """Whether there are more queues than were read."""
        self.has_gaps = False
        """Whether rows may have been left out because others have reserved them, or their lane is closed."""
        self.offered: set[str] = set()
        self.gone: set[str] = set()
        self.used = 0
        self.scopes: list[str] = []
        self.refill: list[Take] = []
        """What a commit was last asked to take for it."""

    def worth_reading(self) -> int:
        """How far the next read goes: twice what this one gave if it was used up in time, else half."""
        late_s = time.monotonic() - self.fresh_until
        return min(2 * self.used if late_s < 0 else self.used // 2 * (late_s < READ_AHEAD_S), READ_AHEAD_MAX)


class ScopePage:
    """One read of the names of queues, for all who asked before it began."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.number = -1
        self.scopes: list[str] = []


class Plan:
    """What the claims of all workers share that serve the same queues."""

    def __init__(self, reach: QueueMatcher, *, listens: bool) -> None:
        self.reach = reach
        self.listens = listens
        """Whether they are workers of this engine, which it can wake."""
        self.left_to_others: set[LaneOfNamespace] = set()
        """Lanes in which they have to look again when the reservations of others have run out."""
        self.lock = asyncio.Lock()
        self.snapshot: Snapshot | None = None
        self.backlog = Backlog(reach)
        self.wanted = 0
        self.scopes: list[str] = []
        """The queues that had work last."""
        self.walk_from: str | None = None
        """Where the walk over very many queues goes on."""
        self.passed: dict[str, Row] = {}
        """How far a claim that gave up has looked in vain; the next one goes on there."""
        self.by_turn = False
        """Whether the next claim goes to the lane that was served longest ago."""


class ClaimPlanner:
    """Chooses candidates for all claims of one engine.

    Attributes:
        in_flight: the executions that are being claimed, which nobody else here is offered.
        is_shared: whether another process was seen to commit.
    """

    def __init__(self, store: Store, cache: RecordCache) -> None:
        self.in_flight: set[str] = set()
        self._store = store
        self._cache = cache
        self._requirements = Requirements(store)
        self.reset()

    def reset(self) -> None:
        """Begin anew: the event loop may be another one from now on, and so may the process."""
        self._name = secrets.token_hex(8)
        self.arrivals = Arrivals(self._store, self._cache)
        self._numbers = itertools.count()
        self._plans: dict[Hashable, Plan] = {}
        self._served: dict[LaneOfNamespace, int] = {}
        self._snapshots: dict[Snapshot, QueueMatcher] = {}
        """Those that commits have to keep true."""
        self._reading: set[Snapshot] = set()
        self._running_low: Snapshot | None = None
        self._pages: dict[tuple[str, str | None], ScopePage] = {}
        self._contended_until = 0.0
        self.is_shared = False

    def plan(self, *serves: Any, listens: bool = False) -> Plan:
        """The plan of the workers with these arguments of ``QueueMatcher``, which are hashable."""
        plan = self._plans.get((serves, listens)) or Plan(QueueMatcher(*serves), listens=listens)
        _remember(self._plans, (serves, listens), plan)
        return plan

    def arrived(self, plan: Plan, limit: int) -> tuple[list[Candidate], bool] | None:
        """What ``next`` would give as of the latest notice; None if that takes a read."""
        if not plan.backlog.is_known:
            return None
        lanes: dict[LaneOfNamespace, deque[Candidate]] = defaultdict(deque)
        for one in sorted(plan.backlog.waiting.values()):
            if one.execution_id not in self.in_flight:
                lanes[_lane_of(one.scope)].append(one)
        return self._pick(plan, lanes, limit), bool(lanes)

    async def next(self, plan: Plan, limit: int) -> tuple[list[Candidate], bool]:
        """The next candidates, in the order to claim them, and whether there may be more."""
        asked = next(self._numbers)
        plan.wanted += limit
        try:
            async with plan.lock:
                snapshot = plan.snapshot
                if snapshot is None or not self._answers(snapshot, limit, asked):
                    ahead = snapshot.worth_reading() if snapshot else 0
                    if ahead < READ_AHEAD_MAX:
                        await asyncio.sleep(0)  # whoever else was woken in this turn shares the read
                    if plan.listens:
                        self.arrivals.follow(plan.backlog)
                    snapshot = plan.snapshot = await self._read(
                        plan, asked, limit, max(plan.wanted, ahead), None
                    )
                    is_whole = not (snapshot.cut_at or snapshot.is_partial or snapshot.has_gaps)
                    if plan.listens and is_whole and len(snapshot.offered) <= WAITING_MAX:
                        self._prune(snapshot)
                        plan.backlog.complete(itertools.chain(*snapshot.lanes.values()))
                chosen = self._choose(plan, snapshot, limit)
                if snapshot.used > limit and snapshot.cut_at and not _has_enough(snapshot, limit):
                    self._running_low, self._snapshots[snapshot] = snapshot, plan.reach
                return chosen
        finally:
            plan.wanted -= limit

    async def look(self, plan: Plan, limit: int, behind: Mapping[str, Row]) -> tuple[list[Candidate], bool]:
        """The same behind what was tried in vain, for a caller that may need few: rows alone are read."""
        return self._choose(plan, await self._read(plan, next(self._numbers), limit, limit, behind), limit)

    async def back_off(self, losses: int) -> None:
        """Give way after a claim has lost to other processes so often in a row, and reserve from now on."""
        self._contended_until = time.monotonic() + CONTENDED_S
        if losses > 1:
            await asyncio.sleep(random.random() * min(4**losses, BACK_OFF_MS_MAX) / 1_000)  # noqa: S311

    def takes(self) -> list[Take]:
        """What the next commit shall read along, so that the claims after it need no read of their own."""
        snapshot, self._running_low = self._running_low, None
        if snapshot is None:
            return []
        rows, left_s = snapshot.worth_reading(), snapshot.fresh_until - time.monotonic()
        if snapshot.used * left_s <= rows * (READ_AHEAD_S - left_s):
            return []  # at this pace they would be outdated before they are used: other queues may have work
        snapshot.refill = self._takes(snapshot.scopes, rows, None)
        return snapshot.refill

    def note_commit(self, commit: Commit) -> None:
        """Keep what was read ahead true to a commit of this engine, or give it up."""
        if not self._plans:
            return
        removed = [row for row in commit.rows_removed if row[0] == ELIGIBLE]
        gone = [row[3] for row in removed]
        if added := [row for row in commit.rows_added if row[0] in (ELIGIBLE, LANES)]:
            self._pages = {}
        self.arrivals.note(removed, added)
        now = time.monotonic()
        for snapshot, reach in list(self._snapshots.items()):
            if commit.taken and commit.takes is snapshot.refill:
                snapshot.number = -1  # it leaves out what others have reserved, so it never says "no more"
                self._fill(snapshot, commit.taken, commit.takes[0].limit)
            snapshot.gone.update(gone)
            for index, scope, order, member in added:
                snapshot.gone.discard(member)
                comes_later = scope in snapshot.cut_at and snapshot.cut_at[scope] < (order, member)
                if index == LANES or (not comes_later and reach.may_serve(scope)):
                    snapshot.fresh_until = 0
            if now >= snapshot.fresh_until and snapshot not in self._reading:
                del self._snapshots[snapshot]

    async def note_foreign(self, work: NewWork) -> list[IndexRow] | None:
        """Take in commits of other processes. Returns the rows that they added to queues, if known."""
        self.is_shared = True
        rows = None if work is None else await self.arrivals.load(work)
        self._pages = {}
        if rows is None:
            self.arrivals.forget()
        else:
            self.arrivals.note((), rows)
        return rows

    def _answers(self, snapshot: Snapshot, limit: int, asked: int) -> bool:
        """Whether a snapshot gives what a new read would."""
        if snapshot.number > asked and not snapshot.cut_at and not snapshot.is_partial:
            return True
        if time.monotonic() >= snapshot.fresh_until:
            return False
        self._prune(snapshot)
        return _has_enough(snapshot, limit)

    def _prune(self, snapshot: Snapshot) -> None:
        """Leave out what others here have claimed or changed since it was read."""
        if taken := (snapshot.offered & snapshot.gone) | (snapshot.offered & self.in_flight):
            snapshot.offered -= taken
            for lane, waiting in snapshot.lanes.items():
                snapshot.lanes[lane] = deque([one for one in waiting if one.execution_id not in taken])

    def _choose(self, plan: Plan, snapshot: Snapshot, limit: int) -> tuple[list[Candidate], bool]:
        self._prune(snapshot)
        lanes = {lane: waiting for lane, waiting in snapshot.lanes.items() if waiting}
        chosen = self._pick(plan, lanes, limit)
        snapshot.used += len(chosen)
        snapshot.offered -= {one.execution_id for one in chosen}
        if not lanes:
            self._snapshots.pop(snapshot, None)
        return chosen, bool(lanes or snapshot.cut_at or snapshot.is_partial or snapshot.refill)

    def _pick(
        self, plan: Plan, lanes: dict[LaneOfNamespace, deque[Candidate]], limit: int
    ) -> list[Candidate]:
        """Take candidates out of some lanes, and the lanes that are used up."""
        chosen: list[Candidate] = []
        while lanes and (wanted := limit - len(chosen)):
            lane = self.choose_lane(plan, {name: waiting[0][:2] for name, waiting in lanes.items()})
            chosen += [
                lanes[lane].popleft() for _ in range(1 if len(lanes) > 1 else min(wanted, len(lanes[lane])))
            ]
            if not lanes[lane]:
                del lanes[lane]
        for one in chosen:
            plan.backlog.waiting.pop(one.execution_id, None)
        return chosen

    def choose_lane(self, plan: Plan, heads: Mapping[LaneOfNamespace, Row]) -> LaneOfNamespace:
        """By turns the lane with the most urgent work, and the one that was served longest ago."""
        if len(heads) == 1:
            return next(iter(heads))
        for lane in sorted(heads.keys() - self._served.keys(), key=heads.__getitem__):
            _remember(self._served, lane, next(self._numbers))  # one that is new comes after all others
        if plan.by_turn:
            chosen = min(heads, key=lambda lane: self._served.get(lane, 0))
        else:
            chosen = min(heads, key=heads.__getitem__)
        plan.by_turn = not plan.by_turn
        _remember(self._served, chosen, next(self._numbers))
        return chosen

    async def _read(
        self, plan: Plan, asked: int, needed: int, wanted: int, behind: Mapping[str, Row] | None
    ) -> Snapshot:
        """Read the heads of a worker's queues, and put the records that come along into the cache."""
        snapshot = Snapshot(next(self._numbers))
        rows = max(needed, min(wanted + len(self.in_flight), ROWS_MAX))
        # Work mostly comes where it came before, so an idle worker asks a server both things at once.
        guesses = self._store.batches_at_once > 1 and not self._reading
        self._snapshots[snapshot] = plan.reach
        self._reading.add(snapshot)
        try:
            if guesses and 0 < len(plan.scopes) <= GUESSED_SCOPES_MAX:
                scopes, taken = await asyncio.gather(
                    self._scopes(plan, snapshot, asked), self._take(plan.scopes, rows, behind)
                )
            else:
                scopes, taken = await self._scopes(plan, snapshot, asked), {}
            plan.scopes = list(dict.fromkeys(scopes + plan.scopes))[: max(len(scopes), GUESSED_SCOPES_MAX)]
            taken |= await self._take([scope for scope in scopes if scope not in taken], rows, behind)
            if reserved := [scope for scope in scopes if taken[scope].contended]:
                self._contended_until = time.monotonic() + CONTENDED_S
                snapshot.has_gaps = True
                enough = min(max(needed, plan.wanted) + len(self.in_flight), rows)  # for all who share it
                if all(len(taken[scope].rows) < enough for scope in scopes):
                    others = max(taken[scope].contended for scope in reserved)
                    if others > 1 and plan.listens:
                        plan.left_to_others.update(map(_lane_of, reserved))
                    else:
                        await asyncio.sleep(min(others * GIVE_WAY_S, READ_AHEAD_S) if others > 1 else 0)
                        taken |= await self._take(reserved, rows, behind, stealing=True)
        except BaseException:
            del self._snapshots[snapshot]
            raise
        finally:
            self._reading.discard(snapshot)
        snapshot.scopes = scopes
        self._fill(snapshot, [taken[scope] for scope in scopes], rows)
        return snapshot

    def _fill(self, snapshot: Snapshot, taken: list[Taken], rows: int) -> None:
        queues: dict[LaneOfNamespace, list[list[Candidate]]] = {}
        snapshot.cut_at.clear()
        for scope, (found, records, _) in zip(snapshot.scopes, taken, strict=True):
            lane = _lane_of(scope)
            self._cache.add(records)
            snapshot.offered |= {member for _, member in found}
            queues.setdefault(lane, []).append([Candidate(*row, scope, lane[1]) for row in found])
            if len(found) >= rows:
                snapshot.cut_at[scope] = found[-1]
        for lane, own in queues.items():
            # Behind so many, what was not read of one queue may go before what was read of another.
            snapshot.lanes[lane] = deque(itertools.islice(heapq.merge(*own), rows))
            if sum(map(len, own)) > rows:
                last = snapshot.lanes[lane][-1]
                snapshot.cut_at[last.scope] = last[:2]

    def _takes(self, scopes: list[str], rows: int, behind: Mapping[str, Row] | None) -> list[Take]:
        reserves = (self.is_shared and rows >= RESERVED_FROM_ROWS) or time.monotonic() < self._contended_until
        records = -(-rows // len(scopes)) if behind is None else 0
        return [
            Take(scope, (behind or {}).get(scope), rows, records, self._name, reserves) for scope in scopes
        ]

    async def _take(
        self, scopes: list[str], rows: int, behind: Mapping[str, Row] | None, *, stealing: bool = False
    ) -> dict[str, Taken]:
        if not scopes:
            return {}
        takes = self._takes(scopes, rows, behind)
        if stealing:
            takes = [take._replace(taker="", reserves=False) for take in takes]
        take = getattr(self._store, "take", None)
        found = await (take(takes) if take else take_by_reading(self._store, takes))
        return dict(zip(scopes, found, strict=True))

    async def _scopes(self, plan: Plan, snapshot: Snapshot, asked: int) -> list[str]:
        """The queues with work that a worker serves. Tells the snapshot if they are not all."""
        start, plan.walk_from = plan.walk_from, None
        rest = await self._walk(plan, snapshot, asked, start) if start else []
        scopes = rest or await self._walk(plan, snapshot, asked, plan.reach.start)
        snapshot.is_partial = bool(rest or (scopes and plan.walk_from))
        return scopes

    async def _of_open_lanes(self, scopes: list[str]) -> list[str]:
        keys = {scope: key_for(Lane, lane_identity(*_lane_of(scope))) for scope in scopes}
        if closed := self._closed(keys.values()):
            self._cache.learn((await self._store.load(closed)).rows)
            closed = self._closed(closed)
        return [scope for scope in scopes if keys[scope] not in closed]

    def _closed(self, lane_keys: Iterable[str]) -> set[str]:
        """Those of some lanes that gave no work when they were loaded last."""
        lanes = {key: found[1] for key in lane_keys if (found := self._cache.recall(key))}
        return {key for key, lane in lanes.items() if isinstance(lane, Lane) and lane.state in GIVES_NO_WORK}

    async def _walk(self, plan: Plan, snapshot: Snapshot, asked: int, position: str | None) -> list[str]:
        reach = plan.reach
        found: list[str] = []
        for _ in range(SCOPE_READS_MAX):
            shared = self._pages.get((reach.prefix, position)) or ScopePage()
            _remember(self._pages, (reach.prefix, position), shared)
            async with shared.lock:
                if shared.number < asked:
                    number = next(self._numbers)
                    page = await self._store.index_scopes(
                        ELIGIBLE, reach.prefix, after=position, limit=SCOPES_PER_READ
                    )
                    await self._requirements.learn(page)
                    shared.number, shared.scopes = number, page
            page, snapshot.number = shared.scopes, min(snapshot.number, shared.number)
            served = [
                one for one in page if reach.may_serve(one) and reach.serves(one, self._requirements.known)
            ]
            found += (of_open_lanes := await self._of_open_lanes(served))
            snapshot.has_gaps |= of_open_lanes != served
            position = reach.behind(page[-1]) if len(page) == SCOPES_PER_READ else None
            if position is None or len(found) >= SCOPES_MAX:
                break
        plan.walk_from = position
        return found


def _has_enough(snapshot: Snapshot, limit: int) -> bool:
    lanes = snapshot.lanes
    in_all = sum(map(len, lanes.values()))
    return in_all >= limit and all(len(lanes[_lane_of(scope)]) >= limit for scope in snapshot.cut_at)


def _lane_of(scope: str) -> LaneOfNamespace:
    namespace, lane_id, _ = scope.split(SEPARATOR, 2)
    return namespace, lane_id


def _remember(notes: dict[Any, Any], key: Hashable, value: Any) -> None:
    """Note something as the newest, and forget the oldest if there is too much."""
    notes.pop(key, None)
    notes[key] = value
    if len(notes) > REMEMBERED_MAX:
        del notes[next(iter(notes))]
