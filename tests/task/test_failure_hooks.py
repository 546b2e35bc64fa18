"""Handlers that are submitted when a run ends without success."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import httpx
import pydantic
import pytest

from flowfabric import Every, Failure, Fatal, FlowFabric, SyncTask, Task, sync
from flowfabric.codec import Encrypt
from flowfabric.contracts import LaneState, SetLaneStateArgs
from flowfabric.contracts.declarations import DeleteDeclarationsArgs
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.errors import ExecutionNotFound, InvalidInput
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.testing import simulate
from tests.app.clients import explain, stranger
from tests.support.simulations import everywhere


class Order(pydantic.BaseModel):
    number: int
    due: datetime


def refuse():
    raise Fatal("no stock")


async def export(task: Task, mode: object = "fail") -> None:
    if mode == "wait":
        await task.wait_for_signal("never")
    elif mode != "succeed":
        await task.step("write", refuse)


def hooked(ff, input_type=object, **options):
    """Register a hook, and return it with the list of the failures that it has got."""
    seen = []

    async def report(task: Task, failure: Failure[input_type]) -> None:
        await task.step("note", seen.append, failure)

    return ff.handler(**options)(report), seen


@everywhere
async def test_the_hook_runs_once_for_every_kind_of_ending(ff, simulating):
    hook, seen = hooked(ff, lane="hooks")
    exporter = ff.handler(on_failure=hook, deadline=60)(export)
    flow = ff.flow("pair")
    skipped = flow.add(exporter, "skipped", after=flow.add(ff.handler(name="plain")(export)))
    async with simulating(ff) as sim:
        failed, expired, cancelled, _ = await ff.submit_many(exporter, ["fail", "wait", "wait", "succeed"])
        never_claimed = await ff.submit(exporter, "late", delay=600)
        skipped = (await ff.submit_flow(flow)).member(skipped)
        await sim.advance(1)
        await cancelled.cancel("unwanted")
        await sim.advance(120)
    endings = {failure.execution_id: (failure.state, failure.input) for failure in seen}
    assert len(seen) == len(endings)
    assert endings == {
        failed.execution_id: ("failed", "fail"),
        expired.execution_id: ("expired", "wait"),
        cancelled.execution_id: ("cancelled", "wait"),
        never_claimed.execution_id: ("expired", "late"),
        skipped.execution_id: ("skipped", "skipped"),
    }
    first = next(failure for failure in seen if failure.state == "failed")
    assert (first.kind, first.step, first.category, "no stock" in first.reason) == (
        "export",
        "write",
        "fatal",
        True,
    )
    assert [failure.reason for failure in seen if failure.state == "cancelled"] == ["unwanted"]


@pytest.mark.slow
async def test_the_hook_runs_after_the_last_retry_and_the_rollback(ff, sim):
    events = []

    @ff.handler
    async def hook(failure: Failure[None]) -> None:
        events.append("hook")

    @ff.handler(retries=1, on_failure=hook)
    async def flaky(task: Task) -> None:
        await task.on_rollback("undo", events.append, "undo")
        events.append(f"attempt {task.attempt}")
        raise ConnectionError

    await (await ff.submit(flaky)).wait()
    await sim.advance(1)
    assert (events[:2], events[-2:], events.count("hook")) == (
        ["attempt 0", "attempt 1"],
        ["undo", "hook"],
        1,
    )


async def test_the_hook_runs_when_a_run_is_given_up_after_crashes(ff, sim):
    hook, seen = hooked(ff)
    crashing = ff.handler(name="crashing", on_failure=hook)(sim.crash)
    await ff.submit(crashing, policy=ExecutionPolicy(max_reclaim_count=0))
    await sim.advance(600)
    assert [(failure.state, "reclaim" in failure.reason + failure.category) for failure in seen] == [
        ("failed", True)
    ]


@everywhere
async def test_a_replay_with_the_journal_is_allowed_and_its_failure_starts_the_hook_again(ff, simulating):
    hook, seen = hooked(ff, lane="hooks")
    exporter = ff.handler(on_failure=hook)(export)
    async with simulating(ff) as sim:
        await ff.drain_lane("hooks")
        run = await ff.submit(exporter)
        await run.wait()
        await run.replay(keep_journal=True)
        await run.wait()
        await sim.advance(1)
        assert [failure.execution_id for failure in seen] == [run.execution_id] * 2


@pytest.mark.parametrize(
    ("input_type", "value"),
    [
        (Order, Order(number=7, due=datetime(2027, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")))),
        (bytes, b"\xff" * 1_000_000),
        (bytes, b"[1]"),
        (str, "x" * (2**20 - 2)),
    ],
    ids=["model", "large bytes", "bytes like JSON", "largest text"],
)
@everywhere
async def test_the_input_arrives_in_its_type(ff, simulating, input_type, value):
    hook, seen = hooked(ff, input_type)

    @ff.handler(on_failure=hook)
    async def failing(value: input_type) -> None:
        refuse()

    async with simulating(ff) as sim:
        await ff.submit(failing, value)
        await sim.advance(1)
    assert [repr(failure.input) for failure in seen] == [repr(value)]


async def test_the_arguments_of_a_bound_call_arrive_as_a_dict(ff, sim):
    hook, seen = hooked(ff, dict)
    await ff.submit(ff.handler(name="add", on_failure=hook)(lambda a, b: refuse()).bind(1, b=2))
    await sim.advance(1)
    assert [failure.input for failure in seen] == [{"a": 1, "b": 2}]


@pytest.mark.slow
async def test_the_hook_inherits_tags_but_no_budget_lock_quota_deadline_or_schedule(ff, sim):
    seen = []

    @ff.handler
    async def hook(task: Task, failure: Failure) -> None:
        await task.sleep(600)
        seen.append(
            (task.tags.get("team"), "flowfabric.schedule" in task.tags, task.lock, task._runtime.claim.policy)
        )

    await ff.create_budget("team", hard={"tokens": 1})
    await ff.create_quota("api", max_concurrent=1)
    exporter = ff.handler(on_failure=hook, budgets=["team"], quota="api", lock="a", deadline=60)(export)
    await ff.create_schedule("daily", Every(timedelta(days=1)), exporter, tags={"team": "media"})
    await sim.advance(timedelta(days=1, hours=1))
    assert seen[0] == ("media", False, None, None)


async def test_a_hook_that_fails_starts_no_hook(ff, sim):
    calls = []

    @ff.handler(on_failure="hook")
    async def hook(failure: Failure) -> None:
        calls.append(failure.kind)
        refuse()

    run = await ff.submit(ff.handler(export), on_failure=hook)
    await sim.advance(60)
    hook_run = ff.run((await explain(ff, run)).details["failure_hook"])
    assert (calls, await hook_run.state()) == (["export"], "failed")
    assert f"handles the failure of 'export' ({run.execution_id})" in (await explain(ff, hook_run)).sentence


@pytest.mark.slow
async def test_the_original_is_kept_until_its_hook_has_ended(ff, sim):
    @ff.handler
    async def hook(task: Task, failure: Failure) -> None:
        await task.sleep(timedelta(days=400))

    run = await ff.submit(ff.handler(on_failure=hook)(export))
    await sim.advance(timedelta(days=399))
    assert await run.state() == "failed"
    await sim.advance(timedelta(days=100))
    with pytest.raises(ExecutionNotFound):
        await run.state()


async def test_a_submissions_hook_replaces_the_handlers_and_is_no_part_of_its_content(ff, sim):
    (hook, seen), (_, other) = hooked(ff), hooked(ff, name="page", lane="pager")
    exporter = ff.handler(on_failure=hook)(export)
    first = await ff.submit(exporter, on_failure="page", idempotency_key="a")
    assert (await ff.submit(exporter, idempotency_key="a")).execution_id == first.execution_id
    await sim.advance(1)
    assert (len(seen), len(other)) == (0, 1)


async def test_for_a_submitter_without_the_handler_it_comes_from_the_declaration_or_the_first_claim(ff):
    hook, seen = hooked(ff)
    ff.handler(on_failure=hook)(export)
    async with simulate(ff) as sim:
        await sim.advance(1)
        await (await stranger(ff)("export", "declared", delay=60)).cancel()
        await ff.engine.execute(DeleteDeclarationsArgs(namespace=ff.namespace, kind="export"))
        await stranger(ff)("export", "claimed")
        await sim.advance(1)
    assert sorted(failure.input for failure in seen) == ["claimed", "declared"]


def test_a_hook_that_cannot_take_a_failure_is_refused(ff):
    @ff.handler
    async def by_id(export_id: int) -> None: ...

    for hook in (by_id, refuse, ""):
        with pytest.raises(InvalidInput, match="on_failure"):
            ff.handler(on_failure=hook)(export)


def test_the_sync_api_has_hooks():
    ff, seen = sync.FlowFabric("memory://"), []

    @ff.handler
    def hook(task: SyncTask, failure: Failure[int]) -> None:
        task.step("note", seen.append, failure.input)

    with simulate(ff) as sim:
        ff.submit(ff.handler(name="failing", on_failure=hook)(lambda number: refuse()), 7)
        sim.advance(1)
    assert seen == [7]


@pytest.mark.slow
async def test_a_hook_is_given_over_http_and_linked_on_the_page(ff, sim):
    _, seen = hooked(ff)
    ff.handler(export)
    service = Service(sim.engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        reply = await http.post("/v1/runs", json={"kind": "export", "on_failure": "report"})
        await sim.advance(1)
        page = await http.get(f"/ui/executions/{reply.json()['execution_id']}", follow_redirects=True)
    service.close()
    assert (len(seen), "Failure hook" in page.text) == (1, True)


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("is_coded", [False, True], ids=["plain", "coded"])
async def test_a_failure_names_its_generation_its_end_and_the_run_that_superseded_it(simulating, is_coded):
    ff = FlowFabric("memory://", codec=Encrypt({"key": bytes(range(32))}) if is_coded else None)
    hook, seen = hooked(ff, datetime)
    due = datetime(2027, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))

    @ff.handler(lock="doc", overlap="cancel", on_failure=hook)
    async def render(task: Task, due: datetime) -> None:
        await task.on_rollback("undo", task.sleep, 5)
        await task.sleep(10)
        raise Fatal("no")

    async with simulating(ff) as sim:
        runs = []
        for _ in range(3):
            runs.append(await ff.submit(render, due))
            await sim.advance(1)
        first, second, third = (run.execution_id for run in runs)
        await runs[2].wait()
        assert [(await run.view()).superseded_by for run in runs] == [second, third, None]
        await runs[0].replay()
        replayed = await runs[0].wait()
        await sim.advance(1)
    assert [(failure.execution_id, failure.generation, failure.superseded_by) for failure in seen] == [
        (second, 0, third),
        (first, 0, second),
        (third, 0, None),
        (first, 1, None),
    ]
    assert round(seen[-1].ended_at.timestamp() * 1_000) == replayed.completed_at
    assert {failure.input.tzinfo for failure in seen} == {due.tzinfo}


async def test_an_input_of_an_earlier_release_is_still_a_failure(ff, sim):
    hook, seen = hooked(ff, int)
    await (await ff.submit(hook, {"execution_id": "a", "kind": "b", "state": "failed", "input": 7})).result()
    assert (seen[0].generation, seen[0].ended_at, seen[0].superseded_by) == (None, None, None)


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [False, True], ids=["prompt", "late"])
@pytest.mark.parametrize("sequel", ["superseded", "replayed", "submitted again", "nothing"])
async def test_the_manuals_hook_overwrites_no_newer_success(ff, sim, sequel, is_late):
    statuses, outcomes = {}, iter(["succeed", "wait" if sequel == "superseded" else "fail", "succeed"])

    @ff.handler(lock=lambda failure: f"doc/{failure.input}", lane="hooks")
    async def render_failed(task: Task, failure: Failure[int]) -> None:
        view = await ff.run(failure.execution_id).view()
        if failure.superseded_by or failure.generation not in (None, view.generation):
            return
        tags = {"doc": str(failure.input)}
        if not await ff.runs(kind=failure.kind, tags=tags, state="completed", since=failure.ended_at).count():
            await task.step("mark", statuses.__setitem__, failure.input, "failed")

    @ff.handler(lock=lambda doc: f"doc/{doc}", overlap="cancel", on_failure=render_failed)
    async def render(task: Task, doc: int) -> None:
        await export(task, await task.step("outcome", next, outcomes))
        await task.step("mark", statuses.__setitem__, doc, "ready")

    if is_late:
        await ff.engine.execute(
            SetLaneStateArgs(namespace=ff.namespace, lane_id="hooks", state=LaneState.PAUSED)
        )
    for _ in range(2):
        run = await ff.submit(render, 7, tags={"doc": "7"})
        await sim.advance(1)
    if sequel != "nothing":
        is_replayed = sequel == "replayed"
        await (run.replay(keep_journal=False) if is_replayed else ff.submit(render, 7, tags={"doc": "7"}))
    await sim.advance(1)
    await ff.engine.execute(SetLaneStateArgs(namespace=ff.namespace, lane_id="hooks", state=LaneState.ACTIVE))
    await sim.advance(5)
    assert await ff.runs(kind="render_failed", state="completed").count() == 1
    assert statuses == {7: "failed" if sequel == "nothing" else "ready"}
