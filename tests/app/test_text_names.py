"""Names, keys, lanes and tags that are instances of a ``str`` subclass."""

import enum

import pytest

from flowfabric import Every, Task
from flowfabric.contracts import ReadJournalArgs


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(
    "named",
    [
        lambda text: enum.StrEnum("Name", {"ONE": text}).ONE,
        lambda text: enum.Enum("Name", {"ONE": text}, type=str).ONE,
        Text,
    ],
    ids=["StrEnum", "str and Enum", "subclass"],
)
async def test_a_str_subclass_works_as_its_text(ff, sim, named):
    calls = []

    @ff.handler(name=named("child"), lane=named("default"))
    async def child(task: Task) -> int:
        return 1

    @ff.handler(name=named("order"), lane=named("default"))
    async def order(task: Task) -> list:
        await task.step(named("charge"), calls.append, 1)
        await task.on_rollback(named("refund"), calls.clear)
        await task.sleep(1, named("pause"))
        await task.set_tags({named("stage"): named("paid")})
        await task.create_waitpoint(named("hook"))
        await task.report_usage(named("team"), tokens=1)
        signal = await task.wait_for_signal(named("go"))
        decision = await task.wait_for_approval(named("check"))
        return [signal.payload, decision.approved, await task.call(child)]

    await ff.create_budget(named("team"), hard={named("tokens"): 10})
    await ff.create_quota(named("rate"), max_requests=100)
    await ff.create_schedule(named("nightly"), Every(86_400), child)
    await ff.pause_lane(named("bulk"))

    def submit(name):
        options = {"tags": {name("shop"): name("7")}, "budgets": [name("team")]}
        return ff.submit(order, idempotency_key=name("key"), quota=name("rate"), **options)

    run = await submit(named)
    assert (await submit(str)).execution_id == run.execution_id
    await ff.submit_many(named("child"), [None])
    await sim.advance(2)
    await run.signal(named("go"), 5)
    await sim.settle()
    await run.approve(named("check"), by=named("ana"))
    assert [await run.result(), calls] == [[5, True, 1], [1]]
    assert (await ff.budget("team").status()).usage["tokens"] == 1
    assert "Name" not in repr(await run.view())


@pytest.mark.parametrize("base", [enum.StrEnum, str], ids=["StrEnum", "str and Enum"])
async def test_a_journal_has_the_same_names_as_with_plain_text(ff, sim, base):
    def member(text):
        return enum.Enum("Name", {"ONE": text}, type=base).ONE

    @ff.handler
    async def order(task: Task, is_plain: bool) -> None:
        named = str if is_plain else member

        async def charge() -> None:
            await task.step(named("inner"), int)

        await task.step(named("charge"), charge)
        await task.set_tags({named("stage"): "paid"})
        await task.create_waitpoint(named("hook"))

    runs = [await ff.submit(order, is_plain) for is_plain in (True, False)]
    await sim.settle()
    reads = (ReadJournalArgs(execution_id=run.execution_id) for run in runs)
    plain, other = [[entry.name for entry in (await ff.engine.execute(read)).entries] for read in reads]
    assert other == plain
