"""Stores and applications' transactions contend for a few records, while readers follow the event log.

Every commit publishes what it read and wrote. The log must then be a valid serial history: replayed in its
order, each commit has read exactly what the commits before it left. That excludes lost updates, write skew,
reordering and gaps at once.
"""

import asyncio
import itertools
import json
import random

import asyncpg
import msgspec
import pytest

from flowfabric import errors
from flowfabric.contracts.states import LaneState
from flowfabric.core.records import Lane
from flowfabric.stores.base import Change, Conflict
from tests.stores.builders import commit, counter, event, execution, payload

pytestmark = pytest.mark.server

RECORDS = [make(number) for make in (counter, payload, execution) for number in range(4)]
RECORDS += [Lane(namespace="tenant", lane_id=name, state=LaneState.PAUSED, changed_at=1) for name in "ab"]
STEPS = 25


class History:
    def __init__(self):
        self.names = map(str, itertools.count())
        self.committed = {}
        """The version that each acknowledged commit wrote, by the commit's name."""

    async def step(self, store, chance):
        """Change some random records while relying on others. Return the commit's name and version."""
        while True:
            chosen = chance.sample(RECORDS, chance.randint(2, 4))
            seen = {key: version for key, version, _ in (await store.load([one.key for one in chosen])).rows}
            changes = [
                Change(one.key, seen[one.key], None if seen[one.key] and chance.random() < 0.5 else one)
                for one in chosen[: chance.randint(1, 2)]
            ]
            writes = {change.key: change.record is not None for change in changes}
            name = next(self.names)
            published = msgspec.structs.replace(event(name=name), data={"step": json.dumps([seen, writes])})
            relied_on = [(key, version) for key, version in seen.items() if key not in writes]
            try:
                return name, await store.commit(
                    commit(changes=changes, relied_on=relied_on, events=[published])
                )
            except Conflict:
                continue

    async def write(self, store, chance, steps):
        for _ in range(steps):
            before = await store.last_event() if chance.random() < 0.2 else None
            name, version = await self.step(store, chance)
            self.committed[name] = version
            if before is not None:
                assert name in [found.event.name for found in await store.read_events(before, limit=10_000)]

    async def transact(self, store, chance, steps):
        connection = await asyncpg.connect(store.settings.url)
        try:
            await self._transact(connection, store, chance, steps)
        finally:
            connection.terminate()

    async def _transact(self, connection, store, chance, steps):
        await connection.execute("SET deadlock_timeout = '50ms'")
        for _ in range(steps // 2):
            borrowed, written = store.borrow(connection), {}
            level = chance.choice(["READ COMMITTED", "READ COMMITTED", "REPEATABLE READ"])
            await connection.execute(f"BEGIN ISOLATION LEVEL {level}")
            await borrowed.begin()
            try:
                for _ in range(chance.randint(1, 2)):
                    name, written[name] = await self.step(borrowed, chance)
            except errors.TransactionOutdated:
                written = {}
            else:
                await connection.execute(f"SELECT pg_sleep({chance.choice([0, 0, 0.005, 0.05])})")
            if written and chance.random() < 0.7:
                await connection.execute("COMMIT")
                self.committed |= written
            else:
                await connection.execute("ROLLBACK")

    def check(self, log):
        """Replay the log, and return the version of each record in the end."""
        assert [found.sequence for found in log] == list(range(1, len(log) + 1))
        assert sorted(found.event.name for found in log) == sorted(self.committed)
        current = {one.key: 0 for one in RECORDS}
        highest = dict(current)
        for found in log:
            (seen, writes), version = json.loads(found.event.data["step"]), self.committed[found.event.name]
            assert seen == {key: current[key] for key in seen}, found
            for key, exists in writes.items():
                assert version > highest[key], found
                if exists:
                    highest[key] = version
                current[key] = version if exists else 0
        return current


async def follow(store, writers):
    log = []
    while True:
        has_ended = all(writer.done() for writer in writers)
        page = await store.read_events(log[-1].sequence if log else 0, limit=7)
        log += page
        if has_ended and not page:
            return log
        await asyncio.sleep(0 if page else 0.01)


async def stress(open_store, seed, steps):
    stores, history = [await open_store(timeout_ms=120_000) for _ in range(4)], History()
    jobs = [(job, store) for store in stores[:3] for job in (history.write, history.write, history.transact)]
    async with asyncio.TaskGroup() as group:
        writers = [
            group.create_task(job(store, random.Random(f"{seed} {number}"), steps))
            for number, (job, store) in enumerate(jobs)
        ]
        first, second = await asyncio.gather(follow(stores[0], writers), follow(stores[3], writers))
    assert first == second == await stores[1].read_events(0, limit=1_000_000)
    expected = history.check(first)
    assert {key: version for key, version, _ in (await stores[0].load(expected)).rows} == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
async def test_the_log_is_a_serial_history_of_all_commits(open_store, seed):
    await stress(open_store, seed, STEPS)
