"""Approvals, signals by key and following, from the command line."""

import asyncio
from contextlib import contextmanager, suppress

import pytest

from flowfabric import SignalTimeout, Task, sync
from flowfabric.testing import simulate

pytestmark = pytest.mark.slow


@pytest.fixture
def run(shell):
    ff = sync.FlowFabric()

    @ff.handler(signals=["paid"])
    async def refund(task: Task):
        await task.note(phase="asking")
        decision = await task.wait_for_approval(question="Refund?", of=["ada", "bob", "eve"], quorum=2)
        return [[one.by, one.payload.approved, one.payload.comment] for one in decision.answers]

    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        run = ff.submit(refund, idempotency_key="order 7")
        sim.settle()
        yield run


def test_people_approve_refuse_and_are_revoked(shell, run):
    shell.out("approve", run.execution_id, "--as", "ada", "--payload", '{"comment": "fine"}')
    shell.out("approvals", "revoke", run.execution_id, "approval", "eve")
    assert shell.out("approvals", "--of", "ada") == ""
    assert "1 of 2" in shell.out("approvals")
    assert shell.json("approvals", "--of", "bob")["missing"] == ["bob"]
    shell.out("refuse", run.execution_id, "--as", "bob")
    assert run.result() == [["ada", True, "fine"], ["bob", False, ""]]


def test_a_signal_finds_its_run_by_the_key(shell, run):
    assert shell.run("signal", "paid")[0] == 2
    shell.out("signal", "--key", "order 7", "paid")
    shell.out("signal", run.execution_id, "--payload", "3", "paid")
    assert len(shell.json("show", run.execution_id)["mailbox"]) == 2


def test_the_tail_of_everything_has_the_notes_and_the_end(shell, run):
    run.cancel("enough")
    lines = [line.split() for line in shell.out("tail", run.execution_id, "--all").splitlines()]
    assert (lines[0], lines[-1]) == (["note", "phase=asking"], ["ended", "cancelled", "enough"])


def test_an_answer_under_a_wrong_name_is_told_the_right_one(shell, run):
    assert shell.run("approve", run.execution_id, "--signal", "refund", "--as", "ada")[0] == 1
    assert "It waits for 'approval'" in shell.err


@pytest.mark.parametrize("verb", ["approve", "refuse"])
def test_the_verdict_is_added_to_the_payload_for_a_plain_wait(shell, verb):
    ff = sync.FlowFabric()

    @ff.handler
    async def pay(task: Task):
        return (await task.wait_for_signal("approval")).payload

    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        run = ff.submit(pay)
        sim.settle()
        shell.out(verb, run.execution_id, "--payload", '{"comment": "seen"}')
        assert run.result() == {"approved": verb == "approve", "comment": "seen"}


@contextmanager
def waiting(shell, handler):
    ff = sync.FlowFabric()
    registered = ff.handler(handler)
    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        run = ff.submit(registered)
        sim.advance(60)
        yield sim, run


@pytest.mark.parametrize("verb", ["approve", "refuse"])
def test_the_only_open_question_is_answered_and_printed(shell, verb):
    async def pay(task: Task):
        return bool(await task.wait_for_approval(name="refund", question="Refund 7?"))

    with waiting(shell, pay) as (_, run):
        assert shell.run(verb, run.execution_id, "--signal", "approval")[0] == 1
        shell.out(verb, run.execution_id)
        assert "answered 'refund': Refund 7?" in shell.err
        assert run.result() is (verb == "approve")


def test_one_of_two_questions_needs_its_name(shell):
    async def pay(task: Task):
        await asyncio.gather(*(task.wait_for_approval(name=name) for name in "ab"))

    with waiting(shell, pay) as (sim, run):
        assert shell.run("approve", run.execution_id)[0] == 1
        assert sorted(sim.waits(run)) == ["a", "b"]


@pytest.mark.parametrize("wait", ["wait_for_approval", "wait_for_signal"])
@pytest.mark.parametrize("end", ["answer", "timeout", "race"])
def test_a_late_or_repeated_answer_does_not_reach_the_next_question(shell, wait, end):
    async def pay(task: Task):
        first = getattr(task, wait)("approval", timeout=1 if end == "timeout" else None)
        with suppress(SignalTimeout):
            await (task.race(first, task.sleep(1)) if end == "race" else first)
        await task.wait_for_approval(name="refund")

    with waiting(shell, pay) as (sim, run):
        if end == "answer":
            shell.out("approve", run.execution_id)
            sim.settle()
        assert shell.run("approve", run.execution_id)[0] == 1
        assert sim.waits(run) == ["refund"]
