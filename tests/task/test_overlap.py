"""Overlap policies: a submission while a run with its lock and kind is open."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import datetime
from zoneinfo import ZoneInfo

import apsw
import httpx
import pytest

from flowfabric import (
    Batch,
    Carried,
    Debounce,
    Every,
    Fatal,
    FlowFabric,
    RunCancelled,
    RunFailed,
    SyncTask,
    Task,
    sync,
)
from flowfabric.contracts.retention import TrimRetentionArgs
from flowfabric.errors import ExecutionNotFound, IdempotencyConflict, InvalidInput
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.testing import simulate
from tests.app.clients import explain, stranger
from tests.support.simulations import everywhere

tenant = ContextVar("tenant")
request = ContextVar("request")


async def slow(task: Task, value: object = None) -> object:
    await task.sleep(60)
    return value


async def echo(value: object = None) -> object:
    return value


async def embed(texts: list[str]) -> list[str]:
    return texts


def ids(runs):
    return [run.execution_id for run in runs]


async def results(runs):
    return [await run.result() for run in runs]


@everywhere
async def test_skip_returns_the_open_run_of_its_lock_and_kind_for_any_input(ff, simulating):
    single = ff.handler(lock="a", overlap="skip")(slow)
    other_kind = ff.handler(lock="a", overlap="skip")(echo)
    async with simulating(ff) as sim:
        first = await ff.submit(single, 1, overlap="queue")
        await sim.advance(1)
        runs = [
            await ff.submit(single, 2),
            await ff.submit(single, 3, lock="b"),
            await ff.submit(other_kind, 4),
        ]
        assert [run.duplicate for run in runs] == [True, False, False]
        assert await results([first, *runs]) == [1, 1, 3, 4]
        assert await (await ff.submit(single, 5)).result() == 5


@everywhere
async def test_concurrent_submissions_that_skip_make_one_run(ff, simulating):
    single = ff.handler(lock="a", overlap="skip")(slow)
    async with simulating(ff):
        runs = await asyncio.gather(*(ff.submit(single, number) for number in range(20)))
        assert len(set(ids(runs))) == 1
        assert sum(not run.duplicate for run in runs) == 1


@pytest.mark.slow
@everywhere
async def test_cancel_ends_every_open_run_and_begins_after_their_rollback(ff, simulating):
    log = []

    @ff.handler(lock="page", overlap="cancel")
    async def preview(task: Task, version: int) -> int:
        await task.on_rollback("undo", log.append, f"undo {version}")
        await task.step("draw", log.append, f"draw {version}")
        await task.sleep(60)
        return version

    async with simulating(ff) as sim:
        old = [await ff.submit(preview, 1)]
        await sim.advance(1)
        old += await ff.submit_many(preview, [2] * 40, overlap="queue")
        old.append(await ff.submit(preview, 3, overlap="queue", delay=600))
        newest = await ff.submit(preview, 4)
        assert await newest.result() == 4
        assert log == ["draw 1", "undo 1", "draw 4"]
        for run in old:
            with pytest.raises(RunCancelled, match="superseded by"):
                await run.result()


@everywhere
async def test_cancel_reaches_a_member_of_a_flow_and_the_last_of_many_wins(ff, simulating):
    newest = ff.handler(lock="page", overlap="cancel")(slow)
    flow = ff.flow("pages")
    member = flow.add(newest, 0)
    async with simulating(ff) as sim:
        flow_run = await ff.submit_flow(flow)
        await sim.advance(1)
        runs = await ff.submit_many(newest, [1, 2, 3])
        assert await runs[2].result() == 3
        assert [await run.state() for run in (flow_run.member(member), *runs[:2])] == ["cancelled"] * 3


@pytest.mark.parametrize("overlap", ["skip", "cancel", Debounce(5)])
@pytest.mark.parametrize("way", ["detached", "app", "step"])
async def test_the_submitting_run_does_not_count(ff, sim, overlap, way):
    rounds = []

    @ff.handler(lock="loop", overlap=overlap)
    async def loop(task: Task, left: int) -> None:
        async def submit():
            await ff.submit(loop, left - 1)

        if left:
            await {
                "detached": lambda: task.submit(loop, left - 1, detach=True),
                "app": submit,
                "step": lambda: task.step("submit", submit),
            }[way]()
        await task.sleep(1)
        await task.step("count", rounds.append, left)

    await ff.submit(loop, 2)
    await sim.advance(60)
    assert rounds == [2, 1, 0]


@everywhere
async def test_debounce_replaces_the_input_and_restarts_the_wait_up_to_its_limit(ff, simulating):
    index = ff.handler(lock="doc", overlap=Debounce(10, at_most=30))(echo)
    async with simulating(ff) as sim:
        runs = []
        for version in range(4):
            runs.append(await ff.submit(index, version))
            await sim.advance(7)
        assert await runs[0].state() == "delayed"
        assert "debounce of 4 submissions" in (await explain(ff, runs[0])).sentence
        await sim.advance(3)
        assert await runs[0].state() == "completed"
        assert await results(runs) == [3] * 4
        assert [run.duplicate for run in runs] == [False, True, True, True]


@everywhere
async def test_a_debounced_run_that_waits_for_the_lock_leaves_the_queue_when_it_is_postponed(ff, simulating):
    holder, plain = ff.handler(lock="doc")(slow), ff.handler(lock="doc", name="plain")(echo)
    index = ff.handler(lock="doc", overlap=Debounce(30))(echo)
    async with simulating(ff) as sim:
        await ff.submit(holder)
        run = await ff.submit(index, 1)
        await sim.advance(50)
        later = await ff.submit(plain)
        await ff.submit(index.bind(2))
        await sim.advance(15)
        assert (await later.state(), await run.state()) == ("completed", "delayed")
        assert await run.result() == 2


@everywhere
async def test_a_batch_is_due_when_it_is_full_or_old_and_never_splits_a_submission(ff, simulating):
    batcher = ff.handler(lock="embed", overlap=Batch(3, within=5))(embed)
    async with simulating(ff) as sim:
        lists = [["a"], ["b", "c"], ["d", "e"], ["f", "g"], list("hijk"), ["l"], []]
        runs = [await ff.submit(batcher, texts) for texts in lists]
        await sim.advance(1)
        assert [await run.state() for run in runs] == ["completed"] * 5 + ["delayed"] * 2
        explanation = await explain(ff, runs[-1])
        assert "batch with 1 of 3 items" in explanation.sentence
        assert "starts earlier with 2 more" in explanation.sentence
        assert list(map("".join, await results(runs))) == ["abc", "abc", "de", "fg", "hijk", "l", "l"]


async def test_a_batch_stays_below_the_size_limit_of_an_input(ff, sim):
    batcher = ff.handler(lock="embed", overlap=Batch(100, within=5))(embed)
    runs = await ff.submit_many(batcher, [[letter * 400_000] for letter in "abc"])
    assert [[text[0] for text in texts] for texts in await results(runs)] == [["a", "b"], ["a", "b"], ["c"]]


async def test_the_items_of_a_batch_keep_their_time_zones(ff, sim):
    @ff.handler(lock="times", overlap=Batch(9, within=5))
    async def zones(times: list[dict[str, datetime | None]]) -> list[str]:
        return [str(time["at"] and time["at"].tzinfo) for time in times]

    for zone in (None, "Asia/Tokyo", None, "Europe/Oslo"):
        run = await ff.submit(zones, [{"at": zone and datetime(2027, 1, 1, tzinfo=ZoneInfo(zone))}])
    assert await run.result() == ["None", "Asia/Tokyo", "None", "Europe/Oslo"]


async def test_merged_submitters_share_the_first_ones_tags_and_the_outcome(ff, sim):
    @ff.handler(lock="embed", overlap=Batch(2, within=5))
    async def refuse(task: Task, texts: list[str]) -> None:
        raise Fatal(f"{texts} {task.tags}")

    runs = [await ff.submit(refuse, [name], tags={"by": name}, delay=60) for name in "ab"]
    await sim.advance(59)
    assert await runs[1].state() == "delayed"
    for run in runs:
        with pytest.raises(RunFailed, match=r"\['a', 'b'\] \{'by': 'a'\}"):
            await run.result()
    cancelled = await ff.submit(refuse, ["c"])
    await cancelled.cancel()
    assert not (await ff.submit(refuse, ["d"])).duplicate


@pytest.mark.slow
@everywhere
async def test_items_that_race_with_the_claim_are_handled_exactly_once(ff, simulating):
    handled = []

    @ff.handler(lock="embed", overlap=Batch(1_000, within=0))
    async def collect(numbers: list[int]) -> None:
        handled.extend(numbers)

    async def submit(first):
        return [await ff.submit(collect, [number]) for number in range(first, 100, 4)]

    async with simulating(ff) as sim:
        submitting = asyncio.gather(*map(submit, range(4)))
        while not submitting.done():
            await sim.advance(0)
            await asyncio.sleep(0)
        await results([run for runs in await submitting for run in runs])
    assert sorted(handled) == list(range(100))


@pytest.mark.parametrize("overlap", [Debounce(1), Batch(9, within=1)])
async def test_the_input_of_a_run_that_waits_for_a_retry_never_changes(ff, sim, overlap):
    seen = []

    @ff.handler(lock="a", overlap=overlap, retries=1)
    async def flaky(numbers: list[int]) -> None:
        seen.append(numbers)
        if len(seen) == 1:
            raise ConnectionError

    first = await ff.submit(flaky, [1])
    while not seen:
        await sim.advance(0.25)
    await results([first, await ff.submit(flaky, [2])])
    assert seen == [[1], [1], [2]]


@pytest.mark.slow
@everywhere
async def test_a_repeated_idempotency_key_counts_once_and_finds_the_shared_run(ff, simulating):
    batcher = ff.handler(lock="embed", overlap=Batch(9, within=5))(embed)
    async with simulating(ff) as sim:
        runs = [await ff.submit(batcher, [key], idempotency_key=key) for key in "abab"]
        with pytest.raises(IdempotencyConflict):
            await ff.submit(batcher, ["other"], idempotency_key="b")
        assert await results(runs) == [["a", "b"]] * 4
        await sim.advance(3_600)
        again = await ff.submit(batcher, ["b"], idempotency_key="b")
        assert again.execution_id == runs[0].execution_id
        assert await ff.run(idempotency_key="b").result() == ["a", "b"]
        await sim.advance(2 * 86_400)
        assert await (await ff.submit(batcher, ["b"], idempotency_key="b")).result() == ["b"]


@pytest.mark.slow
async def test_children_members_and_schedules_only_queue(ff, sim):
    single = ff.handler(lock="a", overlap="skip")(slow)

    @ff.handler
    async def parent(task: Task) -> list:
        with pytest.raises(InvalidInput, match="detach=True"):
            await task.call(single, overlap="skip")
        return await task.map(single, [1, 2])

    assert await (await ff.submit(parent)).result() == [1, 2]
    flow = ff.flow("pair")
    members = [flow.add(single, number) for number in (1, 2)]
    with pytest.raises(InvalidInput, match="member of a flow"):
        flow.add(single, overlap="cancel")
    flow_run = await ff.submit_flow(flow)
    assert await results([flow_run.member(member) for member in members]) == [1, 2]
    with pytest.raises(InvalidInput, match="for a schedule"):
        await ff.create_schedule("often", Every(10), single, overlap="skip")


@pytest.mark.slow
@everywhere
async def test_a_submitter_without_the_handler_uses_the_declaration_or_its_own_options(ff, simulating):
    ff.handler(lock="embed", overlap=Batch(9, within=5))(embed)
    ff.handler(lock=lambda value: "computed", overlap="skip")(slow)
    async with simulating(ff) as sim:
        await sim.advance(1)
        submit = stranger(ff)
        batch = [await submit("embed", [key], idempotency_key=key) for key in "aba"]
        queued = [await submit("slow", number) for number in (1, 2)]
        skipped = [await submit("slow", number, lock="given") for number in (3, 4)]
        with pytest.raises(InvalidInput, match="together with a lock"):
            await submit("slow", 5, overlap="skip")
        assert await results([*batch, *queued, *skipped]) == [["a", "b"]] * 3 + [1, 2, 3, 3]


async def test_only_submissions_with_equal_carried_values_share_a_run():
    ff = FlowFabric(carry={"tenant": tenant, "request": Carried(request, compared=False)})
    batcher = ff.handler(lock="embed", overlap=Batch(9, within=5))(embed)
    single = ff.handler(lock="a", overlap="skip")(slow)
    async with simulate(ff):
        runs = []
        for number, name in enumerate("aba"):
            tenant.set(name)
            request.set(str(number))
            runs.append(await ff.submit(batcher, [f"{name}{number}"]))
        await ff.submit(single)
        assert (await ff.submit(single)).duplicate
        with pytest.raises(IdempotencyConflict, match="other values of tenant"):
            await ff.submit(single, tags={"tenant": "b"})
        assert await results(runs) == [["a0", "a2"], ["b1"], ["a0", "a2"]]


async def test_invalid_use_is_refused_where_it_is_written(ff, sim):
    plain, single = ff.handler(echo), ff.handler(lock="a", overlap="skip")(slow)
    for make, message in [
        (lambda: Debounce(10, at_most=5), "at least as long"),
        (lambda: Batch(0, within=1), "whole number"),
        (lambda: Batch(1, within=None), "seconds or a timedelta"),
        (lambda: ff.handler(overlap="allow"), '"queue", "skip"'),
        (lambda: ff.handler(overlap="skip")(embed), "together with lock="),
        (lambda: ff.handler(lock="a", overlap=Batch(2, within=1), name="two")(lambda a, b: 0), "one list"),
    ]:
        with pytest.raises(InvalidInput, match=message):
            make()
    for handler, options, message in [
        (plain, {"overlap": "skip"}, "together with a lock"),
        (single, {"overlap": Batch(2, within=1)}, "one list of items"),
        (single, {"execution_id": (await ff.submit(plain)).execution_id}, "absent unless"),
    ]:
        with pytest.raises(InvalidInput, match=message):
            await ff.submit(handler, 1, **options)


async def test_a_lock_function_that_returns_none_turns_the_policy_off(ff, sim):
    free = ff.handler(lock=lambda value: None, overlap="skip")(slow)
    assert await results(await ff.submit_many(free, [1, 2])) == [1, 2]


def test_the_sync_api_joins_batches():
    ff = sync.FlowFabric("memory://")

    @ff.handler(lock="sum", overlap=Batch(3, within=600))
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @ff.handler
    def parent(task: SyncTask) -> int:
        return task.submit(total, [100], detach=True).result()

    with simulate(ff):
        runs = [*ff.submit_many(total, [[1], [10]]), ff.submit(parent)]
        assert [run.result() for run in runs] == [111] * 3


@pytest.mark.slow
async def test_items_of_a_transaction_join_the_batch_only_if_it_commits(tmp_path):
    async with FlowFabric(f"sqlite:///{tmp_path}/app.db") as ff:
        batcher = ff.handler(lock="embed", overlap=Batch(3, within=600))(embed)
        run = await ff.submit(batcher, ["a"])
        connection = apsw.Connection(f"{tmp_path}/app.db")
        connection.set_busy_timeout(5_000)
        for text, end in (("b", "rollback"), ("c", "commit"), ("d", "commit")):
            connection.execute("begin immediate")
            ff.within(connection).submit(batcher, [text], idempotency_key=text)
            connection.execute(end)
        connection.close()
        async with ff.worker():
            assert await run.result(timeout=60) == ["a", "c", "d"]


async def test_overlap_over_http(ff, sim):
    ff.handler(embed)
    app = make_app(Service(ff.engine, ServerOptions()))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        batch = {"action": "batch", "size": 2, "wait_ms": 5_000}
        replies = [
            await client.post(
                "/v1/runs", json={"kind": "embed", "input": [text], "lock": "a", "overlap": overlap}
            )
            for text, overlap in (("a", batch), ("b", "skip"), ("c", batch), ("d", {"action": "batch"}))
        ]
    assert [reply.status_code for reply in replies] == [201, 200, 200, 400]
    assert await ff.run(replies[2].json()["execution_id"]).result() == ["a", "c"]


async def test_debounce_never_postpones_a_run_beyond_its_deadline(ff, sim):
    index, runs = ff.handler(lock="doc", overlap=Debounce(5), deadline=12)(echo), []
    for version in range(3):
        runs.append(await ff.submit(index, version))
        await sim.advance(4)
    assert await results(runs) == [1, 1, 2]


async def test_skip_does_not_return_a_run_that_is_rolling_back(ff, sim):
    @ff.handler(lock="a", overlap="skip")
    async def single(task: Task) -> None:
        await task.on_rollback("undo", task.sleep, 60)
        await task.sleep(60)

    first = await ff.submit(single)
    await sim.advance(1)
    await first.cancel()
    assert not (await ff.submit(single)).duplicate


async def test_a_batch_and_its_hook_keep_infinity(ff, sim):
    seen = []
    hook = ff.handler(name="hook")(lambda failure: seen.append(failure["input"]))

    @ff.handler(lock="a", overlap=Batch(2, within=5), on_failure=hook)
    async def refuse(scores: list[float]) -> None:
        raise Fatal("no")

    await ff.submit_many(refuse, [[1.0], [math.inf]])
    await sim.advance(1)
    assert seen == [[1.0, math.inf]]


async def test_a_handlers_own_thread_submits_with_its_carried_values_and_continues_a_loop():
    ff, seen = FlowFabric(carry={"tenant": tenant}), []

    @ff.handler(lock="a", overlap="skip")
    def count(task: SyncTask, number: int) -> None:
        seen.append((tenant.get(None), number))
        if number < 2:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(lambda: task.submit(count, number + 1, detach=True)).result()

    async with simulate(ff) as sim:
        await ff.submit(count, 0, tags={"tenant": "acme"})
        await sim.advance(1)
    assert seen == [("acme", 0), ("acme", 1), ("acme", 2)]


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_cancel_spares_the_runs_with_other_carried_values(is_concurrent):
    ff = FlowFabric(carry={"tenant": tenant})
    latest = ff.handler(lock="a", overlap="cancel")(slow)
    async with simulate(ff):
        calls = [ff.submit(latest, tags={"tenant": name}) for name in "aba"]
        runs = await asyncio.gather(*calls) if is_concurrent else [await call for call in calls]
        assert [(await run.wait()).public_state for run in runs] == ["cancelled", "completed", "completed"]


async def test_a_submissions_lock_function_that_returns_none_leaves_the_handlers_lock_and_overlap(ff, sim):
    single = ff.handler(lock=lambda value: "a", overlap="skip")(slow)
    runs = [await ff.submit(single, number, lock=lambda value: None) for number in (1, 2)]
    assert await results(runs) == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("overlap", ["skip", Debounce(5), Batch(9, within=5)], ids=str)
async def test_a_detached_child_is_retained_until_all_its_submitters_have_ended(ff, sim, overlap):
    @ff.handler(lock="a", overlap=overlap)
    async def shared(task: Task, items: list) -> str:
        await task.sleep(5)
        return "done"

    @ff.handler
    async def parent(task: Task, wait: int) -> tuple[str, str]:
        child = await task.submit(shared, [wait], detach=True)
        await task.sleep(wait)
        return await child.result(), child.execution_id

    async def trim():
        await sim.engine.execute_unrestricted([TrimRetentionArgs(retention_ms=0)])

    runs = []
    for wait in (3_600, 7_200):
        runs.append(await ff.submit(parent, wait))
        await sim.advance(1)
    await sim.advance(60)
    for run in runs:
        await trim()
        result, child_id = await run.result()
        assert result == "done"
    await trim()
    with pytest.raises(ExecutionNotFound):
        await ff.run(child_id).view()


def saver(ff, **options):
    saved = []

    @ff.handler(lock=lambda text: "a", overlap=Debounce(5, **options))
    async def save(text: str) -> None:
        saved.append(text)

    return save, saved


@pytest.mark.central
@everywhere
@pytest.mark.parametrize("is_by_name", [False, True])
async def test_a_queued_submission_keeps_its_place_among_debounced_ones(simulating, is_by_name):
    ff = FlowFabric(carry={"tenant": tenant})
    save, saved = saver(ff)
    tags = {"tenant": "acme"}

    def queue(text):
        if is_by_name:
            return stranger(ff)("save", text, tags=tags)
        return ff.submit(save, text, overlap="queue", tags=tags)

    async with simulating(ff) as sim:
        await sim.advance(1)
        await results([await ff.submit(save, "draft", tags=tags), await queue("final")])
        await results([await queue("old"), await ff.submit(save, "new", tags=tags)])
    assert saved == ["draft", "final", "old", "new"]


async def test_a_debounced_input_does_not_join_a_run_ahead_of_a_queued_one(ff, sim):
    save, saved = saver(ff, at_most=5)
    runs = [await ff.submit(save, "1"), await ff.submit(save, "2", overlap="queue")]
    await sim.advance(1)
    await results([*runs, await ff.submit(save, "3")])
    assert saved == ["1", "2", "3"]
