"""Putting a memory store, or one of its partitions, back to an earlier state."""

from contextlib import asynccontextmanager

from flowfabric.core.indexes import index_rows


def partition_of(identity):
    return identity[identity.index("{") : identity.index("}") + 1]


@asynccontextmanager
async def losing(engine, partition=""):
    """Lose what the block commits in a partition, as a failover does, or everywhere, as a restore does."""
    store = engine.store
    while hasattr(store, "inner"):
        store = store.inner

    async def records():
        keys = [key for key in store._records if key.partition("/")[2].startswith(partition)]
        return {key: (store._records[key], record) for key, _, record in (await store.load(keys)).rows}

    before, frames = await records(), {stream: list(kept) for stream, kept in store._frames.items()}
    yield
    for key, (_, record) in (await records()).items():
        store._remove_record(key)
        for row in index_rows(record):
            store._remove_row(row)
    for key, (stored, record) in before.items():
        store._put_record(key, *stored)
        for row in index_rows(record):
            store._add_row(row)
    if not partition:
        store._frames = frames
    store.era += 1
    engine.cache.clear()
