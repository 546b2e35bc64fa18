"""Confirming answers that write nothing.

A commit can be read although its replicas have not confirmed it and its sender got a timeout. A repeated
command then finds its work done, and must not be acknowledged any sooner than that commit.
"""

lazy from flowfabric.stores.base import RecordStore


async def confirm_reads(store: RecordStore, shard: int = 0) -> None:
    """Wait until the replicas have every commit that was loaded from a shard, or raise ``StoreTimeout``.

    In an application's transaction, it is the application's commit that waits.
    """
    if (confirm := getattr(store, "confirm", None)) is not None:
        await confirm(shard)
