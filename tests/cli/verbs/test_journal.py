"""Branches, tries and rollbacks, as the command line shows them."""

import re

import pytest

from flowfabric import Retry, Task, sync
from flowfabric.testing import simulate


def refund():
    raise Retry("the bank is closed", after=3_600)


@pytest.fixture
def rolling_back(shell):
    ff = sync.FlowFabric()

    @ff.handler
    async def order(task: Task):
        await task.on_rollback("refund", refund)
        await task.on_rollback("restock", int)
        await task.map(abs, [1, 2])
        await task.wait_for_signal("shipped")

    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        run = ff.submit(order)
        sim.settle()
        run.cancel()
        sim.settle()
        yield run.execution_id


@pytest.mark.slow
def test_show_has_branches_indented_failed_tries_and_how_far_a_rollback_is(shell, rolling_back):
    shown = shell.out("show", rolling_back)
    before_branch, before_step = re.search(r"(.*)map\[0\]/1\n(.*)abs", shown).groups()
    assert len(before_step) == len(before_branch) + 2
    assert re.search(r"next at .*; Retry: the bank is closed", shown)
    assert "rolling back: 1 of 2" in shown
    entries = shell.json("show", rolling_back)["journal"]
    assert [entry["failed_try"]["number"] for entry in entries if entry.get("failed_try")] == [1]


@pytest.mark.slow
def test_only_the_whole_journal_has_the_engines_own_entries(shell):
    ff = sync.FlowFabric(strict=True)

    @ff.handler
    async def order(task: Task):
        await task.step("charge", str, task.attempt)
        await task.wait_for_signal("paid", question="Paid?", timeout=60)

    with simulate(ff, url=shell.url) as sim:
        shell.url, run = sim.url, ff.submit(order)
        sim.settle()
        short, whole = (shell.out("show", run.execution_id, *flags) for flags in ([], ["--all"]))
    assert re.search(r"journal\n.*\n.* charge ", short)
    assert ("paid[0] question" in short, "paid[0] question" in whole) == (False, True)


@pytest.mark.slow
def test_only_a_cancellation_without_rollback_ends_it_at_once(shell, rolling_back):
    assert "is rolling back" in shell.out("cancel", rolling_back)
    assert shell.out("cancel", rolling_back, "--no-rollback").startswith("cancelled")
    assert "rolled back: 1 of 2" in shell.out("show", rolling_back)
