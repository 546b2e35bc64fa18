"""A correction gets the lock and the quota key of its input, and no results from another state."""

from contextlib import nullcontext

import pytest

from flowfabric import Fatal, Run, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts import ReplayExecutionArgs
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_one
from tests.client.corrections.unchecked import submit_unchecked
from tests.support.simulations import everywhere, steady_dump
from tests.worker.reruns import why


def by_account(account, cents):
    return f"account/{account}"


def depositing(ff, outage, *, reads_early=False, **options):
    """Register a handler that fails at its last step while ``outage`` is not empty."""

    def send():
        if outage:
            raise Fatal("the bank is down")

    async def deposit(task: Task, account: str, cents: int) -> str:
        await task.step("check", repr, await task.state(int) if reads_early else None)
        balance = await task.state(int) or 0
        await task.step("send", send)
        await task.set_state(balance + cents)
        return task.lock

    return ff.handler(**options)(deposit)


async def failed(submitting, outage):
    outage.append(True)
    run = await submitting
    await run.wait()
    outage.clear()
    return run


async def correct(run, door, **options):
    if door == "fork":
        return await run.fork("send", **options)
    await run.replay(keep_journal=door == "keep", **options)
    return run


def without_handlers(ff, run):
    return Run(lambda: ff.engine, run.execution_id, ff.namespace)


every_door = pytest.mark.parametrize("door", ["fresh", "keep", "fork"])


@every_door
@pytest.mark.parametrize("source", ["function", "function without a lock", "name", "name without the code"])
async def test_a_computed_lock_is_not_kept_for_a_new_input(ff, sim, door, source):
    outage = []
    deposit = depositing(ff, outage, lock=None if source == "function" else by_account)
    locks = {"function": by_account, "function without a lock": lambda account, cents: None}
    submitting = (
        submit_unchecked(ff, b'["a", 5]', "deposit", lock="account/a")
        if source == "name without the code"
        else ff.submit(deposit.bind("a", 5), lock=locks.get(source, "account/a"))
    )
    run = await failed(submitting, outage)
    await sim.settle()
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.ReplayNotAllowed, match=r"chose (the lock 'account/a'|no lock).*lock="):
        await correct(run, door, input=deposit.bind("b", 5))
    assert await steady_dump(sim.engine) == before
    run = await correct(run, door, input=deposit.bind("b", 5), lock=by_account)
    assert await run.result() == "account/b"
    assert (await ff.state("account/a"), await ff.state("account/b")) == (None, 5)
    assert not (await audit(sim.engine)).violations


@every_door
@pytest.mark.parametrize(("lock", "expected"), [("", "account/b"), ("vault", "vault"), (7, "7")])
async def test_a_correction_names_its_lock_or_leaves_it_to_the_handler(ff, sim, door, lock, expected):
    outage = []
    deposit = depositing(ff, outage, lock=by_account)
    run = await failed(ff.submit(deposit.bind("a", 5), lock="account/a"), outage)
    assert await (await correct(run, door, input=deposit.bind("b", 5), lock=lock)).result() == expected


@every_door
@pytest.mark.parametrize("given", [None, "vip"])
async def test_the_quota_key_is_computed_again_unless_it_is_given(ff, sim, door, given):
    outage = []
    await ff.create_quota("bank", max_concurrent=1)
    deposit = depositing(ff, outage, lock="a", quota="bank", quota_key=lambda account: account)
    run = await failed(ff.submit(deposit.bind("a", 5)), outage)
    run = await correct(run, door, input=deposit.bind("b", 5), quota_key=given)
    await run.result()
    assert (await load_one(sim.engine.store, Execution, run.execution_id)).quota_key == (given or "b")


async def test_a_lock_and_a_quota_key_need_an_input_and_a_quota(ff, sim):
    outage = []
    deposit = depositing(ff, outage, lock="a")
    run = await failed(ff.submit(deposit.bind("a", 5)), outage)
    for options in ({"lock": "b"}, {"quota_key": "b"}, {"quota_key": "b", "input": deposit.bind("b", 5)}):
        with pytest.raises(errors.InvalidInput):
            await run.replay(**options)
    with pytest.raises(errors.InvalidInput):
        await ff.engine.execute(ReplayExecutionArgs(execution_id=run.execution_id, lock="b"))


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize(
    ("reads_early", "trusts", "states"),
    [
        (False, False, ["completed"] * 3),
        (True, True, ["completed"] * 3),
        (True, False, ["completed", "failed", "failed"]),
    ],
)
async def test_a_bulk_replay_under_one_lock(ff, simulating, reads_early, trusts, states):
    outage = []
    deposit = depositing(ff, outage, reads_early=reads_early, lock=by_account)
    async with simulating(ff) as sim:
        runs = [await failed(ff.submit(deposit.bind("a", 5)), outage) for _ in range(3)]
        await ff.runs(state="failed").replay(keep_journal=True, trust_journal=trusts)
        await sim.advance(5)
        assert sorted([await run.state() for run in runs]) == states
        assert await ff.state("account/a") == 5 * states.count("completed")


@pytest.mark.parametrize("door", ["keep", "fork"])
@pytest.mark.parametrize("trusts", [False, True])
@pytest.mark.parametrize("lock", ["account/b", None])
async def test_results_from_one_state_do_not_go_to_a_lock_that_the_caller_knows(ff, sim, door, trusts, lock):
    outage = []
    deposit = depositing(ff, outage, reads_early=True, lock=by_account)
    run = await failed(ff.submit(deposit.bind("a", 5)), outage)
    with (
        nullcontext()
        if trusts
        else pytest.raises(errors.ReplayNotAllowed, match=r"'account/a'.*trust_journal")
    ):
        run = await correct(run, door, input=deposit.bind("b", 5), lock=lock, trust_journal=trusts)
    await run.wait()
    assert await ff.state("account/b") == (5 if trusts else None)


@pytest.mark.parametrize("door", ["keep", "fork"])
@pytest.mark.parametrize("remedy", ["trust", "old input"])
async def test_nor_do_they_go_to_a_lock_that_the_worker_computes(ff, sim, door, remedy):
    outage = []
    deposit = depositing(ff, outage, reads_early=True, lock=by_account)
    run = await failed(ff.submit(deposit.bind("a", 5)), outage)
    run = await correct(without_handlers(ff, run), door, input={"account": "b", "cents": 5})
    await sim.settle()
    reason = await why(sim, run)
    assert all(text in reason for text in ("'account/a'", "'account/b'", "trust_journal"))
    old = {"input": deposit.bind("a", 5), "keep_journal": True}
    await run.replay(**(old if remedy == "old input" else {"trust_journal": True}))
    assert await run.result() == ("account/a" if remedy == "old input" else "account/b")


async def test_a_fork_from_before_the_state_was_used_suits_any_state(ff, sim):
    @ff.handler(lock="a")
    async def add(task: Task) -> int:
        await task.step("prepare", int)
        total = await task.step("add", int, (await task.state(int) or 0) + 1)
        await task.set_state(total)
        return await task.step("report", int, total)

    run = await ff.submit(add)
    await run.result()
    assert await (await run.fork("add")).result() == 2
    with pytest.raises(errors.ReplayNotAllowed, match="has changed"):
        await run.fork("report")


@pytest.mark.parametrize("result", ["child", "caught failure", "question", "earlier format"])
async def test_every_sort_of_result_ties_a_journal_to_the_state(ff, simulating, monkeypatch, result):
    if result == "earlier format":
        monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 3)
    writer, child = depositing(ff, [], lock="a"), ff.handler(lambda: None, name="child")

    @ff.handler(lock="a")
    async def read(task: Task) -> None:
        await task.state()
        if result == "child":
            await task.call(child)
        elif result == "question":
            await task.wait_for_approval(question="Pay?")
        elif result == "caught failure":
            with pytest.raises(ValueError, match="invalid literal"):
                await task.step("check", int, "x")
        await task.sleep(60)

    async with simulating(ff) as sim:
        run = await ff.submit(read)
        await sim.settle()
        await run.cancel()
        await (await ff.submit(writer.bind("a", 5))).result()
        with pytest.raises(errors.ReplayNotAllowed, match="has changed"):
            await run.replay(keep_journal=True)


@pytest.mark.parametrize("door", ["keep", "fork"])
@pytest.mark.parametrize("kept", ["note", "tag"])
async def test_a_note_or_a_tag_relies_on_the_state_that_was_read_before_it(ff, sim, door, kept):
    def send(cents):
        if cents == 5:
            raise Fatal("the bank is down")

    @ff.handler(lock="account")
    async def deposit(task: Task, cents: int) -> None:
        balance = (await task.state(int) or 0) + cents
        await (task.note(balance=balance) if kept == "note" else task.set_tags({"balance": str(balance)}))
        await task.step("send", send, cents)
        await task.set_state(balance)

    run = await ff.submit(deposit, 5)
    await run.wait()
    await (await ff.submit(deposit, 100)).result()
    with pytest.raises(errors.ReplayNotAllowed, match="has changed"):
        await correct(run, door)


@pytest.mark.parametrize("door", ["keep", "fork"])
@pytest.mark.parametrize("lock", [None, "account/b"])
@pytest.mark.parametrize("with_state", [None, "a", "b"])
async def test_a_journal_of_an_earlier_format_moves_between_locks_without_a_state(
    ff, simulating, monkeypatch, *, door, lock, with_state
):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 3)
    outage = []
    deposit = depositing(ff, outage, reads_early=True, lock=by_account)
    async with simulating(ff) as sim:
        if with_state:
            await (await ff.submit(deposit.bind(with_state, 1))).result()
        run = await failed(ff.submit(deposit.bind("a", 5)), outage)
        is_refused = with_state and lock
        run = without_handlers(ff, run)
        with pytest.raises(errors.ReplayNotAllowed) if is_refused else nullcontext():
            run = await correct(run, door, input={"account": "b", "cents": 5}, lock=lock)
        await sim.settle()
        if not with_state:
            assert await run.state() == "completed"
            assert await run.result() == "account/b"
        elif not is_refused:
            assert "results from the state of 'account/a'" in await why(sim, run)


@pytest.mark.parametrize("corrects", [False, True])
async def test_a_kept_journal_does_not_apply_a_change_of_the_state_twice(ff, sim, corrects):
    @ff.handler(lock=by_account)
    async def deposit(task: Task, account: str, cents: int) -> None:
        await task.step("send", int)
        await task.set_state((await task.state(int) or 0) + cents)

    run = await ff.submit(deposit.bind("a", 5))
    await run.result()
    await sim.settle()
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.ReplayNotAllowed, match="a second time"):
        await run.replay(input=deposit.bind("a", 6) if corrects else None, keep_journal=True)
    assert await steady_dump(sim.engine) == before
    await run.replay(trust_journal=True)
    await run.result()
    assert await ff.state("account/a") == 10


@every_door
async def test_a_correction_queues_for_its_lock_before_a_worker_sees_it(ff, sim, door):
    outage = []
    deposit = depositing(ff, outage, lock=by_account, overlap="skip")
    run = await failed(ff.submit(deposit.bind("a", 5)), outage)
    await ff.pause_lane("default")
    run = await correct(run, door, input=deposit.bind("b", 5))
    again = await ff.submit(deposit.bind("b", 5))
    assert (again.duplicate, again.execution_id) == (True, run.execution_id)


@every_door
@pytest.mark.parametrize("function", [by_account, lambda account, cents: None])
async def test_a_lock_that_a_correction_has_computed_is_not_kept_for_the_next_input(ff, sim, door, function):
    @ff.handler
    async def deposit(task: Task, account: str, cents: int) -> None:
        await task.step("send", int)
        raise Fatal("the bank is down")

    run = await ff.submit(deposit.bind("a", 5), lock="account/a")
    await run.wait()
    run = await correct(run, door, input=deposit.bind("b", 5), lock=function)
    await run.wait()
    with pytest.raises(errors.ReplayNotAllowed, match="lock="):
        await correct(run, door, input=deposit.bind("c", 5))


async def test_a_fork_that_keeps_steps_does_not_apply_a_change_of_the_state_twice(ff, sim):
    @ff.handler(lock=by_account)
    async def deposit(task: Task, account: str, cents: int) -> None:
        await task.step("charge", int)
        await task.set_state((await task.state(int) or 0) + cents)
        await task.step("send", int)

    run = await ff.submit(deposit.bind("a", 5))
    await run.result()
    await sim.settle()
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.ReplayNotAllowed, match="a second time"):
        await run.fork("send")
    assert await steady_dump(sim.engine) == before
    await (await run.fork("charge")).result()
    await (await run.fork("send", trust_journal=True)).result()
    await (await run.fork("send", input=deposit.bind("b", 1))).result()
    assert (await ff.state("account/a"), await ff.state("account/b")) == (15, 1)


@everywhere
async def test_a_fork_from_before_set_state_changes_the_state_again(ff, sim):
    @ff.handler(lock="a")
    async def deposit(task: Task) -> None:
        await task.step("check", int)
        await task.step("charge", int)
        await task.sleep(5)
        await task.set_state((await task.state(int) or 0) + 5)
        await task.sleep(5)
        await task.step("send", int)

    run = await ff.submit(deposit)
    await run.result()
    with pytest.raises(errors.ReplayNotAllowed, match="a second time"):
        await run.fork("send")
    await (await run.fork("charge")).result()
    assert await ff.state("a") == 10


async def test_a_fork_whose_lock_does_not_fit_is_still_rolled_back(ff, sim):
    did = []

    @ff.handler(lock=lambda account: f"account/{account}")
    async def deposit(task: Task, account: str) -> None:
        if await task.state(int) is None:
            await task.set_state(1)
            return
        await task.on_rollback("refund", did.append, 100)
        await task.step("send", int)
        await task.wait_for_signal("sent")

    await (await ff.submit(deposit, "a")).result()
    run = await ff.submit(deposit, "a")
    await sim.settle()
    fork = await without_handlers(ff, run).fork("send", input="b")
    await sim.settle()
    assert "needs the lock" in await why(sim, fork)
    for one in (run, fork):
        await one.cancel()
        await sim.settle()
    assert (did, await fork.state()) == ([100], "cancelled")
