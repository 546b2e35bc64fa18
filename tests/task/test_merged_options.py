"""The options of submissions that ``Batch`` and ``Debounce`` merge, or that ``skip`` drops."""

import math
from datetime import timedelta
from typing import Annotated

import pytest
from msgspec import Meta

from flowfabric import Batch, Debounce, Failure, Fatal, Task
from flowfabric.client.submissions import SubmitOptions
from flowfabric.contracts import BulkAct, ExecutionFilter, PreviewBulkArgs
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.core import merges
from flowfabric.core.rules import overlap as rules
from flowfabric.engine.ids import new_execution_id
from flowfabric.errors import ExecutionNotFound
from tests.app.clients import stranger
from tests.support.simulations import exact_instants, on_each_store

DAY = 86_400
both = pytest.mark.parametrize("overlap", [Batch(9, within=5), Debounce(5)], ids=["batch", "debounce"])

SEPARATING = {
    "lane": "other",
    "priority": 5,
    "delay": 3_600,
    "deadline": 3_600,
    "policy": ExecutionPolicy(max_replay_count=1),
    "budgets": ["tokens"],
    "limits": {"tokens": 5},
    "quota": "other",
    "quota_key": "acme",
    "tenant": "acme",
    "lock": "other",
    "overlap": Batch(9, within=1),
    "on_failure": "hook",
}
SHARING = {
    "tags": {"customer": "2"},
    "idempotency_key": "key",
    "key_window": 60,
    "creator": "ann",
    "places": 1,
}


async def echo(items: list) -> list:
    return items


def timed(ff, overlap):
    """Register a handler, and return it with the list of its inputs and their start times in seconds."""
    starts = []

    @ff.handler(lock="a", overlap=overlap)
    async def note(task: Task, items: list) -> None:
        starts.append((items, await task.now() / 1_000))

    return note, starts


def since(began, starts):
    return [(items, round(at - began.timestamp())) for items, at in starts]


def test_every_option_is_classified():
    assert {*SEPARATING, *SHARING, "execution_id"} == set(SubmitOptions.__annotations__)


@both
@pytest.mark.parametrize("option", SEPARATING)
async def test_a_submission_with_another_option_gets_another_run(ff, sim, overlap, option):
    await ff.create_budget("tokens", hard={"tokens": 9})
    for name in ("usual", "other"):
        await ff.create_quota(name, max_concurrent=9)
    handler, options = (
        ff.handler(lock="a", overlap=overlap, quota="usual")(echo),
        {option: SEPARATING[option]},
    )
    runs = [await ff.submit(handler, [1]), *await ff.submit_many(handler, [[2], [3]], **options)]
    assert [run.duplicate for run in runs] == [False, False, True]


@both
async def test_tags_keys_creators_and_spellings_do_not_separate_submissions(ff, sim, overlap):
    handler = ff.handler(lock="a", overlap=overlap, retries=2, deadline=60)(echo)
    await sim.advance(1)
    await ff.submit(handler, [1])
    assert (await ff.submit(handler, [2], **SHARING)).duplicate
    assert (
        await ff.submit(handler, [3], lane="default", priority=0, delay=0, policy=ExecutionPolicy())
    ).duplicate
    assert (await stranger(ff)("echo", [4])).duplicate


@pytest.mark.slow
@exact_instants
@pytest.mark.parametrize("offset", range(5))
async def test_items_with_similar_start_times_share_a_batch_and_none_starts_early(ff, sim, offset):
    note, starts = timed(ff, Batch(9, within=5))
    await sim.advance(offset)
    began = sim.now
    for second in range(4):
        for delay in (600, None, 60):
            await ff.submit(note, [second], delay=delay)
        await sim.advance(1)
    await ff.submit(note, ["late"], delay=62)
    await sim.advance(700)
    every = [0, 1, 2, 3]
    assert since(began, starts) == [(every, 5), (every, 63), (["late"], 66), (every, 603)]


@exact_instants
async def test_a_full_batch_waits_for_its_latest_start_time(ff, sim):
    (note, starts), began = timed(ff, Batch(2, within=5)), sim.now
    await ff.submit(note, [1])
    await ff.submit(note, [2], delay=3)
    await sim.advance(9)
    assert since(began, starts) == [([1, 2], 3)]


@exact_instants
async def test_a_debounced_input_has_its_own_start_time_and_overtakes_no_older_run(ff, sim):
    (note, starts), began = timed(ff, Debounce(5)), sim.now
    for item, options in enumerate([{"delay": 60}, {}, {"delay": 60}, {"priority": 1}, {"priority": 1}]):
        await ff.submit(note, [item], **options)
    await sim.advance(100)
    for item in (5, 6):
        await ff.submit(note, [item], delay=60)
        await sim.advance(2)
    await sim.advance(100)
    assert since(began, starts) == [([1], 5), ([2], 60), ([4], 60), ([6], 162)]


@pytest.mark.slow
@both
async def test_only_similar_deadlines_share_a_run_which_has_the_earliest(ff, sim, overlap):
    @ff.handler(lock="a", overlap=overlap)
    async def slow(task: Task, items: list) -> None:
        await task.sleep(600)

    first = await ff.submit(slow, [1], deadline=60)
    await sim.advance(2)
    runs = [await ff.submit(slow, [2], deadline=deadline) for deadline in (60, 57, 20, 3_600)]
    assert [run.duplicate for run in runs] == [True, True, False, False]
    await sim.advance(57.5)
    assert await first.state() == "expired"


@pytest.mark.slow
async def test_relative_deadlines_share_a_batch_behind_a_busy_lock_for_half_their_time(ff, sim):
    @ff.handler(lock="a", overlap=Batch(9, within=1))
    async def slow(task: Task, items: list) -> None:
        await task.sleep(600)

    await ff.submit(slow, [0])
    duplicates = []
    for _ in range(4):
        await sim.advance(20)
        duplicates.append([(await ff.submit(slow, [1], deadline=limit)).duplicate for limit in (100, 500)])
    assert duplicates == [[False, False], [True, True], [True, True], [False, True]]


async def test_an_item_does_not_postpone_a_batch_beyond_its_deadline(ff, sim):
    handler = ff.handler(lock="a", overlap=Batch(9, within=5))(echo)
    runs = [await ff.submit(handler, [delay], delay=delay, deadline=delay + 2) for delay in (60, 63)]
    assert [await run.result() for run in runs] == [[60], [63]]


@pytest.mark.slow
@on_each_store
@both
async def test_a_run_its_fork_and_its_hook_are_found_by_the_tags_of_every_submission(ff, simulating, overlap):
    @ff.handler
    async def hook(failure: Failure) -> None: ...

    @ff.handler(lock="a", overlap=overlap, on_failure=hook)
    async def refuse(task: Task, items: list) -> None:
        await task.step("first", int)
        raise Fatal("no")

    async with simulating(ff) as sim:
        for shop, customer in ("a1", "b2", "a3"):
            run = await ff.submit(refuse, [customer], tags={"shop": shop, "customer": customer})
        second = ff.runs(tags={"shop": "b", "customer": "2"})
        assert [found.execution_id async for found in second] == [run.execution_id]
        assert await ff.runs(tags={"shop": "a", "customer": "2"}).count() == 0
        await sim.advance(6)
        await run.replay()
        await sim.advance(1)
        await run.fork("first")
        await sim.advance(1)
        assert await ff.runs(tags={"customer": "3"}).count() == 5
        selection = ExecutionFilter(tags={"customer": "2"})
        assert (await ff.engine.execute(PreviewBulkArgs(act=BulkAct.DELETE, filter=selection))).merged == 5
        await second.delete("erasure request")
        assert await ff.runs().count() == 0


@pytest.mark.central
@both
@pytest.mark.parametrize("bound", [("MERGED_TAGS_MAX", 2), ("MERGED_TAG_CHARS_MAX", 5)])
async def test_too_many_tags_open_the_next_run(ff, sim, monkeypatch, overlap, bound):
    monkeypatch.setattr(merges, *bound)
    handler = ff.handler(lock="a", overlap=overlap)(echo)
    runs = [await ff.submit(handler, [name], tags={"shop": "x", "c": name}) for name in "abcbde"]
    assert [run.duplicate for run in runs] == [False, True, True, True, False, True]


@pytest.mark.slow
@on_each_store
@pytest.mark.parametrize("overlap", [Batch(9, within=5), "skip"], ids=["batch", "skip"])
async def test_each_key_keeps_its_own_window(ff, simulating, overlap):
    handler = ff.handler(lock="a", overlap=overlap)(echo)
    windows = {"first": 600, "short": 60, "usual": None, "long": timedelta(days=3)}

    async def bound_keys():
        found = []
        for key in windows:
            try:
                await ff.run(idempotency_key=key).view()
            except ExecutionNotFound:
                continue
            found.append(key)
        return found

    async with simulating(ff) as sim:
        for key, window in windows.items():
            run = await ff.submit(handler, [key], idempotency_key=key, key_window=window, delay=5)
        await run.wait()
        for seconds, expired in ((50, 0), (50, 1), (600, 2), (2 * DAY, 3), (2 * DAY, 4)):
            await sim.advance(seconds)
            assert set(await bound_keys()) == set(["short", "first", "usual", "long"][expired:])


async def test_a_key_whose_window_has_ended_can_be_used_with_a_longer_one(ff, sim):
    handler = ff.handler(lock="a", overlap=Batch(9, within=5))(echo)
    await ff.submit(handler, [1])
    await ff.submit(handler, [2], idempotency_key="key", key_window=60)
    await sim.advance(120)
    assert await (await ff.submit(handler, [3], idempotency_key="key")).result() == [3]


async def test_a_deletion_frees_every_key(ff, sim):
    handler = ff.handler(lock="a", overlap=Batch(9, within=5))(echo)
    for _ in range(2):
        runs = [await ff.submit(handler, [key], idempotency_key=key, key_window=math.inf) for key in "ab"]
        assert (runs[0].duplicate, await runs[1].result()) == (False, ["a", "b"])
        await runs[0].delete()


async def test_too_many_windows_open_the_next_run(ff, sim, monkeypatch):
    monkeypatch.setattr(merges, "KEY_WINDOWS_MAX", 2)
    handler = ff.handler(lock="a", overlap=Batch(9, within=5))(echo)
    runs = [
        await ff.submit(handler, [key], idempotency_key=str(key), key_window=window)
        for key, window in enumerate([60, 70, 70, 80, 70, 90])
    ]
    assert [run.duplicate for run in runs] == [False, True, True, True, True, False]


@on_each_store
@pytest.mark.parametrize("ending", ["one cancelled", "two cancelled", "first deleted"])
async def test_an_older_debounced_input_does_not_run_last_after_newer_runs_have_ended(ff, sim, ending):
    note, starts = timed(ff, Debounce(5))
    await ff.submit(note, ["old"], delay=30)
    newer = [
        await ff.submit(note, ["dropped"], priority=n) for n in (1, 2)[: 1 + (ending != "one cancelled")]
    ]
    for run in newer:
        await run.cancel()
        if ending == "first deleted" and run is newer[0]:
            await run.delete()
    await ff.submit(note, ["new"])
    await sim.advance(40)
    assert [items for items, _ in starts] == [["new"]]


@pytest.mark.parametrize("is_by_name", [False, True])
@pytest.mark.parametrize("options", [{}, {"overlap": Batch(8, within=5)}])
async def test_a_batch_is_no_longer_than_its_parameter_allows(ff, sim, is_by_name, options):
    batches = []

    @ff.handler(lock="a", overlap=Batch(9, within=5))
    async def note(items: Annotated[list[int], Meta(max_length=2)]) -> None:
        batches.append(items)

    await sim.advance(1)
    for item in range(3):
        await (stranger(ff) if is_by_name else ff.submit)("note", [item], **options)
    await sim.advance(6)
    assert batches == [[0, 1], [2]]


@both
@pytest.mark.parametrize(("options", "is_merged"), [({}, True), ({"priority": 5}, False)])
async def test_a_run_of_format_3_takes_compatible_submissions(
    ff, sim, monkeypatch, *, overlap, options, is_merged
):
    handler = ff.handler(echo, lock="one", overlap=overlap)
    with monkeypatch.context() as old:
        identities = rules._newest_ids
        old.setattr(rules, "_newest_ids", lambda args, now: identities(args, now)[-1:])
        old.setattr(rules, "options_digest", lambda _: "")
        old.setattr(rules, "_due_by", lambda *_: None)
        first = await ff.submit(handler, [1])
    second = await ff.submit(handler, [2], **options)
    assert (second.execution_id == first.execution_id) == is_merged
    assert await second.result() == ([1, 2] if is_merged and isinstance(overlap, Batch) else [2])


@pytest.mark.slow
async def test_a_late_item_keeps_half_of_the_time_that_its_handlers_deadline_gives(ff, sim):
    @ff.handler(lock="a")
    async def hold(task: Task) -> None:
        await task.sleep(110)

    handler = ff.handler(lock="a", overlap=Batch(9, within=1), deadline=100)(echo)
    await ff.submit(hold)
    runs = []
    for number in range(3):
        runs.append(await ff.submit(handler, [number]))
        await sim.advance(45)
    assert [run.duplicate for run in runs] == [False, True, False]
    assert await runs[2].result() == [2]


@pytest.mark.slow
async def test_the_last_debounced_input_keeps_half_of_the_time_that_its_handlers_deadline_gives(ff, sim):
    @ff.handler(lock="a", overlap=Debounce(15), deadline=100)
    async def save(task: Task, number: int) -> int:
        await task.sleep(30)
        return number

    for number in range(9):
        run = await ff.submit(save, number)
        await sim.advance(10)
    assert await run.result() == 8


def saving(ff):
    """Register a debounced handler whose lock is computed, and return it with the list of its inputs."""
    saved = []

    @ff.handler(lock=lambda version: "document", overlap=Debounce(10, at_most=10))
    async def save(version: int) -> None:
        saved.append(version)

    return save, saved


@on_each_store
@pytest.mark.parametrize("how", ["by name", "with an id"])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_no_input_is_merged_past_a_run_that_queues_in_another_partition(ff, sim, how, is_cancelled):
    save, saved = saving(ff)
    await ff.submit(save, 1)
    await sim.advance(2)
    if how == "by name":
        await stranger(ff)("save", 2)
    else:
        await ff.submit(save, 2, overlap="queue", execution_id=new_execution_id())
    await sim.advance(2)
    third = await ff.submit(save, 3)
    if is_cancelled:
        await third.cancel()
    assert (await ff.submit(save, 4)).duplicate != is_cancelled
    await sim.advance(60)
    assert saved == [1, 2, 4]


async def test_a_detached_child_queues_behind_a_debounced_run(ff, sim):
    save, saved = saving(ff)

    @ff.handler
    async def edit(task: Task) -> None:
        await task.submit(save, 2, overlap="queue", detach=True)

    await ff.submit(save, 1)
    await (await ff.submit(edit)).result()
    await ff.submit(save, 3)
    await sim.advance(60)
    assert saved == [1, 2, 3]


async def test_a_later_submission_does_not_overtake_the_replay_of_a_debounced_run(ff, sim):
    save, saved = saving(ff)
    run = await ff.submit(save, 1)
    await run.cancel()
    await run.replay()
    await sim.advance(1)
    await ff.submit(save, 2, overlap="queue")
    await sim.advance(60)
    assert saved == [1, 2]


@pytest.mark.central
@pytest.mark.parametrize("options", [{"overlap": "queue"}, {"priority": 5}], ids=["queued", "debounced"])
async def test_a_replay_stays_behind_a_debounced_run_with_an_older_input(ff, sim, options):
    save, saved = saving(ff)
    await ff.submit(save, 1)
    run = await ff.submit(save, 2, **options)
    await run.cancel()
    await run.replay()
    await sim.advance(60)
    assert saved == [1, 2]
