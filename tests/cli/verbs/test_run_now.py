"""Listing failing runs, and ending their delays, on the command line."""

import asyncio
import re

import pytest

from flowfabric import FlowFabric
from tests.cli.terminals import Terminal
from tests.support.outage import failing_runs

pytestmark = pytest.mark.slow


@pytest.fixture
def ids(shell):
    async def fail():
        async with FlowFabric(shell.url) as ff:
            await ff.submit("checkout", delay=3_600)
            runs = await failing_runs(ff, "pay.example is down", "pay.example is down", "\x1b[31m mail")
            return [run.execution_id for run in runs]

    return asyncio.run(fail())


def delayed(shell):
    return {
        row["execution_id"] for row in shell.json("list", "--failing", "--state", "delayed")["executions"]
    }


def test_the_list_and_show_have_the_error_and_the_next_try(shell, ids):
    assert delayed(shell) == set(ids)
    [row] = shell.json("list", "--failing", "--failure", "mail")["executions"]
    assert (row["execution_id"], row["failing"]["step"]) == (ids[2], "charge")
    for output in (shell.out("list", "--failing"), shell.out("show", ids[0])):
        assert "next try of charge at 20" in output
        assert "pay.example is down" in output
        assert "\x1b" not in output
    assert len(shell.out("export", "--failing").splitlines()) == 3


def test_one_run_says_whether_it_had_a_delay_and_is_logged_once(shell, ids):
    assert shell.out("run-now", ids[0], "--because", "it is back").startswith("ended the delay of")
    assert shell.json("run-now", ids[0])["changed"] is False
    assert shell.out("log").count("it is back") == 1


@pytest.mark.parametrize(("answer", "code"), [("y", 0), ("n", 1)])
def test_a_filter_asks_first(shell, ids, monkeypatch, answer, code):
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    assert shell.run("run-now", "--failing", "--failure", "pay.example")[0] == code
    assert re.match(r"2 runs, .*Filter: --failure pay.example --failing.*End their delays", shell.err)
    assert len(delayed(shell)) == (3 if code else 1)


def test_skip_sleep_with_a_filter_needs_a_handler(shell, ids):
    assert shell.run("run-now", "--failing", "--skip-sleep", "--yes")[0] != 0
    assert "must name a handler" in shell.err
    assert delayed(shell) == set(ids)


def test_failing_runs_are_paused_run_now_and_unpaused_each_once(shell, ids):
    counts = [
        shell.json(verb, "--failing", "--yes")["count"]
        for verb in ("pause", "pause", "run-now", "run-now", "unpause", "unpause", "cancel")
    ]
    assert counts == [3, 0, 3, 0, 3, 0, 3]
    assert shell.json("list", "--failing")["executions"] == []
