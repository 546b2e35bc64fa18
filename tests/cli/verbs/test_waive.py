"""Listing, explaining and waiving held-back runs on the command line."""

import asyncio

import pytest

from flowfabric import FlowFabric, sync
from tests.cli.terminals import Terminal
from tests.support.held_back import held_runs

pytestmark = pytest.mark.slow


@pytest.fixture
def ids(shell):
    async def hold():
        async with FlowFabric(shell.url) as ff:
            await ff.submit("checkout")
            return [
                run.execution_id
                for run in await held_runs(ff, "'pay' runs", "'pay' runs", "\x1b[31m runs", "")
            ]

    return asyncio.run(hold())


def listed(shell):
    return {row["execution_id"] for row in shell.json("list", "--held-back")["executions"]}


def test_only_held_back_runs_are_listed_and_exported(shell, ids):
    assert listed(shell) == set(ids)
    assert len(shell.out("export", "--held-back").splitlines()) == 4


def test_explain_names_the_command_only_if_it_helps(shell, ids):
    assert "`flowfabric waive`. Then: 'pay' runs." in shell.out("explain", ids[0])
    assert "waive" not in shell.out("explain", ids[3])


@pytest.mark.parametrize(("answer", "code"), [("y", 0), ("n", 1)])
def test_the_effect_is_shown_before_the_question(shell, ids, monkeypatch, answer, code):
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    assert shell.run("waive", ids[0])[0] == code
    assert shell.err.index("if waived: 'pay' runs.") < shell.err.index("[y/N]")
    assert (ids[0] in listed(shell)) == bool(code)


def test_a_refused_id_does_not_stop_the_others(shell, ids):
    printed = shell.run("waive", ids[3], ids[2], "--yes", "--because", "checked")
    assert printed == (1, f"waived {ids[2]}, which is waiting\n")
    assert "cannot be waived" in shell.err
    assert "\x1b" not in shell.err
    assert "checked" in shell.out("log")


def test_a_filter_shows_its_effects_and_needs_a_yes(shell, ids, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.EFFECTS_MAX", 1)
    assert shell.run("waive", "--held-back")[0] == 1
    assert shell.err.startswith("2 runs, if waived: 'pay' runs.\nNot shown: the effects on 1 run.")
    assert "Filter: --held-back," in shell.err
    assert listed(shell) == set(ids)
    assert shell.json("waive", "--held-back", "--yes") == {"count": 3}
    assert listed(shell) == {ids[3]}


def test_the_sync_client_waives_the_same_runs(shell, ids):
    with sync.FlowFabric(shell.url) as ff:
        ff.run(ids[0]).waive()
        assert (ff.runs(held_back=True).count(), ff.runs(kind="checkout").waive()) == (3, 2)
    assert listed(shell) == {ids[3]}
