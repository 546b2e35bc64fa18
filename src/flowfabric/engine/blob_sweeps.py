"""Removing the blobs of ``Offload`` that no record refers to.

A reference can be copied from record to record, so blobs are not counted but searched for. A search is no
snapshot, and a blob is written before its record. A blob is therefore removed only if several sweeps in a row
find no reference to it, the first of them at least ``AGE_MS_MIN`` ago. That age is measured on the store's
clock, so the bucket's clock does not matter.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.codec import Offload
from flowfabric.codec.offload import REFERENCE
from flowfabric.core.records import KEYRING_ID, RECORD_TYPES, Execution, Keyring
from flowfabric.engine.engine import Engine
from flowfabric.engine.operations.lists import load_one, load_records
from flowfabric.stores.base import Store
from flowfabric.util.threads import ThreadPool
lazy from flowfabric.engine.interface import AnyEngine

PAGE: Final = 32
DAY_MS: Final = 86_400_000
AGE_MS_MIN: Final = 3_600_000
CHECK_S: Final = 3_600.0

log = logging.getLogger("flowfabric.worker")
_threads: Final = ThreadPool("flowfabric-sweep", 8)


class LastSweep(msgspec.Struct, frozen=True):
    """The record that a sweep leaves beside the blobs."""

    swept_at: int = 0
    store: tuple[str, ...] = ()
    """The store's id. Earlier releases wrote the ids and installation times of its signing keys."""
    unreferenced: frozenset[str] = frozenset()
    marked_at: dict[str, int] = {}
    """When each unreferenced blob was first found so, if that was before ``swept_at``."""


class Swept(msgspec.Struct, frozen=True, kw_only=True):
    """The numbers of blobs that a sweep has kept, has marked for a later sweep, and has removed."""

    referenced: int
    marked: int
    removed: int


async def sweep(store: Store, offload: Offload) -> Swept:
    """Remove the blobs that this sweep finds unreferenced, as all others have for ``AGE_MS_MIN``.

    Raises:
        InvalidInput: the blobs were last swept for another store.
        CodecUnavailable: the bucket failed.
        StoreError: a record could not be read; nothing was removed.
    """
    last, ring = await _last_sweep(offload), await load_one(store, Keyring, KEYRING_ID)
    if ring is None or (last.store and _names_of(ring).isdisjoint(last.store)):
        raise errors.InvalidInput(
            "The blobs seem to belong to another store, so none were removed. Give each store a folder of "
            "its own. If this is the right store, delete sweep.json beside the blobs.",
            field="codec",
        )
    names = await _in_bucket(offload.names)
    now = await store.now()
    unreferenced = names - await _references(store)
    marked_at = {name: last.marked_at.get(name, last.swept_at) for name in unreferenced & last.unreferenced}
    removed = {name for name, at in marked_at.items() if at + AGE_MS_MIN <= now}
    await _in_bucket(offload.remove, removed)
    waiting = {name: at for name, at in marked_at.items() if name not in removed}
    record = LastSweep(now, (ring.store_id,), frozenset(unreferenced - removed), waiting)
    await _in_bucket(offload.write_sweep, msgspec.json.encode(record))
    return Swept(referenced=len(names - unreferenced), marked=len(record.unreferenced), removed=len(removed))


async def _in_bucket[R](call: Callable[..., R], *arguments: object) -> R:
    """Call a method of ``Offload`` in a thread, and report its driver's errors as an outage."""
    try:
        return await _threads.run(call, *arguments)
    except errors.FlowFabricError, ImportError:
        raise
    except Exception as error:
        raise errors.CodecUnavailable(
            f"The blobs could not be swept ({type(error).__name__}: {error}). Check their bucket or folder, "
            "then try again.",
            codec="offload",
        ) from error


def _names_of(ring: Keyring) -> set[str]:
    """Return the names under which a sweep may have recorded this store; see ``LastSweep.store``."""
    return {ring.store_id, *(f"{key.kid}@{key.installed_at}" for key in ring.keys)}


async def _last_sweep(offload: Offload) -> LastSweep:
    data = await _in_bucket(offload.read_sweep)
    with suppress(msgspec.DecodeError):  # A sweep that was interrupted while it wrote does not count.
        return msgspec.json.decode(data or b"{}", type=LastSweep)
    return LastSweep()


async def _references(store: Store) -> set[str]:
    """Return the names of the blobs that any record of any namespace refers to."""
    names: set[str] = set()
    for kind in RECORD_TYPES.keys() - {Execution.KIND}:
        after = None
        while keys := await store.list_keys(f"{kind}/", after=after, limit=PAGE):
            for record in await load_records(store, keys):
                names.update(name.decode() for name, _ in REFERENCE.findall(msgspec.msgpack.encode(record)))
            after = keys[-1]
    return names


async def sweep_daily(engine: AnyEngine) -> None:
    """Sweep whenever no process has for a day, if the engine has ``Offload`` and opens its store itself."""
    offload = None if engine.codecs is None else engine.codecs.offload
    while offload is not None and isinstance(engine, Engine):
        await asyncio.sleep(CHECK_S * random.random())  # noqa: S311 - keeps workers apart
        try:
            if (await _last_sweep(offload)).swept_at + DAY_MS <= await engine.store.now():
                log.info("the daily sweep of blobs has ended: %s", await sweep(engine.store, offload))
        except Exception as error:  # noqa: BLE001 - a file system may raise anything, and the worker goes on
            log.warning("the daily sweep of blobs failed: %s: %s", type(error).__name__, error)
