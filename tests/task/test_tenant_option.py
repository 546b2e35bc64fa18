"""Every way to submit from Python takes a tenant, and all that a run submits inherits its tenant."""

import asyncio
import enum
import uuid
from concurrent.futures import ThreadPoolExecutor

import apsw
import pytest

from flowfabric import Depends, Every, Failure, Fatal, SyncTask, Task, sync
from flowfabric.contracts import TENANT_TAG, DescribeExecutionArgs, SetExecutionTagsArgs
from flowfabric.errors import InvalidInput
from flowfabric.task.calls import run_calls
from tests.kit.dump import differences
from tests.support.simulations import everywhere, steady_dump
from tests.task import submitting_processes

FULL = {f"tag{number}": "x" for number in range(64)}
BAD = ["", "a\nb", "a\x00", "\ud800", "x" * 257, b"acme", 1.5, True, ["acme"]]


@pytest.fixture
def seen(ff):
    """The tenants of the runs of the handler ``leaf``, by their input."""
    tenants = {}

    @ff.handler
    async def leaf(task: Task, way: str) -> None:
        tenants[way] = task.tenant

    return tenants


def flow_of(ff, way, **options):
    flow = ff.flow("pair")
    flow.add("leaf", way, **options)
    return flow


def ways_of_an_app(ff, sim, **options):
    """Return each way in which an app submits, as a function of the input."""
    leaf = ff.handlers["leaf"]

    async def backfill(way):
        schedule = await ff.create_schedule(way, Every(3_600), leaf, way, **options)
        await schedule.pause()
        await schedule.backfill(sim.now.replace(hour=1), sim.now.replace(hour=2))

    async def trigger(way):
        await (await ff.create_schedule(way, Every(86_400), leaf, way, **options)).trigger()

    return {
        "submit": lambda way: ff.submit(leaf, way, **options),
        "by name": lambda way: ff.submit("leaf", way, **options),
        "bound": lambda way: ff.submit(leaf.bind(way), **options),
        "keyed": lambda way: ff.submit(leaf, way, idempotency_key=way, **options),
        "overlap": lambda way: ff.submit(leaf, way, lock=way, overlap="skip", **options),
        "submit_many": lambda way: ff.submit_many(leaf, [way], **options),
        "member": lambda way: ff.submit_flow(flow_of(ff, way, **options)),
        "flow": lambda way: ff.submit_flow(flow_of(ff, way), tenant=options.get("tenant")),
        "schedule": lambda way: ff.create_schedule(way, Every(60), leaf, way, **options),
        "backfill": backfill,
        "trigger": trigger,
    }


def ways_of_a_task(task, **options):
    return {
        "task.call": lambda way: task.call("leaf", way, **options),
        "task.submit": lambda way: task.submit("leaf", way, **options),
        "detached": lambda way: task.submit("leaf", way, detach=True, **options),
        "detached overlap": lambda way: task.submit(
            "leaf", way, detach=True, lock=way, overlap="skip", **options
        ),
    }


@everywhere
async def test_every_way_to_submit_takes_a_tenant(ff, seen, sim):
    ways = ways_of_an_app(ff, sim, tenant="acme")
    for way, submit in ways.items():
        await submit(way)
    await ff.submit("leaf", "without")
    await sim.advance(61)
    assert seen == dict.fromkeys(ways, "acme") | {"without": None}


@everywhere
@pytest.mark.parametrize(("own", "named"), [("acme", None), ("acme", "globex"), (None, None)])
async def test_all_that_a_handler_submits_inherits_its_tenant_or_names_another(
    ff, seen, simulating, own, named
):
    names, options = set(), {"tenant": named}

    @ff.handler
    async def parent(task: Task) -> None:
        for way, submit in (ways_of_an_app(ff, sim, **options) | ways_of_a_task(task, **options)).items():
            names.add(way)
            if way in ("backfill", "trigger"):
                await task.step(way, submit, way)
            else:
                await submit(way)
        names.update(["step", "asyncio task"])
        await task.step("step", submit_in_step)
        await asyncio.create_task(ff.submit("leaf", "asyncio task", **options))
        await task.map("leaf", ["task.map"])  # It takes no options.

    async def submit_in_step():
        await ff.submit("leaf", "step", **options)

    async with simulating(ff) as sim:
        await (await ff.submit(parent, tenant=own)).result()
        await sim.advance(61)
    assert seen == dict.fromkeys(names, named or own) | {"task.map": own}


async def test_a_restart_a_compensation_a_provider_and_a_failure_hook_have_the_tenant(ff, seen, simulating):
    async def provider(task: Task) -> None:
        seen["provider"] = task.tenant

    async def undo():
        await ff.submit("leaf", "compensation")

    @ff.handler
    async def hook(task: Task, failure: Failure[int]) -> None:
        seen["hook"] = task.tenant
        await task.call("leaf", "child of the hook")

    @ff.handler(on_failure=hook)
    async def saga(task: Task, number: int, _: None = Depends(provider)) -> None:
        if not number:
            await task.restart(1)
        await task.call("leaf", "restart")
        await task.on_rollback("undo", undo)
        raise Fatal("no")

    async with simulating(ff) as sim:
        await ff.submit(saga, 0, tenant="acme", tags=FULL)
        await sim.advance(1)
    assert seen == dict.fromkeys(["provider", "restart", "compensation", "hook", "child of the hook"], "acme")


@pytest.mark.slow
def test_threads_of_a_run_pass_its_tenant_on_and_keep_none():
    seen, pool = [], ThreadPoolExecutor(1)
    with sync.FlowFabric("memory://") as ff, pool:

        def submit():
            return ff.submit("nobody", lane="idle").view().tenant

        @ff.handler
        def whose(task: SyncTask) -> str | None:
            return task.tenant

        @ff.handler
        def blocking(task: SyncTask) -> None:
            seen.append(task.step("submit", submit))
            seen.append(ff.submit(whose).result())
            seen.append(task.step("thread", lambda: pool.submit(task.call, whose).result()))

        @ff.handler
        async def threaded(task: Task) -> None:
            async def in_threads():
                loop = asyncio.get_running_loop()
                seen.append(await asyncio.to_thread(submit))
                seen.extend([await loop.run_in_executor(one, submit) for one in (None, pool)])

            await task.step("threads", in_threads)

        with ff.worker():
            for tenant in ("acme", None):
                seen.clear()
                for handler in (blocking, threaded):
                    ff.submit(handler, tenant=tenant).result(timeout=30)
                assert set(seen) == {tenant}
                assert len(seen) >= 6
                assert pool.submit(submit).result() is None


@pytest.mark.subprocess
@pytest.mark.parametrize("kind", ["in_process", "step_in_process"])
async def test_a_pool_process_passes_the_tenant_of_each_call_on(tmp_path, kind):
    url = f"sqlite:///{tmp_path}/work.db"
    async with submitting_processes.app(url) as ff, ff.worker(processes=1):
        for tenant in ("acme", None, "globex"):
            run = await ff.submit(kind, url, tenant=tenant)
            assert await run.result(timeout=60) == [tenant, tenant]


@pytest.mark.slow
def test_the_sync_app_and_a_transaction_take_a_tenant(tmp_path):
    with sync.FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff:
        connection = apsw.Connection(str(tmp_path / "work.db"))
        connection.set_busy_timeout(5_000)
        connection.execute("BEGIN IMMEDIATE")
        for app in (ff.within(connection), ff):
            app.submit("leaf", "one", tenant="acme")
            app.submit_many("leaf", ["many"], tenant="acme")
            app.submit_flow(flow_of(ff, "flow"), tenant="acme")
            if connection.in_transaction:
                connection.execute("COMMIT")
        connection.close()
        ff.submit("leaf", "other", tenant="globex")
        assert [run.view().tenant for run in ff.runs(tenant="acme")] == ["acme"] * 6


async def test_a_member_s_tenant_wins_over_that_of_its_flow(ff, seen, sim):
    flow = flow_of(ff, "own", tenant="globex")
    flow.add("leaf", "flow's")
    await ff.submit_flow(flow, tenant="acme")
    await sim.settle()
    assert seen == {"own": "globex", "flow's": "acme"}


@everywhere
async def test_a_replay_and_a_fork_keep_the_tenant_or_name_another(ff, seen, simulating):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.step("first", int)
        await task.call("leaf", "child")

    async def tenants(run):
        await run.result()
        return (await run.view()).tenant, seen.pop("child")

    async with simulating(ff):
        run = await ff.submit(parent, tenant="acme", tags=FULL)
        assert await tenants(run) == ("acme", "acme")
        await run.replay()
        assert await tenants(run) == ("acme", "acme")
        assert await ff.runs(kind="parent", state="completed", tenant="acme").replay() == 1
        assert await tenants(run) == ("acme", "acme")
        assert await tenants(await run.fork("first")) == ("acme", "acme")
        fork = await run.fork("first", tenant="globex")
        assert await tenants(fork) == ("globex", "globex")
        await fork.replay(tenant=7)
        assert await tenants(fork) == ("7", "7")
        assert await ff.runs(kind="parent", tenant="globex").count() == 0


async def test_a_fork_from_a_handler_has_the_fingerprint_that_release_0_2_0_journals(
    ff, simulating, monkeypatch
):
    original, digests = "{fp:1}:00000000-0000-0000-0000-000000000000", []
    digest_of = run_calls.digest_of
    monkeypatch.setattr(
        run_calls, "digest_of", lambda name, values: digests.append(digest_of("x", values)) or digests[-1]
    )

    @ff.handler
    async def forking(task: Task) -> None:
        await ff.run(original).fork("a")

    async with simulating(ff):
        await (await ff.submit(forking, tenant="acme")).wait()
    assert digests[0] == 180754952126931


@everywhere
async def test_the_tenant_does_not_count_among_the_tags(ff, seen, simulating):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.set_tags({"tag0": "replaced"})
        await task.call("leaf", "child", tags=FULL)
        await task.call("leaf", "copied", tags=task.tags, tenant="globex")
        await ff.submit("leaf", "keyed", tags=FULL, idempotency_key="key")
        await ff.submit_flow(flow_of(ff, "member", tags=FULL))
        await ff.create_schedule("often", Every(60), "leaf", "schedule", tags=dict(list(FULL.items())[2:]))
        with pytest.raises(InvalidInput, match="at most 64"):
            await ff.submit("leaf", "too many", tags=FULL | {"one": "more"})

    async with simulating(ff) as sim:
        await (await ff.submit(parent, tenant="acme", tags=FULL)).result()
        await sim.advance(61)
    assert seen == dict.fromkeys(["child", "keyed", "member", "schedule"], "acme") | {"copied": "globex"}


async def test_editing_tags_never_changes_the_tenant(ff, seen, sim):
    run, plain = await ff.submit("leaf", "a", tenant="acme", delay=9), await ff.submit("leaf", "b", delay=9)
    await sim.settle()
    before = await steady_dump(sim.engine)
    for one, value in ((run, "globex"), (run, ""), (plain, "acme")):
        for edit in (
            SetExecutionTagsArgs(execution_id=one.execution_id, tags={TENANT_TAG: value}),
            SetExecutionTagsArgs(execution_id=one.execution_id, tags={TENANT_TAG: value}),
        ):
            with pytest.raises(InvalidInput, match="replay or a fork"):
                await sim.engine.execute(edit)
    assert not differences(before, await steady_dump(sim.engine))
    tags = {TENANT_TAG: "acme", "app.color": "red"}
    await sim.engine.execute(SetExecutionTagsArgs(execution_id=run.execution_id, tags=tags))
    snapshot = await sim.engine.execute(DescribeExecutionArgs(execution_id=run.execution_id))
    assert (snapshot.tenant, snapshot.tags) == ("acme", tags)


class Plan(str, enum.Enum):  # noqa: UP042 - it formats as `Plan.FREE`
    FREE = "free"


@pytest.mark.central
@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (uuid.UUID(int=1), str(uuid.UUID(int=1))), (Plan.FREE, "free"), ("é" * 256, "é" * 256)],
    ids=["int", "uuid", "enum", "longest"],
)
async def test_a_tenant_is_stored_as_text_and_found_by_either_form(ff, sim, value, text):
    run = await ff.submit("leaf", "a", tenant=value)
    await ff.submit("leaf", "b")
    assert (await run.view()).tenant == text
    assert [await ff.runs(tenant=form).count() for form in (value, text)] == [1, 1]


@pytest.mark.parametrize("bad", BAD, ids=lambda bad: ascii(bad)[:12])
async def test_a_bad_tenant_is_refused_everywhere_and_nothing_is_stored(ff, seen, simulating, bad):
    async def refuse(ways):
        for way, call in ways.items():
            with pytest.raises(InvalidInput, match="tenant") as raised:
                await call(way)
            assert raised.value.field == "tenant", way

    @ff.handler
    async def parent(task: Task) -> None:
        await task.step("first", int)
        await refuse(ways_of_a_task(task, tenant=bad))

    async with simulating(ff) as sim:
        await (run := await ff.submit(parent)).result()
        await sim.settle()
        before = await steady_dump(sim.engine)
        others = {
            "replay": lambda _: run.replay(tenant=bad),
            "fork": lambda _: run.fork("first", tenant=bad),
            "filter": lambda _: ff.runs(tenant=bad).cancel(),
            "tag": lambda _: ff.submit("leaf", "tag", tags={TENANT_TAG: bad}),
        }
        if isinstance(bad, int):
            del others["tag"]
        await refuse(ways_of_an_app(ff, sim, tenant=bad) | others)
        assert not differences(before, await steady_dump(sim.engine))
    assert not seen


async def test_a_filter_cannot_name_two_tenants(ff, sim):
    with pytest.raises(InvalidInput, match="one tenant"):
        ff.runs(tenant="acme", tags={TENANT_TAG: "globex"})
