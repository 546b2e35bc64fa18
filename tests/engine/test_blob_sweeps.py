"""What protects blobs from a sweep: a minimum age, and the id of their store."""

import json

import pytest

from flowfabric import FlowFabric
from flowfabric.codec import Offload
from flowfabric.contracts.keyring import RotateWaitpointHmacSecretArgs
from flowfabric.core.records import KEYRING_ID, Keyring
from flowfabric.engine.blob_sweeps import sweep
from flowfabric.engine.operations.lists import load_one
from flowfabric.errors import InvalidInput
from flowfabric.testing import simulate
from tests.support.simulations import START, on


@pytest.fixture
def codec(tmp_path):
    return Offload(tmp_path / "blobs", above=0)


async def rotate_three_times(sim):
    for kid in "abc":
        await sim.engine.execute(
            RotateWaitpointHmacSecretArgs(new_kid=kid, new_secret_hex=kid * 64, grace_ms=0)
        )
        await sim.advance(1)


async def test_a_blob_stays_for_an_hour_however_often_it_is_swept(sim, codec):
    codec.encode(b"its record is not committed yet")
    removed = []
    for minutes in (0, 0, 30, 29, 1):
        await sim.advance(minutes * 60)
        removed.append((await sweep(sim.engine.store, codec)).removed)
    assert removed == [0, 0, 0, 0, 1]


@on("memory", "sqlite", "postgres", "valkey")
async def test_a_store_keeps_its_id_when_its_signing_keys_are_replaced(sim, codec):
    codec.encode(b"never referred to")
    await sweep(sim.engine.store, codec)
    await rotate_three_times(sim)
    await sim.advance(3_600)
    assert (await sweep(sim.engine.store, codec)).removed == 1


async def test_two_stores_with_the_same_signing_keys_are_told_apart(sim, codec):
    await rotate_three_times(sim)
    await sweep(sim.engine.store, codec)
    record = codec.read_sweep()
    async with simulate(FlowFabric(), now=START) as other:
        await rotate_three_times(other)
        with pytest.raises(InvalidInput, match="another store"):
            await sweep(other.engine.store, codec)
    assert codec.read_sweep() == record


async def test_the_record_of_an_earlier_release_is_continued_only_for_its_own_store(sim, codec):
    codec.encode(b"never referred to")
    [key] = (await load_one(sim.engine.store, Keyring, KEYRING_ID)).keys
    record = {"swept_at": key.installed_at, "unreferenced": [*codec.names()]}
    await sim.advance(3_600)
    codec.write_sweep(json.dumps(record | {"store": ["other@1"]}).encode())
    with pytest.raises(InvalidInput, match="another store"):
        await sweep(sim.engine.store, codec)
    codec.write_sweep(json.dumps(record | {"store": [f"{key.kid}@{key.installed_at}"]}).encode())
    assert (await sweep(sim.engine.store, codec)).removed == 1
