"""Every command that takes a run's id takes ``--key``, and never picks one of several runs in silence."""

import shlex

import pytest

from flowfabric import SyncTask
from flowfabric.cli import values
from flowfabric.cli.parser import parse_arguments
from flowfabric.server import Role, entry_for
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import NOBODY, PARSERS, options_of, words_of
from tests.server.threaded import served_from_a_thread

READERS = ["show", "steps", "logs", "explain", "tail", "events", "log"]
OF_OPEN_RUNS = ["approve", "refuse", "approvals revoke", "signal", "token", "link", "ask", "note"]
BULK = ["cancel", "replay", "pause", "unpause", "run-now", "waive", "delete"]
KEY = "--key order-1"


def with_key(command):
    return [command, *KEY.split()] if command in ("events", "log") else words_of(command, run=KEY)


@pytest.fixture
def order(shell, monkeypatch):
    """A function that submits a run with the key ``order-1``, which then waits for an approval."""
    monkeypatch.setenv("FF_PUBLIC_URL", "https://flows.example")
    ff = FlowFabric()

    @ff.handler
    def order(task: SyncTask, number: int) -> None:
        task.step("charge", int)
        task.wait_for_approval(of=["ana", "bo", "cy"])

    def submit(*, is_cancelled=False):
        run = ff.submit(order, 1, idempotency_key="order-1", key_window=1)
        sim.advance(0)
        if is_cancelled:
            run.cancel()
            sim.advance(3_600)
        return run.execution_id

    with simulate(ff, url=shell.url) as sim:
        shell.url, submit.sim = sim.url, sim
        yield submit


def test_every_command_with_a_runs_id_has_a_key_and_is_tested_here():
    with_id = {
        command
        for command, parser in PARSERS.items()
        if any(one.type is values.execution_id and one.dest != "parent" for one in parser._actions)
    }
    assert with_id == {*READERS, *OF_OPEN_RUNS, *BULK, "fork", "debug"}
    assert [command for command in with_id if "--key" not in options_of(PARSERS[command])] == []


@pytest.mark.parametrize(
    "line", ["fork --key k charge", "fork charge --key=k", f"fork {NOBODY} --trust-journal charge"]
)
def test_the_arguments_after_the_id_keep_their_place(line):
    assert parse_arguments(shlex.split(line)).step == "charge"


@pytest.mark.parametrize("command", [*READERS, *OF_OPEN_RUNS, "fork", "debug"])
def test_an_id_together_with_a_key_is_refused(shell, command):
    words = [command, "--execution", NOBODY] if command in ("events", "log") else words_of(command)
    assert shell.run(*words, *KEY.split())[0] == 2
    assert "--key" in shell.err


@pytest.mark.slow
def test_a_reader_takes_the_newest_run_and_says_so(shell, order):
    only = order(is_cancelled=True)
    assert (only in shell.out(*with_key("show")), "several" in shell.err) == (True, False)
    newest = order(is_cancelled=True)
    for command in READERS:
        assert only not in shell.out(*with_key(command))
        assert f"using the newest, {newest}" in shell.err, command
        assert shell.run(*with_key(command), "--namespace", "other")[0] == 1


@pytest.mark.slow
def test_a_signal_reaches_the_only_open_run_and_says_so(shell, order):
    order(is_cancelled=True)
    waiting = order()
    lines = [
        "token",
        "link approval --person bo",
        "signal paid",
        "approvals revoke approval ana",
        "approve --as bo",
    ]
    for line in lines:
        shell.out(*line.split(), *KEY.split())
        assert f"using the only open one, {waiting}" in shell.err, line
    order.sim.advance(1)
    assert shell.state(waiting) == "completed"


@pytest.mark.slow
def test_a_change_is_refused_if_the_key_names_several_runs(shell, order):
    runs = order(is_cancelled=True), order()
    shell.out("replay", runs[0], "--from-start")
    order.sim.advance(1)
    before = shell.out("events")
    lines = [*map(with_key, [*OF_OPEN_RUNS, "fork"]), [*with_key("replay"), "--input", "2"]]
    for words in [*lines, [*with_key("cancel"), "--no-rollback"]]:
        assert shell.run(*words)[0] == 2, words
        assert all(run in shell.err for run in runs)
    for command in ("cancel", "pause", "delete"):
        assert shell.run(*with_key(command))[0] == 1
        assert shell.err.startswith("2 runs")
    assert shell.out("events") == before


@pytest.mark.slow
def test_a_key_of_one_run_cancels_corrects_and_forks_it(shell, order):
    run = order()
    assert shell.json("show", shell.out(*with_key("fork")))["input"] == 1
    assert run in shell.out(*with_key("cancel"), "--no-rollback")
    assert run in shell.out(*with_key("replay"), "--input", "2", "--from-start")
    assert shell.json("show", run)["input"] == 2


@pytest.mark.server
def test_a_token_that_cannot_list_runs_signals_by_key(shell, monkeypatch):
    entry = entry_for("sender", "shop", (Role.SIGNAL,), None)
    tokens = shell.folder / "tokens.toml"
    tokens.write_text(f'[[token]]\nname = "shop"\nsha256 = "{entry.sha256}"\nroles = ["signal"]\n')
    with served_from_a_thread(FF_TOKENS_FILE=str(tokens), FF_API_TOKEN="admin") as shell.url:
        monkeypatch.setenv("FF_TOKEN", "admin")
        policy = '{"signal_schemas": {"paid": ""}}'
        shell.submit("order", 1, "--idempotency-key", "order-1", "--policy", policy)
        monkeypatch.setenv("FF_TOKEN", "sender")
        shell.out(*with_key("signal"))
        assert shell.run("list")[0] == 1
