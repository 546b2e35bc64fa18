"""No key, id or overlap joins the submissions of different tenants. Having no tenant counts as one."""

import pytest
from msgspec.structs import replace

from flowfabric import Batch, Debounce, Every, Task
from flowfabric.client.submissions import Submissions
from flowfabric.contracts import TENANT_TAG
from flowfabric.engine.ids import new_execution_id
from flowfabric.engine.operations.overlap import NEWEST_ROWS
from flowfabric.errors import IdempotencyConflict, ScheduleConflict, StoreUnreachable
from flowfabric.reruns.tenants import run_tenant
from tests.support.simulations import everywhere

PAIRS = [
    ("inherited acme", "inherited globex"),
    ("inherited acme", "none"),
    ("inherited acme", "named globex"),
    ("named acme", "named globex"),
    ("named acme", "none"),
    ("inherited acme", "named acme"),
    ("inherited acme", "inherited acme"),
    ("none", "none"),
]
PAIRS += [pair[::-1] for pair in PAIRS if pair[0] != pair[1]]
OVERLAPS = {"skip": "skip", "cancel": "cancel", "debounce": Debounce(60), "batch": Batch(9, within=60)}


def tenant_of(who):
    return who.partition(" ")[2] or None


@pytest.fixture(autouse=True)
def report(ff):
    @ff.handler
    async def report(task: Task, items: list[int]) -> str:
        await task.sleep(600)
        return f"{task.tenant} {items}"

    return report


@pytest.fixture
def submit_as(ff):
    """Return a function that submits with no tenant, as ``named acme`` or as ``inherited acme``."""
    calls = []

    @ff.handler
    async def submitter(task: Task) -> None:
        async def call():
            try:
                calls.append(await calls.pop()())
            except (IdempotencyConflict, ScheduleConflict) as conflict:
                calls.append(conflict)

        await task.step("submit", call)

    async def submit_as(who, submit, *arguments, **options):
        named = tenant_of(who) if who.startswith("named") else None
        calls.append(lambda: submit(*arguments, tenant=named, **options))
        await (await ff.submit(submitter, tenant=None if named else tenant_of(who))).result()
        return calls.pop()

    return submit_as


def ways_to_repeat(ff):
    """Return each way to repeat a submission, as a function of a unique name that returns an id."""
    ids = {}

    async def run(**options):
        return (await ff.submit("report", [1], **options)).execution_id

    async def many(name, tenant):
        return (await ff.submit_many("report", [[1], [2]], idempotency_key=name, tenant=tenant))[
            1
        ].execution_id

    async def flow(name, tenant):
        (members := ff.flow("flow")).add("report", [1])
        return (await ff.submit_flow(members, idempotency_key=name, tenant=tenant)).flow_id

    async def schedule(name, tenant):
        return (await ff.create_schedule(name, Every(86_400), "report", [1], tenant=tenant)).name

    async def merged_key(name, tenant):
        await run(lock=name, overlap="skip", tenant=tenant)
        return await run(lock=name, overlap="skip", idempotency_key=name, tenant=tenant)

    return {
        "key": lambda name, tenant: run(idempotency_key=name, tenant=tenant),
        "id": lambda name, tenant: run(execution_id=ids.setdefault(name, new_execution_id()), tenant=tenant),
        "many": many,
        "flow": flow,
        "schedule": schedule,
        "merged key": merged_key,
    }


@everywhere
async def test_a_key_or_id_is_repeated_only_within_its_tenant(ff, submit_as, sim):
    for way, submit in ways_to_repeat(ff).items():
        for number, (first, second) in enumerate(PAIRS):
            own, other = [await submit_as(who, submit, f"{way}-{number}") for who in (first, second)]
            assert isinstance(own, str)
            if tenant_of(first) == tenant_of(second):
                assert other == own, (way, first, second)
            else:
                assert isinstance(other, Exception), (way, first, second)
                assert "another tenant" in str(other)
                assert not any(name in f"{other} {other.details}" for name in ("acme", "globex"))


async def test_runs_of_many_tenants_share_a_run_that_names_one_tenant(ff, report, simulating):
    @ff.handler
    async def page(task: Task) -> str:
        return await (await ff.submit(report, [1], idempotency_key="logo", tenant="shared")).result()

    async with simulating(ff):
        runs = [await ff.submit(page, tenant=tenant) for tenant in ("acme", "globex", None)]
        assert [await run.result() for run in runs] == ["shared [1]"] * 3
        assert await ff.runs(kind="report").count() == 1


async def test_a_key_does_not_follow_its_run_to_another_tenant(ff, report, sim):
    run = await ff.submit(report, [1], idempotency_key="key", tenant="acme")
    await run.result()
    await run.replay(tenant="globex")
    with pytest.raises(IdempotencyConflict, match="another tenant"):
        await ff.submit(report, [1], idempotency_key="key", tenant="acme")


async def test_what_format_6_stored_for_an_inherited_tenant_is_repeated_by_that_tenant_alone(
    ff, submit_as, sim, monkeypatch
):
    async def as_in_format_6(*arguments):
        return [replace(one, uncompared_tags=(TENANT_TAG,)) for one in await creations(*arguments)]

    creations = Submissions.creations
    for way, submit in ways_to_repeat(ff).items():
        with monkeypatch.context() as patch:
            patch.setattr(Submissions, "creations", as_in_format_6)
            own = await submit_as("inherited acme", submit, way)
        assert await submit_as("inherited acme", submit, way) == own, way
        for who in ("inherited globex", "none"):
            assert isinstance(await submit_as(who, submit, way), Exception), (way, who)


async def test_a_failed_list_is_not_resumed_by_another_tenant(ff, report, sim, monkeypatch):
    async def lose_reply(commands):
        patch.undo()
        await execute_many(commands)
        raise StoreUnreachable

    execute_many = ff.engine.execute_many
    with run_tenant.set("acme"), monkeypatch.context() as patch:
        patch.setattr(ff.engine, "execute_many", lose_reply)
        with pytest.raises(StoreUnreachable):
            await ff.submit_many(report, [[1]])
    with run_tenant.set("globex"):
        [run] = await ff.submit_many(report, [[1]])
    assert await run.result() == "globex [1]"


@everywhere
async def test_an_overlap_queues_behind_another_tenant(ff, report, submit_as, sim):
    runs = {}
    for name, overlap in OVERLAPS.items():
        for pair in PAIRS:
            options = {"lock": f"{name} {pair}", "overlap": overlap}
            runs[name, pair] = [
                await submit_as(who, ff.submit, report, [at], **options) for at, who in enumerate(pair)
            ]
    for (name, pair), (first, second) in runs.items():
        tenants = [*map(tenant_of, pair)]
        if tenants[0] != tenants[1]:
            results = [await first.result(), await second.result()]
            assert results == [f"{tenants[0]} [0]", f"{tenants[1]} [1]"], (name, pair)
        elif name == "cancel":
            await first.wait()
            assert await first.state() == "cancelled", pair
        else:
            assert second.execution_id == first.execution_id, (name, pair)


@everywhere
async def test_a_tenant_finds_its_own_run_behind_those_of_many_others(ff, report, sim):
    for first in ("queue", "skip", "cancel"):
        for second in ("skip", "cancel"):
            lock = f"{first} {second}"
            own = await ff.submit(report, [0], lock=lock, overlap=first, tenant="acme")
            await sim.advance(1)
            others = [
                await ff.submit(report, [1], lock=lock, overlap=second, tenant=tenant)
                for tenant in (None, *range(NEWEST_ROWS + 1))
            ]
            again = await ff.submit(report, [2], lock=lock, overlap=second, tenant="acme")
            await sim.settle()
            assert again.duplicate == (second == "skip"), lock
            assert (await own.state() == "cancelled") == (second == "cancel"), lock
            assert not any([run.duplicate or await run.state() == "cancelled" for run in others]), lock


async def test_debounced_inputs_of_different_tenants_stay_in_order(ff, simulating):
    seen = []

    @ff.handler(lock="document", overlap=Debounce(5, at_most=8))
    async def index(task: Task, version: int) -> None:
        seen.append((task.tenant, version))

    async with simulating(ff) as sim:
        for version, tenant in enumerate(["acme", "acme", "globex", "globex", "acme"]):
            await ff.submit(index, version, tenant=tenant)
            await sim.advance(1)
        await sim.advance(60)
    assert seen == [("acme", 1), ("globex", 3), ("acme", 4)]


async def test_cancelling_submissions_of_several_tenants_keep_the_order_of_their_list(ff, report, sim):
    def submit(item, tenant, overlap):
        options = {"lock": "report", "overlap": overlap, "tenant": tenant}
        return ff._submissions.creations(ff.engine, report, [[item]], options)

    await ff.submit(report, [0], lock="report", tenant="holder")
    await ff.submit(report, [1], lock="report", tenant="waiter")
    await sim.settle()
    commands = [*await submit(2, "first", "cancel"), *await submit(3, "holder", "cancel")]
    runs = [ff.run(outcome.execution_id) for outcome in await ff.engine.execute_many(commands)]
    first, second = [await run.wait() for run in runs]
    assert first.completed_at < second.completed_at
