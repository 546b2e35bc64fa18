"""Stored failures, and how programs find, replay and fork them."""

from datetime import datetime, timedelta

import pytest

from flowfabric import Flow, FlowFabric, Task, errors, sync
from flowfabric import contracts as c
from flowfabric.audit import audit
from flowfabric.engine.operations import forks
from flowfabric.testing import simulate
from tests.support.simulations import everywhere


class Shop:
    def __init__(self):
        self.ff, self.ran, self.broken = FlowFabric(), [], set()

        @self.ff.handler
        async def order(task: Task, item: str) -> list[str]:
            # Not in the order of the alphabet, and all in one instant.
            return [await task.step(name, self.do, name, item) for name in ("reserve", "pack", "bill")]

    def do(self, name: str, item: str = "") -> str:
        self.ran.append(name)
        if name in self.broken:
            raise OSError(f"cannot {name} {item}")
        return f"{name} {item}"

    async def ended(self, kind="order", item="lamp", **options):
        run = await self.ff.submit(kind, item, **options)
        await run.wait()
        self.ran.clear()
        return run


@pytest.fixture
async def shop(ff_store_url):
    shop = Shop()

    @shop.ff.handler
    async def gift(task: Task, item: str) -> list[str]:
        await task.note(item=item)
        [done] = await task.map("order", [item])
        await task.on_rollback("refund", shop.do, "refund")
        wrapped = await task.gather(task.step("wrap", shop.do, "wrap"))
        return [*done, *wrapped, task.notes["item"]]

    @shop.ff.handler
    async def ask(task: Task) -> str:
        waitpoint = await task.create_waitpoint("answer")
        await task.step("mail", shop.do, "mail")
        answer = await task.wait_for_signal("answer", waitpoint=waitpoint)
        return await task.step("file", shop.do, "file", answer.payload)

    @shop.ff.handler
    async def report(task: Task) -> str:
        return await task.step("write", shop.do, "write", ",".join(await task.inputs()))

    async with simulate(shop.ff, url=ff_store_url) as shop.sim:
        yield shop
        assert not (await audit(shop.ff.engine)).violations


async def test_a_failure_keeps_its_step_traceback_and_input_for_weeks(shop):
    shop.broken = {"pack"}
    run = await shop.ended()
    await shop.sim.advance(timedelta(days=29))
    view = await run.view()
    assert (view.failure_reason, view.failure_step, view.input) == (
        "OSError: cannot pack lamp",
        "pack",
        b'"lamp"',
    )
    assert 'raise OSError(f"cannot {name} {item}")' in view.failure_traceback
    await shop.sim.advance(timedelta(days=2))
    assert await shop.ff.runs().count() == 0


async def test_a_long_traceback_keeps_both_its_ends(shop):
    shop.broken = {"pack"}
    text = (await (await shop.ended(item="lämp " * 9_000 + "shade")).view()).failure_traceback
    assert (text[:9], text[-6:], len(text.encode()) <= 16_384) == ("Traceback", "shade\n", True)


async def test_runs_are_replayed_by_reason_without_repeating_their_steps(shop):
    shop.broken = {"pack"}
    lamp, desk = await shop.ended(), await shop.ended(item="desk")
    shop.broken = set()
    chosen = shop.ff.runs(kind="order", state="failed", reason="lamp", since=timedelta(hours=1))
    assert [run.execution_id async for run in chosen] == [lamp.execution_id]
    assert [await chosen.replay(keep_journal=True) for _ in range(2)] == [1, 0]
    await lamp.result()
    assert (shop.ran, await desk.state()) == (["pack", "bill"], "failed")


@pytest.mark.parametrize("kind", ["gift", None])
async def test_a_failed_child_runs_once_more_when_its_parent_is_replayed_with_or_without_it(shop, kind):
    shop.broken = {"bill"}
    run = await shop.ended("gift")
    shop.broken = set()
    await shop.ff.runs(kind=kind, state="failed").replay(keep_journal=True)
    await run.result()
    assert shop.ran == ["bill", "wrap"]


@pytest.mark.parametrize(
    "wrong",
    [{"state": "broken"}, {"since": datetime.fromisoformat("2027-01-01")}, {"kind": ""}, {"reason": ""}],
)
def test_a_wrong_filter_is_refused_where_it_is_written(wrong):
    with pytest.raises(errors.InvalidInput):
        FlowFabric().runs(**wrong)


def test_blocking_code_goes_through_runs_and_acts_on_them():
    with sync.FlowFabric("memory://") as ff:
        ff.submit("order")
        tagged = ff.submit("order", tags={"shop.id": "7"})
        chosen = ff.runs(tags={"shop.id": "7"})
        assert [run.execution_id for run in chosen] == [tagged.execution_id]
        assert (chosen.cancel("closed"), ff.runs(state="open").count(), chosen.replay()) == (1, 1, 1)


async def test_a_fork_runs_from_its_step_with_its_own_input_and_leaves_the_original(shop):
    run = await shop.ended(idempotency_key="order 7")
    before = await run.view()
    assert await (await run.fork("pack", input="desk")).result() == ["reserve lamp", "pack desk", "bill desk"]
    assert (shop.ran, await run.view()) == (["pack", "bill"], before)


async def test_a_fork_may_begin_at_the_step_that_failed_and_be_forked_itself(shop):
    shop.broken = {"bill"}
    run = await shop.ended()
    shop.broken = set()
    fork = await run.fork("bill")
    await fork.result()
    await (await fork.fork("pack")).result()
    assert shop.ran == ["bill", "pack", "bill"]


async def test_an_unknown_step_is_refused_with_the_names(shop):
    with pytest.raises(errors.InvalidInput, match="'reserve', 'pack', 'bill'"):
        await (await shop.ended()).fork("ack")
    assert await shop.ff.runs().count() == 1


async def test_a_fork_that_is_half_copied_waits_until_its_request_is_repeated(shop, monkeypatch):
    engine = shop.ff.engine
    request = c.ForkExecutionArgs(execution_id=(await shop.ended()).execution_id, step="bill")
    monkeypatch.setattr(forks, "ENTRIES_PER_COMMIT", 1)
    piece = forks.CopyJournalArgs

    def first_piece_only(**fields):
        if fields["offset"]:
            raise errors.StoreUnreachable
        return piece(**fields)

    with monkeypatch.context() as patch:
        patch.setattr(forks, "CopyJournalArgs", first_piece_only)
        with pytest.raises(errors.StoreUnreachable):
            await engine.execute(request, request_id="once")
    for ran in ([], ["bill"], ["bill"]):
        await shop.sim.settle()
        assert (shop.ran, await shop.ff.runs().count()) == (ran, 2)
        await engine.execute(request, request_id="once")


async def test_a_fork_has_the_notes_and_keeps_the_children_of_its_original(shop):
    run = await shop.ended("gift")
    expected = await run.result()
    await shop.ff.pause_lane("default")
    fork = await run.fork("wrap")
    await shop.sim.advance(timedelta(days=3))
    await shop.ff.resume_lane("default")
    assert (await fork.result(), shop.ran) == (expected, ["wrap"])


async def test_a_run_that_was_rolled_back_cannot_be_forked(shop):
    shop.broken = {"wrap"}
    with pytest.raises(errors.ReplayNotAllowed):
        await (await shop.ended("gift")).fork("wrap")


async def test_a_fork_keeps_an_answer_from_before_its_step_and_else_asks_again(shop):
    run = await shop.ff.submit("ask")
    await shop.sim.settle()
    await run.signal("answer", "yes")
    await run.result()
    late, early = await run.fork("file"), await run.fork("mail")
    await shop.sim.settle()
    await early.signal("answer", "no")
    assert (await late.result(), await early.result()) == ("file yes", "file no")


async def chain(shop):
    flow = Flow("week")
    first = flow.add("order", "lamp", name="first")
    flow.add("report", name="third", after=flow.add("report", name="second", after=first))
    submitted = await shop.ff.submit_flow(flow)
    await shop.sim.advance(1)
    return submitted.flow_id, await shop.ff.engine.execute(c.ReadFlowGraphArgs(flow_id=submitted.flow_id))


async def test_the_graph_of_a_flow_has_names_and_all_edges(shop):
    _, graph = await chain(shop)
    names = {member.execution_id: member.name for member in graph.members}
    assert [(names[edge.upstream], names[edge.downstream]) for edge in graph.edges] == [
        ("first", "second"),
        ("second", "third"),
    ]


async def test_the_fork_of_a_member_gets_the_results_of_its_upstream_members(shop):
    _, graph = await chain(shop)
    assert await (await shop.ff.run(graph.members[1].execution_id).fork("write")).result() == "write first"


async def test_replaying_a_flow_runs_its_failed_and_skipped_members(shop):
    shop.broken, execute = {"bill"}, shop.ff.engine.execute
    (older, _), (newer, _) = await chain(shop), await chain(shop)
    skipped = c.ExecutionFilter(flow_id=older, state=c.PublicState.SKIPPED)
    assert (await execute(c.CountExecutionsArgs(filter=skipped))).count == 2
    shop.broken = set()
    assert await execute(c.ReplayFlowArgs(flow_id=older)) == c.FlowReplayed(replayed=3, refused=0)
    await shop.sim.settle()
    flows = (await execute(c.ListRecentFlowsArgs())).flows
    assert [(one.flow_id, one.status, one.failed_count) for one in flows] == [
        (newer, "failed", 1),
        (older, "completed", 0),
    ]


@everywhere
async def test_failures_are_found_forked_and_replayed_on_every_store(ff, sim):
    shop = Shop()
    shop.broken = {"bill"}

    @ff.handler
    async def order(task: Task) -> None:
        for name in ("reserve", "pack", "bill"):
            await task.step(name, shop.do, name)

    await (await ff.submit(order, tags={"shop.id": "7"})).wait()
    shop.broken, shop.ran = set(), []
    failed = ff.runs(kind="order", state="failed", tags={"shop.id": "7"})
    [run] = [run async for run in failed]
    await (await run.fork("pack")).result()
    assert await failed.replay(keep_journal=True) == 1
    await run.result()
    assert shop.ran == ["pack", "bill", "bill"]
