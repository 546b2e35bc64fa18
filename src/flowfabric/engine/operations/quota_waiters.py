"""Unblocking the executions that wait for a quota, as far as it has room.

Every second slot goes to the tenant whose turn it is, and the others go by priority and age. Any process may
make a pass at any time, so a pass advances the quota's stored line before it unblocks an execution. Of
several passes that have seen the same room, only one can do that, and the others end.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.core.commands import ReadRoomArgs, RoomLeft, Settled, SettleQuotaHeadroomArgs
from flowfabric.core.indexes import RESUMING, WAITING
from flowfabric.core.records import QuotaLine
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
    return capacity.due and await _Pass(engine, identity, capacity).run()


class _Pass:
    """One attempt to give a quota's room to the executions that wait for it."""

    def __init__(self, engine: OutboxContext, identity: str, capacity: RoomLeft) -> None:
        self._engine, self._identity, self._capacity = engine, identity, capacity
        self._quota_id = identity.partition("}:")[2]
        self._lines = capacity.lines
        self._unblocked = self._passed = 0
        """The numbers of unblocked executions that can and cannot be claimed."""
        self._recorded: SettleQuotaHeadroomArgs | None = None
        """The result that the last commit has recorded in advance, if it has scheduled the next pass."""
        self._is_overtaken = False

    async def run(self) -> bool:
        """Fill the room, schedule the next pass, and return whether that is due immediately."""
        room, room_to_resume, more = self._capacity.room, self._capacity.room_to_resume, False
        if room_to_resume is not None:
            more = await self._fill_room(RESUMING, room_to_resume)
            room = min(room, room_to_resume - self._unblocked)
        if not self._is_overtaken:
            more |= await self._fill_room("", room)
        result = self._result(self._unblocked, more=more)
        if self._passed and not self._unblocked:
            result = replace(result, more=True, is_unfinished=True)
        if self._is_overtaken or result == self._recorded:
            return False
        settled = await execute_one(self._engine, result)
        return isinstance(settled, Settled) and settled.action != "done"

    async def _fill_room(self, line: str, room: int) -> bool:
        """Unblock up to ``room`` executions of a line, and return whether others may still be waiting.

        An execution that cannot be unblocked, or cannot be claimed afterwards, does not count.
        """
        engine, goal, has_failed = self._engine, self._unblocked + room, False
        after: Row | None = None
        for _ in range(STEPS_MAX):
            wanted = goal - self._unblocked
            rows = await engine.store.read_index(
                WAITING, self._quota_id + line, after=after, limit=wanted + 1
            )
            turns, moved = await self._turns(line, min(wanted, len(rows)), is_contested=len(rows) > wanted)
            urgent = [row for row in rows if row not in turns][: wanted - len(turns)]
            if chosen := urgent + turns:
                if not await self._take_room(line, moved, len(chosen)):
                    break
                results = await unblock_waiters(engine, chosen, self._quota_id)
                self._unblocked += results.count(Settled(action="unblocked"))
                self._passed += results.count(Settled(action="passed"))
                has_failed |= any_failed(results)
            if len(rows) <= wanted:
                return has_failed
            if self._unblocked == goal:
                break
            after = urgent[-1] if urgent else after
        return True

    async def _turns(self, line: str, starts: int, *, is_contested: bool) -> tuple[list[Row], QuotaLine]:
        """Return the rows of the tenants' turns among a line's next starts, and the line's new state."""
        engine, scope, before = self._engine, self._quota_id + line, self._lines.get(line, QuotaLine())
        moved = replace(before, starts=before.starts + starts)
        count = moved.starts // 2 - before.starts // 2
        if not (is_contested and count and engine.rounds.may_have_tenants(scope)):
            return [], moved
        turns = in_turns(await engine.rounds.read(engine, scope, count, after=before.after))[:count]
        rows = [turn.position for turn, _ in await verified(engine, turns)]
        return rows, replace(moved, after=turns[-1].cursor) if turns else moved

    async def _take_room(self, line: str, moved: QuotaLine, count: int) -> bool:
        """Commit a line's new state, and return False if another pass has taken the room first.

        The same commit records the usual result, in which all are unblocked and others still wait.
        """
        expected, lines = self._result(self._unblocked + count, more=True), self._lines | {line: moved}
        taking = replace(expected, lines_read=self._lines, lines=lines)
        action = unwrap(await execute_one(self._engine, taking)).action
        self._lines, self._recorded = lines, expected if action == "done" else None
        self._is_overtaken = action == "gone"
        return not self._is_overtaken

    def _result(self, unblocked: int, *, more: bool) -> SettleQuotaHeadroomArgs:
        return SettleQuotaHeadroomArgs(
            quota_identity=self._identity,
            wake_count=self._capacity.wake_count,
            unblocked=unblocked,
            more=more,
        )
