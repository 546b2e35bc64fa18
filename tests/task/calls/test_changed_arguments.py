"""A re-run that lacks a step's change of its plain arguments is held back."""

import asyncio
from dataclasses import dataclass, field

import msgspec
import pytest
from pydantic import BaseModel

from flowfabric import FlowFabric, SyncTask, Task, step
from flowfabric.codec import Encrypt
from flowfabric.handlers.dependencies import Depends
from tests.support.simulations import also_served
from tests.task.slips import ending, upgraded


@dataclass
class Order:
    total: int = 100
    lines: list[str] = field(default_factory=list)


class Model(BaseModel):
    total: int = 100


class Record(msgspec.Struct):
    total: int = 100


def lower(order):
    if isinstance(order, dict):
        order["total"] -= 20
    elif isinstance(order, list):
        order.append(-20)
    else:
        order.total -= 20


def total_of(order):
    return order["total"] if isinstance(order, dict) else sum(order) if type(order) is list else order.total


MAKERS = [Order, Model, Record, lambda: {"total": 100}, lambda: [100]]


@step
async def discount(order: Order) -> None:
    order.total -= 20


def checkout(ff, do, **options):
    @ff.handler(**options)
    async def checkout(task: Task, order: Order) -> None:
        await discount(order)
        await task.sleep(60)
        await do(f"charge {order.total}")

    return checkout


@also_served
async def test_the_change_is_reported_at_once_and_holds_the_re_run_back(ff, sim, do, did):
    run = await ff.submit(checkout(ff, do), Order())
    await sim.settle()
    assert [one.code for one in sim.warnings] == ["argument_changed"]
    reason = await ending(sim, ff, run, 61)
    assert "'discount' has changed its arguments" in reason
    assert "`waive`" in reason
    assert did == []
    await run.waive()
    await run.result()
    assert did == ["charge 100"]


@pytest.mark.parametrize("make", MAKERS)
@pytest.mark.parametrize("is_returned", [False, True])
@pytest.mark.parametrize("kind", ["awaiting", "blocking"])
async def test_a_re_run_repeats_a_change_only_if_the_step_has_returned_it(ff, sim, make, is_returned, kind):
    def reduce(reason, order):
        lower(order)
        return order if is_returned else None

    reduce.__annotations__["return"] = type(make()) | None

    @ff.handler
    async def awaiting(task: Task) -> int:
        await task.step(reduce, "sale", order=(order := make()))
        await task.sleep(60)
        return total_of(order)

    @ff.handler
    def blocking(task: SyncTask) -> int:
        task.step(reduce, "sale", order := make())
        task.sleep(60)
        return total_of(order)

    state = await ending(sim, ff, run := await ff.submit(kind), 61)
    if is_returned:
        assert (await run.result(), sim.warnings) == (80, [])
    else:
        assert "has changed its arguments" in state


async def returns_one_of_two(task):
    def move(source: list, target: list) -> list:
        target.append(source.pop())
        return target

    await task.step(move, [1], [])


async def sets_a_variable(task):
    total = 100

    def reduce():
        nonlocal total
        total -= 20

    await task.step(reduce)


async def changes_items(task):
    await task.map(discount, [Order(), Order()])


async def changes_in_a_step(task):
    async def outer():
        await discount(Order())
        await task.sleep(1)

    await task.step(outer)


@pytest.mark.parametrize("program", [returns_one_of_two, sets_a_variable, changes_items, changes_in_a_step])
async def test_other_forms_of_the_slip_are_held_back(ff, sim, program):
    @ff.handler
    async def order(task: Task) -> None:
        await program(task)
        await task.sleep(60)

    assert "has changed its arguments" in await ending(sim, ff, await ff.submit(order), 70)


@pytest.mark.parametrize("form", ["lambda", "declared", "thread", "returned", "read"])
async def test_a_function_that_the_handler_defines_counts_its_closure_too(ff, sim, did, form):
    @ff.handler
    async def load(task: Task, order: Order) -> int:
        errors = []

        @step
        def insert(row: str) -> None:
            errors.append(row)

        if form == "lambda":
            await task.step("discount", lambda: lower(order))
        elif form == "declared":
            await task.map(insert, ["a", "b"])
        elif form == "thread":
            await task.step("insert", asyncio.to_thread, lambda: errors.append("a"))
        elif form == "returned":
            await task.step("insert", lambda: errors.append("a") or errors)
        else:
            errors.append(await task.step("report", lambda: did.append((order.total, len(errors)))))
        await task.sleep(60)
        return len(errors)

    state = await ending(sim, ff, run := await ff.submit(load, Order()), 61)
    if form in ("returned", "read"):
        assert (await run.result(), sim.warnings) == (1, [])
    else:
        assert "has changed its arguments or the handler's variables" in state


class Client:
    calls = 0


async def rebinds_the_result(task, given):
    def enrich(document: dict) -> dict:
        document["pages"] += 1
        return document

    document = {"pages": 0}
    for _ in range(3):
        document = await task.step(enrich, document)
        await task.sleep(1)
    assert document == {"pages": 3}


async def changes_a_copy(task, given):
    await task.step("sort", sorted, [2, 1])


async def changes_it_between_steps(task, given):
    lines = []
    for line in "ab":
        lines.append(await task.step("next", lambda seen, line: line, lines, line))


async def changes_a_client(task, given):
    await task.step("call", lambda client: setattr(client, "calls", 1), Client())


async def changes_a_dependency(task, given):
    await discount(given)


async def restores_it(task, given):
    await task.step("peek", lambda items: items.append(items.pop()), [1])


async def sorts_what_is_sorted(task, given):
    await task.step("sort", list.sort, [1, 2])


async def changes_it_in_a_compensation(task, given):
    await task.on_end("discount", discount, Order())


async def changes_it_in_a_finished_step(task, given):
    async def outer() -> int:
        await discount(order := Order())
        return order.total

    assert await task.step(outer) == 80


@pytest.mark.parametrize(
    "program",
    [
        rebinds_the_result,
        changes_a_copy,
        changes_it_between_steps,
        changes_a_client,
        changes_a_dependency,
        restores_it,
        sorts_what_is_sorted,
        changes_it_in_a_compensation,
        changes_it_in_a_finished_step,
    ],
)
async def test_a_correct_program_is_not_held_back(ff, sim, program):
    @ff.handler
    async def order(task: Task, given: Order = Depends(Order)) -> None:  # noqa: B008
        await program(task, given)
        await task.sleep(60)

    assert await ending(sim, ff, await ff.submit(order), 70) == "completed"


@pytest.mark.parametrize("changer", ["handler", "step"])
async def test_a_change_that_another_branch_makes_meanwhile_is_repeated(ff, sim, changer):
    async def read(order: Order, seconds: float) -> int:
        await asyncio.sleep(seconds)
        if changer == "step":
            lower(order)
        return order.total

    @ff.handler
    async def price(task: Task, order: Order) -> list[str]:
        async def add(line, seconds):
            await task.step(read, order, seconds)
            order.lines.append(line)

        await asyncio.gather(add("c", 0.04), add("a", 0), add("b", 0.02))
        await task.sleep(60)
        return sorted(order.lines)

    state = await ending(sim, ff, run := await ff.submit(price, Order()), 61)
    if changer == "step":
        assert "has changed its arguments" in state
    else:
        assert (await run.result(), sim.warnings) == (["a", "b", "c"], [])


@pytest.mark.parametrize("is_given", [False, True])
async def test_an_earlier_compensation_runs_unless_it_is_given_the_changed_object(ff, sim, did, is_given):
    @ff.handler
    async def order(task: Task, order: Order) -> None:
        await task.on_rollback("refund", did.append, order if is_given else "seat")
        await discount(order)
        raise KeyError

    state = await ending(sim, ff, await ff.submit(order, Order()), 1)
    assert ("has changed" in state, did) == (is_given, [] if is_given else ["seat"])


async def test_a_run_without_a_re_run_has_the_change(ff, sim):
    @ff.handler
    async def price(task: Task, order: Order) -> int:
        await discount(order)
        return order.total

    assert await (await ff.submit(price, Order())).result() == 80


async def test_a_rollback_does_not_compensate_with_the_unchanged_value(ff, sim, did):
    @ff.handler
    async def order(task: Task, order: Order) -> None:
        await discount(order)
        await task.on_rollback("refund", did.append, order.total)
        raise KeyError

    assert "has changed its arguments" in await ending(sim, ff, await ff.submit(order, Order()), 1)
    assert did == []


async def test_the_digests_are_keyed_if_a_codec_hides_values(simulating):
    stored = []
    for codec in (None, Encrypt({"1": b"k" * 32})):
        ff = FlowFabric(codec=codec)

        @ff.handler
        async def order(task: Task) -> list[int]:
            await task.step("add", lambda items: items.append(1) or items, items := [0])
            await task.sleep(60)
            stored.append(task._runtime.journal.recorded["add", 0].changed_arguments)
            return items

        async with simulating(ff):
            assert await (await ff.submit(order)).result() == [0, 1]
    assert stored[0] != stored[1]


async def test_a_lenient_handler_and_an_earlier_run_continue(ff, simulating, do, did):
    checkout(ff, do, name="lenient", strict=False)
    async with upgraded(simulating, ff, checkout(ff, do), Order()) as (_, run):
        await run.result()
        await (await ff.submit("lenient", Order())).result()
    assert did == ["charge 100"] * 2
