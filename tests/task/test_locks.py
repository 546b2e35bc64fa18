"""Locks that last for a whole run, and their state."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import timedelta

import apsw
import httpx
import pytest

from flowfabric import Every, Fatal, FixedBackoff, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.audit import audit
from flowfabric.codec import Undecodable
from flowfabric.errors import IdempotencyConflict, InvalidInput, ReplayNotAllowed
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.testing import crash_at_each_step, simulate
from tests.app.clients import explain, stranger
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.dry_runs import dry_run
from tests.support.polling import until
from tests.support.simulations import everywhere, on


async def deposit(task: Task, account: str, cents: int) -> int:
    balance = await task.state(int) or 0
    await task.step("check", int)
    await task.sleep(60)
    await task.set_state(balance + cents)
    return balance + cents


async def append(task: Task, item: object = None) -> None:
    await task.set_state([*(await task.state(list) or []), item])


async def hold(task: Task) -> None:
    await task.wait_for_signal("go")


def by_account(account):
    return f"account/{account}"


@everywhere
async def test_five_deposits_of_ten_make_fifty_and_another_key_is_not_delayed(ff, simulating):
    depositor = ff.handler(lock=by_account)(deposit)
    async with simulating(ff) as sim:
        assert await ff.state("account/7") is None
        runs = [await ff.submit(depositor.bind("7", 10)) for _ in range(5)]
        other = await ff.submit(depositor.bind("8", 1))
        await sim.advance(61)
        assert (await other.state(), await runs[2].state()) == ("completed", "waiting")
        for count, run in enumerate(runs, 1):
            assert await run.result() == 10 * count
            assert await ff.state("account/7", int) == 10 * count


def test_the_sync_api_has_locks_and_state():
    ff = sync.FlowFabric("memory://")

    @ff.handler(lock="counter")
    def count(task: SyncTask) -> list:
        task.set_state((task.state(int) or 0) + 1)
        task.sleep(1)
        return [task.lock, task.state(), ff.state("counter")]

    with simulate(ff):
        runs = ff.submit_many(count, [None, None])
        assert [run.result() for run in runs] == [["counter", 1, None], ["counter", 2, 1]]
        assert ff.state("counter", int) == 2


@pytest.mark.slow
async def test_the_state_is_written_once_whichever_step_a_crash_hits(ff):
    depositor = ff.handler(lock=by_account)(deposit)

    @ff.handler
    async def both(task: Task) -> list:
        return [*await task.map(depositor, [depositor.bind("7", 1)] * 2), await ff.state("account/7")]

    crashes = [crash async for crash in crash_at_each_step(ff, both)]
    assert (len(crashes) > 5, {tuple(crash.result) for crash in crashes}) == (True, {(1, 2, 2)})


@everywhere
async def test_the_lock_is_held_through_waits_retries_and_the_rollback(ff, simulating):
    log = []

    @ff.handler(lock="a", retries=1)
    async def fail(task: Task):
        await task.set_state("never stored")
        await task.on_rollback("undo", undo, task)
        await task.sleep(60)
        await task.step("try", refuse, task.attempt)

    def refuse(attempt):
        log.append(f"attempt {attempt}")
        raise ValueError

    async def undo(task):
        await task.sleep(60)
        log.append("undone")

    @ff.handler(lock="a")
    async def follow(task: Task):
        log.append(await task.state())

    async with simulating(ff):
        await ff.submit(fail)
        await (await ff.submit(follow)).result()
    assert log == ["attempt 0", "attempt 1", "undone", None]


@everywhere
async def test_the_order_is_by_due_time_and_submission_across_kinds_lanes_and_priorities(ff, simulating):
    holder = ff.handler(lock="a")(hold)
    slow = ff.handler(lock="a")(append)
    fast = ff.handler(name="fast", lock="a", lane="fast", priority=100)(append)
    async with simulating(ff) as sim:
        last = await ff.submit(fast, "delayed longest", delay=1_000)
        first = await ff.submit(holder)
        await ff.submit(slow, "delayed", delay=10)
        for number in range(4):
            await ff.submit(fast if number % 2 else slow, number, priority=number * 1_000)
        await ff.submit_many(slow, [4, 5, 6])
        await ff.submit_many(slow, [7, 8, 9], idempotency_key="keyed")
        await sim.advance(20)
        await ff.submit(fast, "after the delay")
        await first.signal("go")
        await last.result()
        assert await ff.state("a") == [*range(10), "delayed", "after the delay", "delayed longest"]


@on("sqlite", "postgres", "cluster")
@pytest.mark.slow
async def test_more_submissions_than_fit_one_commit_keep_their_order(ff, simulating):
    seen = []

    @ff.handler(lock="a")
    async def note(number: int):
        seen.append(number)

    async with simulating(ff):
        await (await ff.submit_many(note, range(300)))[-1].result()
    assert seen == list(range(300))


async def test_a_waiting_run_holds_no_worker_and_explain_names_the_holder(ff, simulating):
    holder, appender = ff.handler(lock="a")(hold), ff.handler(append)
    async with simulating(ff, concurrency=1) as sim:
        first, second = await ff.submit(holder), await ff.submit(holder)
        await (await ff.submit(appender, lock="b")).result()
        await sim.advance(1)
        found = await explain(ff, second)
        assert (found.code, found.details["lock_holder"]) == ("lock_held", first.execution_id)
        assert f"the lock 'a', which 'hold' ({first.execution_id}) holds" in found.sentence
        assert "It holds the lock 'a', whose queue has 1 run." in (await explain(ff, first)).sentence
        assert (await second.view()).total_attempt_count == 0
        assert [run.execution_id async for run in ff.runs(state="waiting")] == [second.execution_id]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["cancel", "timeout and retry"])
async def test_the_next_run_begins_only_when_the_thread_of_a_stopped_holder_has_ended(ff, ending):
    log, began, go_on = [], threading.Event(), threading.Event()

    @ff.handler(lock="a", **({"timeout": LIMIT_S, "retries": 1} if ending != "cancel" else {}))
    def block(task: SyncTask):
        if not task.attempt:
            began.set()
            go_on.wait(60)
            log.append("thread ended")

    @ff.handler(lock="a")
    async def follow():
        log.append("next")

    async with ff, ff.worker():
        first, second = await ff.submit(block), await ff.submit(follow)
        await asyncio.to_thread(began.wait, 60)
        if ending == "cancel":
            await first.cancel()
        skip_time()  # to the timeout, or to the renewal that finds the cancellation
        await first.wait()
        with pytest.raises(TimeoutError):
            await second.result(timeout=0.5)
        go_on.set()
        await second.result(timeout=60)
    assert log == ["thread ended", "next"]


@dataclass
class Item:
    name: str


@dataclass
class Gift(Item):
    pass


async def test_a_run_sees_its_own_state_in_every_re_run_and_none_deletes_it(ff, sim):
    @ff.handler(lock="a")
    async def change(task: Task, delete: bool) -> list:
        before = await task.state(list[Item])
        await task.set_state(None if delete else [Gift("lamp")])
        (await task.state(list[Item]) or []).clear()
        await task.sleep(1)
        return [repr(before), repr(await task.state(list[Item])), await task.step("in a step", task.state)]

    gifts = repr([Gift("lamp")])
    assert await (await ff.submit(change, False)).result() == ["None", gifts, [{"name": "lamp"}]]
    assert await ff.state("a", list[Item]) == [Gift("lamp")]
    assert await (await ff.submit(change, True)).result() == [gifts, "None", None]
    assert await ff.state("a") is None


async def test_branches_that_change_the_state_do_so_in_the_same_order_in_every_run(ff, sim):
    seen = []

    @ff.handler(lock="a")
    async def both(task: Task):
        async def after(seconds):
            await task.sleep(seconds)
            await append(task, seconds)

        await asyncio.gather(after(20), after(10))
        seen.append(await task.state())
        await task.sleep(1)

    await (await ff.submit(both)).result()
    assert (seen, await ff.state("a")) == ([[10, 20]] * 2, [10, 20])


@pytest.mark.parametrize(
    ("use", "lock", "words"),
    [
        (lambda task: task.state(), None, "InvalidInput: task.state needs a lock"),
        (lambda task: task.set_state(1), None, "InvalidInput: task.set_state needs a lock"),
        (lambda task: task.step("step", task.set_state, 1), "a", "inside a step"),
        (lambda task: task.set_state("x" * 2**20), "a", "the state has 1048578 bytes"),
        (lambda task: task.set_state(object()), "a", "cannot be stored"),
    ],
)
async def test_invalid_use_of_the_state_is_refused(ff, sim, use, lock, words):
    @ff.handler
    async def misuse(task: Task):
        await use(task)

    with pytest.raises(RunFailed, match=words):
        await (await ff.submit(misuse, lock=lock)).result()
    assert await ff.state("a") is None


@everywhere
async def test_the_largest_state_and_result_are_stored_together(ff, simulating):
    @ff.handler(lock="a")
    async def fill(task: Task) -> bytes:
        await task.set_state(b"s" * 2**20)
        return b"r" * 2**20

    async with simulating(ff):
        assert len(await (await ff.submit(fill)).result()) == len(await ff.state("a", bytes)) == 2**20


async def test_retention_keeps_the_state(ff, sim):
    await (await ff.submit(ff.handler(lock="a")(append), 1)).result()
    await sim.advance(timedelta(days=3))
    assert (await ff.runs().count(), await ff.state("a")) == (0, [1])


async def test_a_state_that_does_not_fit_holds_the_run_back(ff, sim):
    await (await ff.submit(ff.handler(append), lock="account/7")).result()
    run = await ff.submit(ff.handler(lock=by_account)(deposit).bind("7", 1))
    await sim.advance(1)
    assert "the state of the lock 'account/7' does not fit" in (await explain(ff, run)).sentence
    with pytest.raises(Undecodable):
        await ff.state("account/7", int)


@everywhere
async def test_a_child_cannot_need_an_ancestors_lock_unless_it_is_detached(ff, simulating):
    appender = ff.handler(lock="a")(append)

    @ff.handler
    async def between(task: Task) -> str:
        try:
            await task.call(appender, "attached")
        except InvalidInput as error:
            return str(error)

    @ff.handler(lock="a")
    async def parent(task: Task) -> list:
        refusals = [await task.call(between)]
        with pytest.raises(InvalidInput, match="detach=True"):
            await task.map(appender, ["attached"])
        await task.call(appender, "another lock", lock="b")
        detached = await task.submit(appender, "detached", detach=True)
        with pytest.raises(InvalidInput, match="would never end"):
            await detached.result()
        await append(task, "parent")
        return [*refusals, detached.execution_id]

    async with simulating(ff):
        refusal, detached = await (await ff.submit(parent)).result()
        await ff.run(detached).result()
        assert ("detach=True" in refusal, await ff.state("a")) == (True, ["parent", "detached"])


async def test_explain_shows_two_runs_that_wait_for_each_others_locks_and_a_deadline_ends_it(ff, sim):
    appender = ff.handler(append)

    @ff.handler
    async def transfer(task: Task, to: str):
        await task.sleep(1)
        await task.call(appender, lock=to)

    first = await ff.submit(transfer, "b", lock="a", deadline=sim.now + timedelta(hours=1))
    second = await ff.submit(transfer, "a", lock="b")
    await sim.advance(10)
    found = await explain(ff, first)
    assert ("deadlock" in found.sentence, second.execution_id in found.details["deadlock"]) == (True, True)
    await second.result()
    assert await first.state() == "expired"


@everywhere
async def test_a_journal_is_not_reused_after_the_state_has_changed(ff, simulating):
    failing = [True, True]

    @ff.handler(lock="a")
    async def add(task: Task, number: int) -> int:
        total = await task.step("add", int, (await task.state(int) or 0) + number)
        await task.step("store", int, total)
        if number == 100 and failing and failing.pop():
            raise Fatal("not yet")
        await task.set_state(total)
        return total

    async with simulating(ff):
        run = await ff.submit(add, 100)
        await run.wait()
        await run.replay(keep_journal=True)
        assert (await run.wait()).public_state == "failed"
        await (await ff.submit(add, 1)).result()
        for reuse in (lambda: run.replay(keep_journal=True), lambda: run.fork("store")):
            with pytest.raises(ReplayNotAllowed, match="has changed"):
                await reuse()
        await run.replay(keep_journal=False)
        assert await run.result() == 101


@pytest.mark.parametrize("how", ["replay", "fork"])
async def test_a_journal_is_not_reused_if_the_state_changes_while_it_waits(ff, sim, how):
    @ff.handler(lock="a")
    async def read(task: Task):
        await task.step("first", repr, await task.state())
        await task.step("second", int)

    @ff.handler(lock="a")
    async def write(task: Task):
        await hold(task)
        await task.set_state(1)

    run = await ff.submit(read)
    await run.result()
    writer = await ff.submit(write)
    run = await run.fork("second") if how == "fork" else await run.replay(keep_journal=True) or run
    await writer.signal("go")
    with pytest.raises(RunFailed, match="replay it without the journal"):
        await run.result()
    await run.replay(keep_journal=False)
    await run.result()


async def test_a_fork_with_another_input_gets_the_lock_of_that_input(ff, sim):
    @ff.handler(lock=by_account)
    async def name(task: Task, account: str) -> str:
        return await task.step("name", str, task.lock)

    run = await ff.submit(name, "7")
    await run.result()
    assert await (await run.fork("name")).result() == "account/7"
    assert await (await run.fork("name", input="8")).result() == "account/8"


@everywhere
async def test_a_run_that_is_submitted_without_the_handler_never_runs_unlocked(ff, simulating):
    async with simulating(ff) as sim:
        early = [await ff.submit("deposit", ["7", 10]) for _ in range(2)]
        depositor = ff.handler(lock=by_account)(deposit)
        await sim.advance(1)
        runs = [*early, await stranger(ff)("deposit", ["7", 10], idempotency_key="k")]
        assert (await ff.submit(depositor, ["7", 10], idempotency_key="k")).duplicate
        assert sorted([await run.result() for run in runs]) == [10, 20, 30]


async def test_a_fixed_lock_is_published_with_the_handler(ff, simulating):
    holder = ff.handler(lock="a")(hold)
    async with simulating(ff) as sim:
        await ff.submit(holder)
        run = await stranger(ff)("hold", None)
        await sim.advance(1)
        assert ((await explain(ff, run)).code, (await run.view()).total_attempt_count) == ("lock_held", 0)
        assert [declared.lock for declared in await ff.declarations()] == ["a"]


async def test_a_child_that_is_submitted_by_name_fails_if_it_needs_its_parents_lock(simulating):
    ff = FlowFabric("memory://")
    ff.handler(lock=lambda: "a")(append)

    @ff.handler(lock="a")
    async def parent(task: Task):
        call = task.call("append")
        task._runtime.submissions._handlers = {}
        await call

    async with simulating(ff):
        with pytest.raises(RunFailed, match="its ancestor"):
            await (await ff.submit(parent)).result()


@pytest.mark.slow
async def test_a_lock_and_a_quota_apply_together(ff, simulating):
    depositor = ff.handler(lock=by_account, quota="bank")(deposit)
    async with simulating(ff) as sim:
        await ff.create_quota("bank", max_requests=1, per=3_600)
        start = sim.now
        runs = [await ff.submit(depositor.bind(account, 1)) for account in "778"]
        assert [await run.result() for run in runs] == [1, 2, 1]
        assert sim.now - start >= timedelta(hours=5)


async def test_flow_members_and_scheduled_runs_take_the_lock_when_they_are_due(ff, sim):
    appender = ff.handler(lock="a")(append)
    flow = ff.flow("flow")
    sleeper = flow.add(ff.handler(deposit).bind("7", 1), lock="b")
    flow.add(appender, "last", after=flow.add(appender, "after the sleep", after=sleeper))
    flow_run = await ff.submit_flow(flow)
    await (await (await ff.create_schedule("hourly", Every(3_600), appender, "scheduled")).trigger()).result()
    await flow_run.result()
    assert await ff.state("a") == ["scheduled", "after the sleep", "last"]


@pytest.mark.slow
async def test_submissions_of_a_transaction_join_the_queue_after_its_commit(tmp_path):
    async with FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff:
        appender, connection = ff.handler(lock="a")(append), apsw.Connection(str(tmp_path / "work.db"))
        connection.set_busy_timeout(5_000)
        connection.execute("BEGIN IMMEDIATE")
        runs = ff.within(connection).submit_many(appender, range(5))
        connection.execute("COMMIT")
        connection.close()
        async with ff.worker():
            await runs[-1].result(timeout=60)
        assert await ff.state("a") == [0, 1, 2, 3, 4]


async def test_a_dry_run_reads_the_state(ff, sim):
    depositor = ff.handler(lock=by_account)(deposit)
    await (await ff.submit(depositor.bind("7", 1))).result()
    run = await ff.submit(depositor.bind("7", 1))
    await sim.advance(1)
    assert await dry_run(ff.engine, ff.handlers, ff.namespace, run.execution_id) is None


async def test_the_lock_of_a_submission_replaces_the_handlers_and_is_part_of_its_content(ff, sim):
    appender = ff.handler(lock=lambda item: item)(append)
    await (await ff.submit(appender, "a", lock=lambda item: item * 2, idempotency_key="k")).result()
    await (await ff.submit(appender, 7)).result()
    assert [await ff.state(name) for name in ("a", "aa", "7")] == [None, ["a"], [7]]
    with pytest.raises(IdempotencyConflict):
        await ff.submit(appender, "a", lock="b", idempotency_key="k")
    with pytest.raises(RunFailed, match="needs a lock"):
        await (await ff.submit(appender)).result()


@pytest.mark.central
@pytest.mark.parametrize("lock", ["", "x" * 257, "a\nb", ["a"]])
async def test_an_invalid_lock_is_refused_where_it_is_written(ff, sim, lock):
    with pytest.raises(InvalidInput, match="lock"):
        ff.handler(lock=lock)
    ff.handler(append)
    for option in (lock, lambda: lock):
        with pytest.raises(InvalidInput, match="lock"):
            await ff.submit("append", lock=option)
    with pytest.raises(InvalidInput, match="lock"):
        await ff.state(lock)


@pytest.mark.slow
async def test_the_routes_and_the_page_show_a_lock(ff, simulating):
    holder = ff.handler(hold)
    ff.handler(append)
    async with simulating(ff) as sim:
        service = Service(sim.engine, ServerOptions())
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            submitted = await http.post("/v1/runs", json={"kind": "append", "input": 1, "lock": "<b>/7"})
            await ff.run(submitted.json()["execution_id"]).result()
            first, second = await ff.submit_many(holder, [None] * 2, lock="<b>/7")
            lock = (await http.get("/v1/locks", params={"name": "<b>/7"})).json()
            page = (await http.get(f"/ui/executions/{second.execution_id}", follow_redirects=True)).text
            assert (await http.get("/v1/locks")).status_code == 400
        service.close()
    assert (lock["holder_id"], lock["waiting"], lock["state"]) == (first.execution_id, 1, [1])
    assert ("&lt;b&gt;/7" in page, "<b>/7" in page, "Show holder" in page) == (True, False, True)


# Locks with replays, forks and rollbacks


async def test_a_fork_with_a_new_input_never_overwrites_a_newer_state(ff, sim):
    @ff.handler(lock=lambda account, note: account)
    async def add_interest(task: Task, account: str, note: int) -> None:
        total = await task.step("interest", (await task.state(int) or 0).__add__, 10)
        await task.step("mail", int)
        await task.sleep(60)
        await task.set_state(total)

    first, _ = [await ff.submit(add_interest.bind("a", note)) for note in (1, 2)]
    await sim.advance(1)
    fork = await first.fork("mail", input=add_interest.bind("a", 3))
    with pytest.raises(RunFailed, match="changed while it waited"):
        await fork.result()
    assert await ff.state("a") == 20
    assert (await audit(sim.engine)).violations == ()


def payment(ff, ledger, ship):
    """Register a handler whose compensation depends on the state that it found."""

    def refund(state):
        ship()
        ledger.append(("refund", state))

    @ff.handler(lock="account")
    async def pay(task: Task) -> None:
        state = await task.state(list)
        await task.step("charge", ledger.append, ("charge", state))
        await task.on_rollback("refund", refund, state)
        await task.step("ship", ship)
        await task.sleep(600)

    return pay


@everywhere
@pytest.mark.parametrize("first", [None, ["first"]])
async def test_a_failed_rollback_is_finished_with_its_own_state_after_the_state_has_changed(
    ff, simulating, first
):
    ledger, faults = [], [Fatal("down")]

    def ship():
        if faults:
            raise faults[0]

    pay, appender = payment(ff, ledger, ship), ff.handler(lock="account")(append)
    async with simulating(ff):
        await ff.submit_many(appender, first or [])
        run = await ff.submit(pay)
        assert (await run.wait()).failure_category == "rollback_failed"
        await (await ff.submit(appender, "later")).result()
        faults.clear()
        await run.replay(keep_journal=True)
        await run.wait()
    assert ledger == [("charge", first), ("refund", first)]


async def test_a_fork_that_a_changed_state_fails_runs_the_compensations_that_were_left_to_it(ff, sim):
    ledger = []
    pay, appender = payment(ff, ledger, int), ff.handler(lock="account")(append)
    run = await ff.submit(pay)
    await ff.submit(appender, "later")
    await sim.advance(1)
    fork = await run.fork("ship")
    await run.cancel()
    with pytest.raises(RunFailed, match="changed while it waited"):
        await fork.result()
    assert ledger == [("charge", None), ("refund", None)]


@pytest.mark.slow
async def test_a_replayed_parent_does_not_repeat_the_steps_of_a_child_whose_state_has_changed(ff, sim):
    charges = []

    @ff.handler(lock="account")
    async def pay(task: Task) -> None:
        await task.step("charge", charges.append, 100)
        raise Fatal("no stock")

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(pay)

    run = await ff.submit(parent)
    await run.wait()
    await (await ff.submit(ff.handler(lock="account")(append))).result()
    await run.replay(keep_journal=True)
    with pytest.raises(RunFailed, match="no stock"):
        await run.result()
    assert charges == [100]


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["step", "two attempts"])
async def test_the_next_run_waits_for_every_thread_that_a_timeout_has_left(limit):
    ff, events, begun = FlowFabric("memory://"), [], set()
    may_end = {"long": threading.Event(), "short": threading.Event()}

    def work(name):
        begun.add(name)
        may_end[name].wait(60)
        events.append(name)

    @ff.handler(
        lock="a",
        **(
            {}
            if limit == "step"
            else {"timeout": LIMIT_S, "retries": 1, "backoff": FixedBackoff(delay_ms=10)}
        ),
    )
    def slow(task: SyncTask) -> None:
        name = "short" if task.attempt else "long"
        task.with_options(timeout=LIMIT_S if limit == "step" else None).step("work", work, name)

    following = ff.handler(lock="a", name="following")(lambda: events.append("next"))
    async with ff, ff.worker():
        run, later = await ff.submit(slow), await ff.submit(following)
        for name in ["long"] if limit == "step" else ["long", "short"]:
            await until(lambda name=name: name in begun)
            skip_time()
        await run.wait()
        may_end["short"].set()
        await until(lambda: limit == "step" or "short" in events)
        await asyncio.sleep(0.6)  # in which the next run must not begin
        may_end["long"].set()
        await later.result(timeout=30)
    assert events[-2:] == ["long", "next"]


async def test_a_lock_function_gets_optional_arguments_and_cannot_swap_names(ff, sim):
    @ff.handler(lock=lambda doc, page=1: f"{doc}/{page}")
    async def render(task: Task, doc: str, page: int = 1) -> str:
        return task.lock

    assert await (await ff.submit(render.bind("d", 7))).result() == "d/7"
    with pytest.raises(TypeError, match="'cents'"):
        ff.handler(lock=lambda cents, who: who)(deposit)


@on("memory", "sqlite")
@pytest.mark.parametrize("is_detached", [False, True])
async def test_a_wait_for_a_run_that_needs_the_waiters_lock_is_refused(ff, simulating, is_detached):
    @ff.handler(lock="a", overlap="skip")
    async def refresh() -> str:
        return "fresh"

    @ff.handler(lock="a")
    async def edit(task: Task) -> list[str]:
        assert await (await ff.submit(refresh, lock="b")).result() == "fresh"
        run = await (task.submit(refresh, detach=True) if is_detached else ff.submit(refresh))
        refusals = []
        for wait in (run.result, run.wait, lambda: run.result(timeout=5)):
            try:
                await wait()
            except (InvalidInput, TimeoutError) as error:
                refusals.append(type(error).__name__)
        await task.sleep(60)
        return refusals

    async with simulating(ff):
        run = await ff.submit(edit, deadline=600)
        assert await run.result() == ["InvalidInput", "InvalidInput", "TimeoutError"]
