"""A worker whose token has only the role ``worker`` can do all that handlers do."""

import asyncio
from functools import partialmethod

import httpx
import pytest
from msgspec.structs import replace

from flowfabric import ApprovalRequest, Every, Fatal, FlowFabric, RunExpired, RunFailed, Task, errors
from flowfabric.client.budgets import budget_creation
from flowfabric.contracts.budgets import GetBudgetStatusArgs
from flowfabric.contracts.executions import CreateExecutionArgs, ExpireExecutionArgs, ExpireReason
from flowfabric.contracts.leases import ClaimBatchArgs, RevokeLeaseArgs
from flowfabric.engine.ids import new_execution_id, new_lease_id, new_uuid4
from flowfabric.integrations.httpx import http_client
from flowfabric.remote import HttpEngine
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from tests.worker.stage import working

pytestmark = pytest.mark.realtime

TOKEN = "token-of-a-worker"
PATIENCE_S = 20


@pytest.fixture
def namespace():
    return "default"


@pytest.fixture
async def operator(namespace):
    """An app on the server's own store."""
    async with FlowFabric("memory://", namespace=namespace) as app:
        yield app


@pytest.fixture
async def remote(operator, monkeypatch):
    """The worker's app."""
    entry = entry_for(TOKEN, "worker", (Role.WORKER,), operator.namespace)
    service = Service(operator.engine, ServerOptions(tokens=(entry,)))
    transport = httpx.ASGITransport(make_app(service))
    monkeypatch.setattr(HttpEngine, "__init__", partialmethod(HttpEngine.__init__, transport=transport))
    async with FlowFabric("http://server", token=TOKEN, namespace=operator.namespace) as app:
        yield app
    service.close()


async def result_of(operator, remote, handler, **options):
    async with working(remote):
        return await (await operator.submit(handler.kind, **options)).result(PATIENCE_S)


async def test_a_remote_worker_submits_children_and_waits_for_them(operator, remote):
    @remote.handler
    async def double(number: int) -> int:
        return 2 * number

    @remote.handler
    async def parent(task: Task) -> list[int]:
        detached = await task.submit(double, 4, detach=True)
        return [await task.call(double, 1), *await task.map(double, [2, 3]), await detached.result()]

    assert await result_of(operator, remote, parent) == [2, 4, 6, 8]


@pytest.mark.parametrize("rollback", [True, False])
async def test_a_remote_worker_cancels_a_child(operator, remote, rollback):
    undone, registered = [], asyncio.Event()

    @remote.handler
    async def child(task: Task) -> None:
        await task.on_rollback("undo", undone.append, "booking")
        registered.set()
        await task.sleep(3_600)

    @remote.handler
    async def parent(task: Task) -> str:
        run = await task.submit(child)
        await registered.wait()
        await run.cancel(rollback=rollback)
        return (await run.wait()).public_state

    assert await result_of(operator, remote, parent) == "cancelled"
    assert undone == (["booking"] if rollback else [])


async def test_a_remote_worker_declares_a_budget_and_reserves_from_it(operator, remote):
    budget = await remote.create_budget("team", hard={"tokens": 10})

    @remote.handler
    async def spend(task: Task) -> None:
        async with task.reserve("team", tokens=8) as reservation:
            reservation.settle(tokens=3)
        await task.report_usage("team", tokens=1)

    await result_of(operator, remote, spend, limits={"tokens": 9})
    assert (await budget.status()).usage == {"tokens": 4}


async def test_a_remote_worker_asks_for_an_approval_and_writes_notes(operator, remote, monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", "https://server")
    requests: asyncio.Queue[ApprovalRequest] = asyncio.Queue()

    @remote.handler
    async def ask(task: Task) -> bool:
        await task.note(phase="asking")
        return (await task.wait_for_approval(of=["ada"], notify=requests.put)).approved

    async with working(remote), asyncio.timeout(PATIENCE_S):
        run = await operator.submit(ask.kind)
        assert (await requests.get()).link == await run.waitpoint_link("approval", person="ada")
        await run.approve(by="ada")
        assert await run.result() is True
    assert await run.notes() == {"phase": "asking"}


async def test_a_remote_worker_rolls_back(operator, remote):
    undone: list[str] = []

    @remote.handler
    async def book(task: Task) -> None:
        await task.on_rollback("undo", undone.append, "booking")
        raise Fatal("sold out")

    with pytest.raises(RunFailed, match="sold out"):
        await result_of(operator, remote, book)
    assert undone == ["booking"]


async def test_a_remote_worker_declares_a_schedule_and_runs_it(remote):
    ran = asyncio.Event()

    @remote.handler(schedule=Every(1))
    async def sweep() -> None:
        ran.set()

    async with working(remote):
        assert await asyncio.wait_for(ran.wait(), PATIENCE_S)


async def test_a_remote_worker_stops_an_attempt_that_takes_too_long(operator, remote):
    @remote.handler(timeout=0.1, retries=0)
    async def hang() -> None:
        await asyncio.Event().wait()

    with pytest.raises(RunExpired):
        await result_of(operator, remote, hang)


@pytest.mark.central
@pytest.mark.parametrize("reason", ExpireReason)
async def test_a_remote_worker_may_report_a_timeout_but_ends_nothing_that_is_not_due(
    operator, remote, reason
):
    run = await operator.submit("unserved")
    await remote.engine.execute(ExpireExecutionArgs(execution_id=run.execution_id, expire_reason=reason))
    assert (await run.view()).public_state == "waiting"


async def test_a_remote_worker_detaches_a_child_with_an_overlap_policy(operator, remote):
    @remote.handler(lock="index", overlap="skip")
    async def rebuild(task: Task) -> None:
        await task.sleep(3_600)

    @remote.handler
    async def parent(task: Task) -> list[bool]:
        first = await task.submit(rebuild, detach=True)
        await task.sleep(0.01)
        return [first.duplicate, (await task.submit(rebuild, detach=True)).duplicate]

    assert await result_of(operator, remote, parent) == [False, True]


@pytest.mark.central
async def test_a_remote_worker_cannot_cancel_the_run_of_another_submitter_through_an_overlap(
    operator, remote
):
    existing = await operator.submit("unserved", lock="index", overlap="skip")

    @remote.handler
    async def parent(task: Task) -> None:
        same = await task.submit("unserved", lock="index", overlap="skip", detach=True)
        assert same.execution_id == existing.execution_id
        await same.cancel()

    with pytest.raises(RunFailed, match="needs a token with the role submit"):
        await result_of(operator, remote, parent)
    assert await existing.state() == "waiting"


@pytest.mark.central
async def test_a_child_that_is_refused_for_a_lost_lease_is_detached_under_the_next(operator, remote):
    revoked = []

    @remote.handler(lock="index", overlap="skip")
    async def rebuild() -> None:
        pass

    @remote.handler
    async def parent(task: Task) -> bool:
        if not revoked:
            revoke = RevokeLeaseArgs(execution_id=task.execution_id, reason="moved")
            revoked.append(await operator.engine.execute(revoke))
        return (await task.submit(rebuild, detach=True)).duplicate

    assert await result_of(operator, remote, parent) is False


@pytest.mark.parametrize("flaw", ["no lease", "other lease", "other run", "attached", "ended", "namespace"])
async def test_a_remote_worker_submits_nothing_but_a_detached_child_of_its_own_lease(operator, remote, flaw):
    run = await operator.submit("parent")
    claiming = ClaimBatchArgs(
        lanes=("default",), worker_id="w", worker_instance_id="w-1", lease_ttl_ms=30_000
    )
    [claim] = (await remote.engine.execute(claiming)).claims
    child = CreateExecutionArgs(
        execution_id=new_execution_id(),
        namespace=operator.namespace,
        lane_id="default",
        execution_kind="child",
        input_payload=b"null",
        priority=0,
        creator_identity="",
        submitted_by=run.execution_id,
        submitter_fence=claim.fence,
        is_detached_child=True,
    )
    await remote.engine.execute(child)
    changes = {
        "no lease": {"submitter_fence": None},
        "other lease": {"submitter_fence": replace(claim.fence, lease_id=new_lease_id())},
        "other run": {"submitted_by": child.execution_id},
        "attached": {"is_detached_child": False},
        "namespace": {"namespace": "other"},
    }
    if flaw == "ended":
        await run.cancel()
    refused = replace(child, execution_id=new_execution_id(), **changes.get(flaw, {}))
    with pytest.raises(errors.Unauthorized, match="role submit"):
        await remote.engine.execute(refused)
    with pytest.raises(errors.ExecutionNotFound):
        await operator.run(refused.execution_id).view()


@pytest.mark.parametrize(("namespace", "is_shared"), [("default", False), ("shop", True)])
async def test_a_remote_worker_holds_its_budget_after_a_429(operator, remote, monkeypatch, is_shared):
    creation = budget_creation("llm", operator.namespace, hard={"requests": 10}, per_ms=60_000)
    if is_shared:
        creation = replace(creation, budget_id=new_uuid4(), name="", namespace="default")
        monkeypatch.setattr(operator.engine, "namespace", None)  # Only an unbound caller may attach it.
    await (operator if is_shared else remote).engine.execute(creation, namespace=creation.namespace)
    headers = {"retry-after": "200", "x-should-retry": "false"}
    transport = httpx.MockTransport(lambda _: httpx.Response(429, headers=headers))

    @remote.handler
    async def ask(task: Task) -> int:
        return (await http_client(task, transport=transport).post("http://model.test/")).status_code

    assert await result_of(operator, remote, ask, budgets=[creation.budget_id]) == 429
    read = GetBudgetStatusArgs(budget_id=creation.budget_id)
    status = await operator.engine.execute(read, namespace=creation.namespace)
    assert (status.usage, status.per_ms) == ({"requests": 1}, 60_000)
    assert status.held_until >= status.created_at + 200_000
