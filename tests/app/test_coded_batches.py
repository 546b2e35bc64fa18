"""Submissions by name that are merged although a codec hides their input from the engine."""

import os
from contextlib import closing

import apsw
import pytest

from flowfabric import Batch, Debounce, FlowFabric
from flowfabric.codec import Encrypt, Offload
from flowfabric.contracts.declarations import DeleteDeclarationsArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.errors import ExecutionNotFound, InvalidInput
from flowfabric.testing import simulate
from tests.app.clients import explain, stranger
from tests.support.simulations import everywhere

BATCH = Batch(9, within=5)


@pytest.fixture
def ff():
    return FlowFabric("memory://", codec=Encrypt({"key": os.urandom(32)}))


async def total(numbers: list[int]) -> int:
    return sum(numbers)


@everywhere
@pytest.mark.parametrize(("overlap", "result"), [(BATCH, 3), (Debounce(5), 2)], ids=["batch", "debounce"])
async def test_a_wrong_item_is_refused_to_its_own_submitter(ff, simulating, overlap, result):
    ff.handler(lock="a", overlap=overlap)(total)
    async with simulating(ff) as sim:
        await sim.advance(1)
        run = await stranger(ff)("total", [1])
        with pytest.raises(InvalidInput, match=r"\$\[0\]: expected int, got str"):
            await stranger(ff)("total", ["one"], idempotency_key="key")
        with pytest.raises(ExecutionNotFound):
            await ff.run(idempotency_key="key").view()
        await stranger(ff)("total", [2], idempotency_key="key")
        assert await run.result() == result


async def test_submit_many_stores_the_right_items_and_no_blob_of_a_wrong_one(tmp_path):
    ff = FlowFabric("memory://", codec=Offload(tmp_path, above=12))
    ff.handler(total)
    async with simulate(ff) as sim:
        await sim.advance(1)
        handler = ff.handlers.pop("total")
        with pytest.raises(InvalidInput) as raised:
            await ff.submit_many("total", [[1], ["a very long word"], [2]], lock="a", overlap=BATCH)
        ff.handlers["total"] = handler
        assert (raised.value.unconfirmed, await raised.value.runs[0].result()) == ([1], 3)
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"word" in path.read_bytes()]


@pytest.mark.slow
async def test_a_wrong_item_is_refused_in_a_transaction(tmp_path):
    url, codec = f"sqlite:///{tmp_path}/app.db?synchronous=NORMAL", Encrypt({"key": os.urandom(32)})
    async with FlowFabric(url, codec=codec) as served, FlowFabric(url, codec=codec) as submitter:
        handler = served.handler(lock="a", overlap=Batch(1, within=5))(total)
        async with served.worker():
            await (await served.submit(handler, [0])).result(60)
        with closing(apsw.Connection(f"{tmp_path}/app.db")) as connection:
            connection.set_busy_timeout(5_000)
            connection.execute("begin immediate")
            for key in (None, "key"):
                with pytest.raises(InvalidInput, match="expected int"):
                    submitter.within(connection).submit("total", ["one"], idempotency_key=key)
            submitter.within(connection).submit("total", [1])
            connection.execute("commit")
        assert await served.runs().count() == 2


@pytest.mark.slow
async def test_a_wrong_item_from_before_the_declaration_holds_its_batch_back_with_a_remedy(ff):
    handler = ff.handler(lock="a", overlap=BATCH)(total)
    async with simulate(ff) as sim:
        await sim.advance(1)
        await ff.engine.execute(DeleteDeclarationsArgs(namespace=ff.namespace, kind="total"))
        for item in (1, "two"):
            run = await stranger(ff)("total", [item], lock="a", overlap=BATCH, idempotency_key=str(item))
        await sim.advance(6)
        behind = await ff.submit(handler, [4])
        remedy = (await explain(ff, run)).would_change_it
        assert "items of 2 submissions" in remedy
        assert "with_input=True" in remedy
        view = await ff.engine.execute(ReadRunArgs(execution_id=run.execution_id, with_input=True))
        assert view.input == b'[1,"two"]'
        await sim.advance(120)
        assert (
            await stranger(ff)("total", ["two"], lock="a", overlap=BATCH, idempotency_key="two")
        ).duplicate
        await run.replay(input=[1, 2])
        assert (await run.result(), await behind.result()) == (3, 4)
