"""Going round the tenants of a line, and what the turns in a lane cost and respect."""

import asyncio
from unittest.mock import patch

import pytest

from flowfabric import errors
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.core.commands import ReleaseBlockedWorkArgs
from flowfabric.core.indexes import TURNS, WAITING, index_scope, short_digest
from flowfabric.core.records import Execution, QuotaPolicy, key_for, quota_identity
from flowfabric.core.rules.admission import RECHECK_MS
from flowfabric.engine.claims import lane_turns, tenants
from flowfabric.engine.claims.tenants import Rounds, in_turns
from flowfabric.engine.operations import outbox, quota_waiters
from flowfabric.stores.memory import MemoryStore
from flowfabric.stores.notifications import ANY_CHANGE, Notice, notice_of
from tests.kit.conformance.budgets import claim_some, claim_work
from tests.kit.conformance.quotas import new_quota
from tests.kit.conformance.tenants import LIMITED, as_earlier_release, queue, starts
from tests.kit.harness import LANE, NAMESPACE, TTL_MS, Bed
from tests.kit.stores import RecordingStore

LINE = index_scope(NAMESPACE, LANE)


class Watched(RecordingStore):
    """A store that counts the reads of ``turns``, and cannot load the records in ``corrupt``."""

    turn_reads = 0
    corrupt = frozenset()

    async def index_scopes(self, index, prefix, **options):
        self.turn_reads += index == TURNS
        return await super().index_scopes(index, prefix, **options)

    async def read_index(self, index, scope, **options):
        self.turn_reads += index == TURNS
        return await super().read_index(index, scope, **options)

    async def load(self, keys):
        if damaged := self.corrupt.intersection(keys := list(keys)):
            raise errors.StoreCorrupt(record=min(damaged))
        return await super().load(keys)


@pytest.fixture
async def bed():
    async with Bed(Watched(MemoryStore())) as bed:
        yield bed


@pytest.fixture
async def other(bed):
    """A second engine on the store, like another process whose notices have not arrived."""
    async with Bed(Watched(bed.store.inner), clock=bed.clock) as other:
        other._ids = bed._ids
        yield other


# Rounds


@pytest.mark.parametrize(
    ("size", "kinds", "count"),
    [(17, 1, 1), (1, 1, 1), (2, 1, 1), (16, 1, 3), (3, 20, 1), (40, 2, 7), (5, 1, 4)],
)
async def test_a_round_serves_each_tenant_once_from_any_start(bed, size, kinds, count):
    for tenant in range(size):
        for kind in range(kinds):
            await queue(bed, f"tenant {tenant}", execution_kind=f"kind{kind}")
    for start in ("", "8" * 16 + "g", "f" * 16 + "g"):
        rounds, served = Rounds(), []
        rounds._start = start
        while len(served) < 2 * size:
            turns = in_turns(await rounds.read(bed.engine, LINE, count))[:count]
            assert len(turns) == count
            for turn in turns:
                rounds.serve(turn)
                served.append(turn.tenant)
        assert len(set(served[:size])) == size
        assert served[size : 2 * size] == served[:size]


async def test_a_read_fills_its_count_from_the_tenants_that_have_more(bed):
    for name in "abc":
        await queue(bed, name)
    await queue(bed, "large", 20)
    assert len(in_turns(await bed.engine.rounds.read(bed.engine, LINE, 12))) >= 12


async def test_a_reader_gets_past_any_number_of_tenants_in_queues_that_it_does_not_serve(bed, monkeypatch):
    monkeypatch.setattr(tenants, "PAGES_MAX", 1)
    names = sorted((f"tenant {number}" for number in range(60)), key=short_digest)
    for name in names[:-1]:
        await queue(bed, name, execution_kind="other")
    await queue(bed, None, 20)
    [served] = await queue(bed, names[-1])
    assert served in await starts(bed, 16, kinds=frozenset({"kind"}))


# Quotas


async def blocked_backlog(bed, key):
    """Return the claim of a quota's only slot, a large tenant's waiting runs, and those of two small ones."""
    await new_quota(bed, cap=1)
    fields = {"policy": LIMITED, "quota_key": key}
    large = await queue(bed, "large", 12, **fields)
    [running] = await claim_work(bed, 1)
    small = await queue(bed, "a", **fields) + await queue(bed, "b", **fields)
    assert await claim_work(bed, 20) == ()
    return running, large[1:], small


@pytest.mark.parametrize("key", ["", "shared"])
async def test_engines_that_free_a_quotas_slot_in_turn_share_one_round(bed, other, key):
    running, large, small = await blocked_backlog(bed, key)
    started = []
    for engine in [bed, other] * 3:
        await engine.complete(running)
        [running] = await claim_work(engine, 1)
        started.append(running.execution_id)
    assert set(started[::2]) <= set(large)
    assert set(small) <= set(started[1::2])


@pytest.mark.central
@pytest.mark.parametrize("delay", [0, 1, 2, 3, 5, 8, 13])
async def test_concurrent_passes_give_a_free_slot_to_one_run(bed, other, delay):
    running, large, small = await blocked_backlog(bed, "")
    quota_id = (await bed.execution(running.execution_id)).quota_id
    release = ReleaseBlockedWorkArgs(subject=key_for(QuotaPolicy, quota_identity(quota_id)), pages=3)

    async def late_pass():
        for _ in range(delay):
            await asyncio.sleep(0)
        await other.engine.execute_unrestricted([release])

    started = []
    for slots in range(1, 7):
        with bed.nothing_delivered():
            await bed.complete(running)
            await bed.engine.execute_unrestricted([outbox.apply_pending_release(f"{running.execution_id}/1")])
        await asyncio.gather(bed.engine.execute_unrestricted([release]), late_pass())
        assert await bed.store.count_index(WAITING, quota_id) == len(large + small) - slots
        [running] = await claim_work(bed, 1)
        started.append(running.execution_id)
    assert set(small) <= set(started[1::2])


async def test_half_of_a_quotas_slots_are_turns_however_they_are_grouped(bed):
    await new_quota(bed, cap=3)
    await queue(bed, None, 30, policy=LIMITED)
    running, started = list(await claim_work(bed, 3)), []
    small = set(await queue(bed, "small", 20, policy=LIMITED))
    assert await claim_work(bed, 50) == ()
    for count in (1, 3, 3, 2, 1, 2, 3, 1, 1, 2):
        with bed.nothing_delivered():
            for _ in range(count):
                await bed.complete(running.pop(0))
        await bed.settle()
        claims = await claim_work(bed, 3)
        running += claims
        started += [claim.execution_id for claim in claims]
        assert (len(claims), len(small.intersection(started))) == (count, len(started) // 2)


async def test_a_slot_is_offered_again_if_its_pass_dies_after_taking_it(bed):
    running, _, _ = await blocked_backlog(bed, "")
    with patch.object(quota_waiters, "unblock_waiters", side_effect=OSError("killed")):
        await bed.complete(running)
    assert await claim_work(bed, 1) == ()
    await bed.advance(RECHECK_MS)
    assert len(await claim_work(bed, 20)) == 1


# Lanes


async def test_each_of_many_tenants_starts_once_before_any_starts_twice(bed):
    await queue(bed, None, 150)
    queued = [await queue(bed, f"tenant {number}", 2) for number in range(35)]
    started = await starts(bed, 140, at_once=5)
    assert set(started[1:70:2]) == {own[0] for own in queued}
    assert set(started[71::2]) == {own[1] for own in queued}


async def test_the_other_starts_and_each_tenants_own_go_by_priority(bed):
    await queue(bed, "large", 10)
    urgent = await queue(bed, "large", 5, priority=9)
    [later], [sooner] = await queue(bed, "small"), await queue(bed, "small", priority=1)
    started = await starts(bed, 8)
    assert [one for one in started if one not in (later, sooner)][:5] == urgent
    assert started[0] == urgent[0]
    assert started.index(sooner) < started.index(later)


async def test_each_lane_has_its_own_turns(bed):
    for lane in "ab":
        await queue(bed, "large", 10, lane_id=lane)
    small = [*await queue(bed, "small", lane_id="a"), *await queue(bed, "small", lane_id="b")]
    assert set(small) <= set(await starts(bed, 12, lanes=("a", "b")))


async def test_workers_with_different_handlers_do_not_move_each_other_past_a_tenant(bed):
    first, second, third = sorted("abc", key=short_digest)
    for kind in "xy":
        await queue(bed, None, 20, execution_kind=kind)
    await queue(bed, first, 10, execution_kind="x")
    await queue(bed, second, 10, execution_kind="y")
    [last] = await queue(bed, third, execution_kind="y")
    started = []
    for _ in range(2):
        for kind in "xy":
            bed.clock.advance(1_000)
            started += await starts(bed, 2, kinds=frozenset({kind}))
    assert last in started


async def test_a_tenant_that_this_engine_queues_has_the_next_turn_although_turns_were_read_ahead(bed):
    await queue(bed, "large", 100)
    await starts(bed, 40, at_once=4)
    [small] = await queue(bed, "small")
    assert small in await starts(bed, 4)


async def test_a_tenant_from_another_process_is_found_once_the_turns_that_were_read_expire(bed, other):
    await queue(bed, "large", 100)
    await starts(bed, 40, at_once=4)
    [small] = await queue(other, "small")
    bed.clock.advance(int(lane_turns.READ_AHEAD_S * 1_000))
    assert small in await starts(bed, 4)


async def test_a_cancelled_execution_that_was_read_ahead_uses_up_no_turn(bed):
    await queue(bed, None, 60)
    own = await queue(bed, "tenant", 20)
    await starts(bed, 16)
    await bed.execute(CancelExecutionArgs(execution_id=own[8], reason="unwanted"))
    assert (await starts(bed, 2))[1] == own[9]


async def test_a_lost_turn_makes_a_claim_skip_no_earlier_execution(bed, other):
    plain = await queue(bed, None, 60)
    own = await queue(bed, "tenant", 20)
    await queue(bed, None, 5)
    await starts(bed, 16)
    await other.claim(own[8])
    assert await claim_some(bed, 2) == plain[8:10]


async def test_two_busy_processes_stop_competing_for_the_same_turns(bed, other):
    await queue(bed, None, 400, execution_kind="x")
    await queue(bed, None, 400, execution_kind="y")
    own = await queue(bed, "tenant", 500, execution_kind="z")
    started = []
    for _ in range(20):
        for process, kinds in ((bed, "xz"), (other, "yz")):
            started += await claim_some(process, 16, kinds=frozenset(kinds))
    assert len(set(started) & set(own)) >= 0.85 * len(started) / 2


async def test_an_execution_whose_worker_was_lost_has_its_tenants_turn(bed):
    [small] = await queue(bed, "small")
    await bed.claim(small)
    await queue(bed, None, 10, priority=9_000)
    await bed.advance(2 * TTL_MS)
    assert small in await starts(bed, 2)


async def test_a_corrupt_execution_stops_no_other_turn(bed):
    await queue(bed, None, 10)
    [damaged], [small] = await queue(bed, "a"), await queue(bed, "b")
    bed.store.corrupt = frozenset({key_for(Execution, damaged)})
    assert small in await starts(bed, 4)


async def test_more_stale_rows_than_one_claim_removes_are_removed_by_the_next(bed, monkeypatch):
    monkeypatch.setattr(tenants, "SWEPT_MAX", 2)
    ended = await queue(bed, "small", 20)
    with as_earlier_release():
        await bed.execute_many([CancelExecutionArgs(execution_id=one, reason="unwanted") for one in ended])
    await queue(bed, None, 10)
    [small] = await queue(bed, "small")
    assert small in await starts(bed, 4)


# Programs without tenants


@pytest.mark.parametrize(("cap", "lines"), [(0, 1), (2, 2)])
async def test_jobs_without_tenants_cost_one_read_for_each_line_and_none_for_a_job(bed, cap, lines):
    await new_quota(bed, cap=cap or 1)
    for _ in range(3):
        await queue(bed, None, 20, **({"policy": LIMITED} if cap else {}))
        await starts(bed, 20, at_once=4)
        await bed.advance(3_600_000)
        assert bed.store.turn_reads == lines
    assert not [row for commit in bed.store.commits for row in commit.rows_added if row[0] == TURNS]


async def test_a_claim_that_takes_all_that_waits_reads_no_turns(bed):
    await queue(bed, "tenant", 3)
    assert len(await claim_work(bed, 4)) == 3
    assert bed.store.turn_reads == 0


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_notice_announces_the_first_tenant_of_a_lane(bed, other, is_lost):
    await queue(bed, None, 20)
    await starts(bed, 2)
    await queue(other, None)
    [small] = await queue(other, "small")
    plain, with_tenant = (Notice.parse(notice_of(commit).format()) for commit in other.store.commits[-2:])
    bed.engine.rounds.note_foreign(plain)
    assert not bed.engine.rounds.may_have_tenants(LINE)
    bed.engine.rounds.note_foreign(ANY_CHANGE if is_lost else with_tenant)
    bed.clock.advance(int(tenants.DOUBT_S * 1_000) * is_lost)
    assert small in await starts(bed, 2)
