"""Encryption hides the fingerprints of arguments, and swapped arguments are still noticed."""

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.testing import simulate


async def in_steps(task, did, customers):
    for customer in customers:
        await task.step("charge", did.append, customer)
        await task.sleep(60)


async def in_children(task, did, customers):
    await task.map("charge", customers)


@pytest.mark.central
@pytest.mark.parametrize("charge_all", [in_steps, in_children])
async def test_an_encrypted_run_with_swapped_arguments_is_held_back(did, charge_all):
    ff, customers = FlowFabric(codec=Encrypt({"k1": b"k" * 32})), ["ana", "bo"]

    @ff.handler
    async def charge(task: Task, customer: str):
        await task.step("charge", did.append, customer)
        await task.sleep(60)

    @ff.handler
    async def bill(task: Task):
        await charge_all(task, did, list(customers))

    async with simulate(ff) as sim:
        run = await ff.submit(bill)
        await sim.settle()
        customers.reverse()
        await sim.advance(300)
        assert await run.state() == "waiting"
    assert len(did) == len(set(did))


async def test_a_fingerprint_depends_on_the_key():
    fingerprints = set()
    for codec in (None, Encrypt({"k1": b"a" * 32}), Encrypt({"k1": b"b" * 32})):
        ff = FlowFabric(codec=codec)

        @ff.handler
        async def check(task: Task):
            await task.step("pin", int, "1234")

        async with simulate(ff) as sim:
            run = await ff.submit(check)
            await run.result()
            [entry] = (await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))).entries
            fingerprints.add(entry.fingerprint)
    assert len(fingerprints - {0}) == 3
