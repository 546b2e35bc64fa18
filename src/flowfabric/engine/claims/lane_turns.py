"""Giving every second start in a lane to the tenant whose turn it is (see ``tenants``).

The other starts go to the front of the lane's queues. A tenant whose first execution is at the front passes
its turn on, because the next start is its own anyway. The tenants' first executions are read ahead like the
queues, and only while more executions wait than a claim will take.
"""

import math
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, Protocol

from flowfabric import errors
from flowfabric.core.indexes import KEY_DIGITS, TURNS, index_scope, short_digest
from flowfabric.core.records import Payload, key_for
from flowfabric.engine.claims.arrivals import Candidate
from flowfabric.engine.claims.tenants import Rounds, Turn, TurnContext, drop_stale, load_waiting
from flowfabric.stores.base import ROWS_RESERVED_MS, SMALL_BYTES_MAX, Commit
lazy from flowfabric.engine.cache import RecordCache

READ_AHEAD_MAX: Final = 128
READ_AHEAD_S: Final = ROWS_RESERVED_MS / 1_000
"""How long turns that were read ahead are used. A tenant from another process can go unnoticed this long."""
READS_MAX: Final = 4
"""The maximum number of reads in one claim, while each removes stale rows. The next claim continues."""
INPUTS_FROM_ROWS: Final = 16
"""The number of turns from which their inputs are loaded ahead. For fewer, the claim loads them."""
DEPTHS: Final = (1, 3, 5)
"""The blocks of a tenant's rows from which competing processes take turns. A free block lies between two."""
ASIDE_S: Final = 2.0
"""How long a process that has lost a turn skips a tenant's first rows."""
ASIDE_FROM_ROWS: Final = 8
"""The smallest block of a tenant's rows that is skipped. Slower workers keep the order."""


class LaneContext(TurnContext, Protocol):
    """The engine interface that a lane's turns use."""

    cache: RecordCache
    rounds: Rounds


class LaneTurns:
    """The turns that were read ahead in one lane, for the workers that serve the same queues.

    Args:
        engine: the engine whose workers claim.
        in_flight: the executions that the engine is claiming at any moment.
        namespace: the lane's namespace.
        lane_id: the lane's name.
    """

    def __init__(self, engine: LaneContext, in_flight: set[str], namespace: str, lane_id: str) -> None:
        self._engine = engine
        self._in_flight = in_flight
        self._lane_id = lane_id
        self._line = index_scope(namespace, lane_id)
        self._is_turn_next = False
        self._tenants: deque[tuple[Turn, deque[Candidate]]] = deque()
        """The tenants in the order of their turns, each with its first row and its candidates."""
        self._is_whole_round = False
        """Whether every tenant of the lane has been read."""
        self._read_upto: dict[str, int] = {}
        """The order of the last row that was read, for each tenant that probably has more."""
        self._gone: set[str] = set()
        """The executions that this engine has taken out of the lane since the read began."""
        self._queues: dict[str, str] = {}
        """The scopes of the queues that were read, by their digests."""
        self._fresh_until = -math.inf
        self._starts = self._starts_max = 0
        """The starts since the read, and the number for which it suffices."""
        self._depth, self._aside_until = 1, -math.inf
        """The number of the block of a tenant's rows from which its turns are taken, and until when."""

    @property
    def may_have_tenants(self) -> bool:
        return self._engine.rounds.may_have_tenants(self._line)

    @property
    def is_fresh(self) -> bool:
        return self._engine.rounds.clock() < self._fresh_until

    async def read_ahead(self, waiting: deque[Candidate], scopes: Iterable[str], starts: int) -> None:
        """Prepare for a number of starts, given the front of the lane and the scopes of its queues."""
        queues = {short_digest(scope): scope for scope in scopes}
        is_enough = self._starts + starts <= self._starts_max and queues.keys() <= self._queues.keys()
        late_s = self._engine.rounds.clock() - self._fresh_until
        if is_enough and late_s < 0:
            return
        ahead = 2 * self._starts if late_s < 0 else self._starts // 2 * (late_s < READ_AHEAD_S)
        # Half of the starts are turns, but among few tenants the one at the front has many of the rows.
        count = max(starts + 1, min(ahead, READ_AHEAD_MAX) // (1 if self._is_whole_round else 2))
        self._queues = queues
        try:
            for _ in range(READS_MAX):
                if not await self._read(waiting, count):
                    return
            self._starts_max = 0
        except BaseException:
            self._starts_max = 0
            raise

    def pop(self, waiting: deque[Candidate]) -> Candidate:
        """Return the lane's next candidate, and remove it from ``waiting`` if it is there."""
        self._starts += 1
        turn = self._pop_turn(waiting[0]) if self._is_turn_next else None
        self._is_turn_next = turn is None
        if turn is None:
            return waiting.popleft()
        if turn[:2] <= waiting[-1][:2] and (queued := turn._replace(is_turn=False)) in waiting:
            waiting.remove(queued)
        return turn

    def note_drained(self) -> None:
        """Note that nothing is left waiting, so that the next backlog begins with its most urgent run."""
        self._is_turn_next = False

    def step_aside(self) -> None:
        """Take turns from further down the tenants' rows for a while, as another process takes the same.

        Unlike the rows of a queue, these cannot be reserved.
        """
        rounds = self._engine.rounds
        self._depth = rounds.random.choice([depth for depth in DEPTHS if depth != self._depth])
        self._aside_until = rounds.clock() + ASIDE_S

    def expire(self) -> None:
        """Make the next claim read again."""
        self._starts_max = 0

    def note_commit(self, commit: Commit) -> None:
        """Drop the executions that a commit of this engine has taken, and expire if a new one has a turn.

        A new tenant in a round that was read in part is found when the round comes to it.
        """
        line = short_digest(self._line)
        for index, scope, _, member in commit.rows_removed:
            if index == TURNS and scope.startswith(line):
                self._gone.add(member.partition(" ")[0])
        for index, scope, order, member in commit.rows_added:
            if index == TURNS and scope.startswith(line):
                self._gone.discard(member.partition(" ")[0])
                if self._is_whole_round and order < self._read_upto.get(scope[:-KEY_DIGITS], math.inf):
                    self.expire()

    async def _read(self, waiting: deque[Candidate], count: int) -> bool:
        """Read ``count`` turns, and return whether stale rows were removed, which may have hidden others."""
        engine, now = self._engine, self._engine.rounds.clock()
        in_flight = self._in_flight
        self._depth = self._depth if now < self._aside_until else 1
        depth = self._depth if self._is_whole_round else 1
        # Set the state first, so that the commits that are made during the read apply to it.
        self._fresh_until, self._starts, self._starts_max = now + READ_AHEAD_S, 0, 2 * count
        self._tenants, self._is_whole_round, self._read_upto, self._gone = deque(), True, {}, set()
        front, queued = waiting[0][:2], {candidate[:2] for candidate in waiting}
        wanted = count + min(len(in_flight), READ_AHEAD_MAX)
        tenants = await engine.rounds.read(engine, self._line, wanted * depth, self._queues, self)

        unknown: list[Turn] = []
        for own in tenants:
            if own[0].position <= front:
                # The front will take these rows. Check the first, since stale rows look the same.
                unknown.append(own[0])
                continue
            if len(own) >= ASIDE_FROM_ROWS * depth:
                del own[: len(own) - len(own) // depth]
            unknown += own
        unknown = [one for one in unknown if one.position not in queued and one.execution_id not in in_flight]
        found, gone = await load_waiting(engine.store, unknown)
        engine.cache.add((execution.key, version, execution) for _, version, execution in found)
        await self._load_inputs([turn for turn, _, _ in found if turn.position > front])

        unusable = set(unknown).difference(turn for turn, _, _ in found)
        self._tenants = deque(
            (own[0], deque(self._candidate(turn) for turn in own if turn not in unusable)) for own in tenants
        )
        self._is_whole_round = len(tenants) < wanted
        share = wanted // max(len(tenants), 1)
        self._read_upto = {own[0].tenant: own[-1].order for own in tenants if len(own) >= share}
        # The share of the tenant at the front is used up by the starts that are no turns.
        self._starts_max = min(self._starts_max, 2 * (count - count // max(len(tenants), 2)))
        return await drop_stale(engine, gone)

    async def _load_inputs(self, turns: list[Turn]) -> None:
        """Cache the small inputs of many turns, so that their claims need no load, and share commits."""
        store = self._engine.store
        if len(turns) >= INPUTS_FROM_ROWS and (record_sizes := getattr(store, "record_sizes", None)):
            sizes = await record_sizes([key_for(Payload, turn.execution_id) for turn in turns])
            small = [key for key, size in sizes.items() if size <= SMALL_BYTES_MAX]
            with suppress(errors.StoreCorrupt):  # The claim of that execution reports it.
                self._engine.cache.add((await store.load(small)).rows)

    def _pop_turn(self, front: Candidate) -> Candidate | None:
        """Return the first candidate of the next tenant that has one behind the front."""
        in_flight = self._in_flight
        for _ in range(len(self._tenants)):
            first, own = tenant = self._tenants.popleft()
            self._engine.rounds.serve(first, self)
            while own and (own[0][:2] < front[:2] or own[0][1] in in_flight or own[0][1] in self._gone):
                own.popleft()
            chosen = own.popleft() if own and own[0].execution_id != front.execution_id else None
            if own and self._is_whole_round:
                self._tenants.append(tenant)
            if chosen is not None:
                return chosen
        return None

    def _candidate(self, turn: Turn) -> Candidate:
        return Candidate(*turn.position, self._queues[turn.queue], self._lane_id, is_turn=True)
