"""Unblocking the executions that wait for a quota, as far as it has room.

Every second slot goes to the tenant whose turn it is, and the others go by priority and age.
"""

from typing import Final

from flowfabric.core.commands import ReadRoomArgs, Settled, SettleQuotaHeadroomArgs
from flowfabric.core.indexes import RESUMING, WAITING
from flowfabric.engine.claims.tenants import in_turns, verified
from flowfabric.engine.operations.lists import Row
from flowfabric.engine.operations.registry import unwrap
from flowfabric.engine.operations.waking import any_failed, execute_one, unblock_waiters
lazy from flowfabric.engine.context import OutboxContext

PAGE: Final = 100
STEPS_MAX: Final = 10
"""The maximum number of pages of waiting executions to try, if some of them cannot be unblocked."""


async def release_for_quota(engine: OutboxContext, identity: str) -> bool:
    """Unblock as many waiting executions as the quota has free slots.

    Returns:
        Whether the caller should continue with the next page immediately.
    """
    capacity = unwrap(await execute_one(engine, ReadRoomArgs(quota_identity=identity, page=PAGE)))
    if not capacity.due:
        return False
    quota_id, room = identity.partition("}:")[2], capacity.room
    resumed, passed_resuming, others = 0, 0, False
    if capacity.room_to_resume is not None:
        resumed, passed_resuming, others = await _fill_room(
            engine, quota_id + RESUMING, capacity.room_to_resume
        )
        room = min(room, capacity.room_to_resume - resumed)
    begun, passed, more = await _fill_room(engine, quota_id, room)
    if (passed or passed_resuming) and not (begun or resumed):
        return True
    settling = SettleQuotaHeadroomArgs(
        quota_identity=identity,
        wake_count=capacity.wake_count,
        unblocked=resumed + begun,
        more=others or more,
    )
    settled = await execute_one(engine, settling)
    return isinstance(settled, Settled) and settled.action != "done"


async def _fill_room(engine: OutboxContext, scope: str, room: int) -> tuple[int, int, bool]:
    """Unblock up to ``room`` executions that wait for a quota.

    An execution that cannot be unblocked, or cannot be claimed afterwards, does not count towards ``room``.

    Returns:
        The numbers of unblocked executions that can and cannot be claimed, and whether others may still be
        waiting.
    """
    unblocked, passed, has_failed = 0, 0, False
    after: tuple[int, str] | None = None
    for _ in range(STEPS_MAX):
        wanted = room - unblocked
        rows = await engine.store.read_index(WAITING, scope, after=after, limit=wanted + 1)
        turns = await _turns(engine, scope, wanted) if len(rows) > wanted else []
        urgent = [row for row in rows if row not in turns][: wanted - len(turns)]
        results = await unblock_waiters(engine, urgent + turns, scope.removesuffix(RESUMING))
        unblocked += results.count(Settled(action="unblocked"))
        passed += results.count(Settled(action="passed"))
        has_failed |= any_failed(results)
        if len(rows) <= wanted:
            return unblocked, passed, has_failed
        if unblocked == room:
            break
        after = urgent[-1] if urgent else after
    return unblocked, passed, True


async def _turns(engine: OutboxContext, scope: str, starts: int) -> list[Row]:
    """Return the rows of the executions that get the tenants' turns among a quota's next starts."""
    rounds = engine.rounds
    if not rounds.may_have_tenants(scope) or not (count := rounds.take_starts(scope, starts)):
        return []
    turns = in_turns(await rounds.read(engine, scope, count))[:count]
    for turn in turns:
        rounds.serve(turn)
    return [turn.position for turn, _ in await verified(engine, turns)]
