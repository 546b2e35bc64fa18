"""A value without a type keeps its classes at every boundary, except in a run with earlier rules."""

import copy
from contextlib import nullcontext
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pydantic
import pytest

from flowfabric import Every, Failure, Fatal, FlowFabric, SyncTask, Task, step
from flowfabric.client.declared_settings import inside_on_start
from flowfabric.codec import Encrypt, Offload
from flowfabric.contracts import ListExecutionSummariesArgs, ReadExecutionContextArgs
from flowfabric.testing import crash_at_each_step
from tests.app.clients import stranger
from tests.support.editions import earlier_workers
from tests.support.recordings import debug_both_ways
from tests.support.simulations import also_served
from tests.support.untyped import PLAIN_ROW, ROW


@dataclass
class Box:
    held: Any


@step
async def load(_item=None) -> dict:
    return ROW


def load_box() -> Box:
    return Box(ROW)


def add_tour(ff, seen):
    """Register a handler that meets ``ROW`` at each boundary inside a run, and reports to ``seen``."""

    @ff.handler
    async def supplier(_item=None):
        return ROW

    @ff.handler
    async def desk(task: Task):
        await task.reply(await task.wait_for_signal("row"), ROW)

    @ff.handler(lock="ledger")
    async def tour(task: Task, given, *, named=None):
        got = {"input": given, "keyword": named, "declared step": await load()}
        got["lambda"] = await task.step("lambda", lambda: ROW)
        got["field"] = (await task.step("box", load_box)).held
        [got["map"]] = await task.map(load, [1])
        got["child"] = await task.call("supplier")
        [got["map of children"]] = await task.map(supplier, [1])
        got["submitted child"] = await (await task.submit(supplier)).result()
        got["other run"] = await (await ff.submit(supplier)).result()
        got["reply"] = await (await ff.submit(desk)).ask("row")
        await task.set_state(ROW)
        got["state"] = await task.state()
        got["signal"] = (await task.wait_for_signal("row")).payload
        got["answer"] = (await task.wait_for_approval(payload_type=dict)).answers[0].payload["row"]
        got["approved call"] = (await task.approve_call(load, {"_item": ROW}))["_item"]
        seen.append({place: repr(value) for place, value in got.items()})
        await task.sleep(60)
        return ROW

    return tour


async def take_tour(ff, sim, tour):
    run = await ff.submit(tour.bind(ROW, named=ROW))
    await sim.settle()
    await run.signal("row", ROW)
    await sim.settle()
    await run.approve(by="ann", row=ROW)
    await sim.settle()
    await run.approve("load", by="ann")
    await sim.settle()
    return run


def differing(seen, expected):
    assert len(seen) > 1
    return {place for got in seen for place, shown in got.items() if shown != repr(expected)}


@also_served
async def test_every_boundary_inside_a_run_keeps_the_classes_in_every_run(ff, sim):
    run = await take_tour(ff, sim, add_tour(ff, seen := []))
    await sim.crash()
    assert repr(await run.result()) == repr(await ff.state("ledger")) == repr(ROW)
    assert (differing(seen, ROW), sim.warnings) == (set(), [])


async def test_codecs_and_debug_keep_the_classes(simulating, tmp_path):
    ff = FlowFabric(codec=[Encrypt({"key": bytes(32)}), Offload(tmp_path, above=0)])
    tour = add_tour(ff, seen := [])
    async with simulating(ff) as sim:
        run = await take_tour(ff, sim, tour)
        assert repr(await run.result()) == repr(ROW)
        seen.clear()
        assert [stop.finding for stop in await debug_both_ways(ff, sim, run)] == [None, None]
    assert differing(seen, ROW) == set()


async def test_a_run_with_earlier_rules_gets_plain_values_although_they_have_labels(ff, simulating):
    tour = add_tour(ff, seen := [])
    with earlier_workers():
        async with simulating(ff) as sim:
            run = await take_tour(ff, sim, tour)
            await sim.crash()
            assert repr(await run.result()) == repr(ROW)
            assert [stop.finding for stop in await debug_both_ways(ff, sim, run)] == [None, None]
            assert repr(await run.result()) == repr(ROW)
    assert differing(seen, PLAIN_ROW) == set()


@pytest.mark.parametrize("is_earlier", [False, True])
async def test_a_sync_handler_and_its_lock_function_follow_the_rules_of_their_run(ff, simulating, is_earlier):
    seen = []

    @ff.handler
    def supplier():
        return ROW

    @ff.handler(lock=lambda given: seen.append(given) or "one")
    def work(task: SyncTask, given):
        seen.extend([given, task.step("load", lambda: ROW), task.call(supplier)])
        seen.extend(task.gather(lambda: task.step("in a branch", lambda: ROW)))
        seen.append(task.wait_for_signal("row").payload)

    async with simulating(ff) as sim:
        with earlier_workers() if is_earlier else nullcontext():
            await sim.crash()
            run = await stranger(ff)("work", ROW)
            await sim.settle()
        await sim.crash()
        await run.signal("row", ROW)
        await run.result()
    assert set(map(repr, seen)) == {repr(PLAIN_ROW if is_earlier else ROW)}


async def test_an_input_keeps_its_classes_however_it_is_submitted(ff, sim):
    seen = []

    @ff.handler
    async def one(task: Task, given):
        await task.step("first", int)
        seen.append(given)
        return given

    @ff.handler
    async def two(seal, given, **more):
        seen.append({**given, "seal": seal})
        seen.extend(more.values())

    @ff.handler
    async def checked(given: Annotated[dict, pydantic.BeforeValidator(copy.copy)]):
        seen.append(given)

    @ff.handler
    async def parent(task: Task, given=None):
        if given is None:
            await task.call(one, ROW)
            await task.map("one", [ROW])
            return await task.restart(ROW)
        return seen.append(given)

    @ff.handler
    async def downstream(task: Task):
        seen.extend((await task.inputs()).values())

    flow = ff.flow("pair")
    flow.add(downstream, after=flow.add(one, ROW))
    first = await ff.submit(one, 1)
    await first.result()
    seen.clear()
    for count, submit in [
        (1, lambda: ff.submit(one, ROW)),
        (1, lambda: ff.submit_many(one, [ROW])),
        (1, lambda: stranger(ff)("one", ROW)),
        (2, lambda: ff.submit(two.bind(b"seal", ROW, extra=ROW))),
        (1, lambda: ff.submit("two", [b"seal", ROW])),
        (1, lambda: stranger(ff)("two", [b"seal", ROW])),
        (1, lambda: stranger(ff)("two", {"given": ROW, "seal": b"seal"})),
        (1, lambda: ff.submit(checked, ROW)),
        (3, lambda: ff.submit(parent)),
        (2, lambda: ff.submit_flow(flow)),
        (1, lambda: first.fork("first", input=ROW)),
        (1, lambda: first.replay(input=ROW, keep_journal=False)),
        (1, lambda: ff.create_schedule("hourly", Every(3_600), one, ROW)),
    ]:
        await submit()
        await sim.advance(3_600)
        assert list(map(repr, seen)) == [repr(ROW)] * count
        seen.clear()


async def test_a_reader_without_a_type_gets_the_classes_of_a_writer_with_one(ff, sim):
    seen = []

    @ff.handler
    async def report(failure: Failure):
        seen.append(failure.input)

    @ff.handler(on_failure=report)
    async def double(price: Decimal) -> Decimal:
        if not price:
            raise Fatal("no price")
        return price * 2

    await ff.submit(double, Decimal(0))
    run = await ff.submit(double, Decimal(40))
    seen.insert(0, await ff.run(run.execution_id).result())
    await sim.settle()
    assert repr(seen) == repr([Decimal(80), Decimal(0)])


async def test_a_computed_field_without_a_type_is_the_same_in_a_rerun(ff, sim):
    seen = []

    @dataclass
    class Order:
        id: Any = field(default_factory=uuid4)

    @ff.handler
    async def work(task: Task, order: Order):
        seen.append(order.id)
        await task.sleep(60)

    run = await stranger(ff)("work", {})
    await sim.settle()
    await sim.crash()
    await run.result()
    assert (len(seen) > 1, len(set(seen)), type(seen[0])) == (True, 1, UUID)


async def test_an_edited_argument_of_an_approved_call_keeps_its_class(ff, sim):
    def refund(price): ...

    @ff.handler
    async def work(task: Task):
        return await task.approve_call(refund, {"price": Decimal(40)}, editable=True)

    run = await ff.submit(work)
    await sim.settle()
    await run.approve("refund", by="ann", arguments={"price": "45"})
    assert repr(await run.result()) == repr({"price": Decimal(45)})


async def test_keys_flows_and_schedules_compare_the_json_alone(ff, sim):
    @ff.handler
    async def work(task: Task, given):
        await task.note(price=given["price"])

    ids = set()
    for value in (ROW, PLAIN_ROW):
        flow = ff.flow("one")
        flow.add(work, value)
        ids.add((await ff.submit_flow(flow, idempotency_key="once")).flow_id)
        ids.add((run := await ff.submit(work, value, idempotency_key="once")).execution_id)
        await ff.create_schedule("hourly", Every(3_600), work, value)
    await run.result()
    stored = await ff.engine.execute(ReadExecutionContextArgs(execution_id=run.execution_id))
    assert (len(ids), await run.notes()) == (2, {"price": "40.10"})
    assert stored.input_payload.startswith(b'{"price":"40.10",')


@pytest.mark.parametrize("block", [nullcontext, inside_on_start])
async def test_a_schedule_that_was_stored_without_labels_gets_them_when_it_is_repeated(ff, sim, block):
    seen = []
    work = ff.handler(name="work")(lambda given: seen.append(given))  # noqa: PLW0108
    for value in (PLAIN_ROW, ROW, PLAIN_ROW):
        with block():
            await ff.create_schedule("hourly", Every(3_600), work, value)
        await sim.advance(3_600)
    assert repr(seen) == repr([PLAIN_ROW, ROW, ROW])


def echo(given):
    return given


@pytest.mark.subprocess
async def test_another_process_gets_and_returns_the_classes(ff, sim):
    apart = ff.handler(process=True)(echo)

    @ff.handler
    async def work(task: Task):
        return [
            await task.call(apart, ROW),
            await task.with_options(process=True).step("copy", copy.copy, ROW),
        ]

    assert repr(await (await ff.submit(work)).result()) == repr([ROW] * 2)


async def test_the_preview_of_an_input_has_no_labels(ff, sim):
    await ff.submit(ff.handler(echo), Decimal(40))
    page = await ff.engine.execute(ListExecutionSummariesArgs(with_input=True))
    assert [row.input_preview for row in page.executions] == ['"40"']


async def test_a_crash_at_any_step_keeps_the_classes(ff):
    @ff.handler
    async def supplier(given):
        return given

    @ff.handler
    async def work(task: Task, given):
        row = await task.step("copy", copy.copy, given)
        return [row, await load(row["price"] * 2), await task.call(supplier, row)]

    async for crash in crash_at_each_step(ff, work, ROW):
        assert repr(crash.result) == repr([ROW] * 3), crash.place
