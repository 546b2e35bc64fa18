"""A change that names an unknown thing says so."""

import shlex
from pathlib import Path

import pytest

from flowfabric import SyncTask
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import NOBODY, commands

BULK = ("cancel", "pause", "unpause", "run-now", "waive", "replay", "delete")
WARNED = {
    "budget limit": [("llm --hard {}=100", "tokens", "token"), ("llm --soft {}=1", "tokens", "token")],
    **{f"lane {action}": [("{}", "slow", "slw")] for action in ("pause", "drain", "disable", "resume")},
    "submit": [
        ("{}", "order", "ordre"),
        ("{} --many many.jsonl", "order", "ordre"),
        ("order --lane {}", "slow", "slw"),
        ("order --on-failure {}", "notify", "notfy"),
        ("order --max-usage {}=5", "tokens", "token"),
    ],
    "schedule create": [("{0} {0} --every 1w", "order", "ordre")],
    "flow submit": [("{}.json", "order", "ordre")],
    "ask": [("--key order-1 {} --timeout 1ms", "paid", "payed")],
    "signal": [("--key order-1 {}", "paid", "payed")],
    **{verb: [("--kind {} --yes", "order", "ordre"), ("--lane {} --yes", "slow", "slw")] for verb in BULK},
}
"""For each command that accepts new names: its arguments, a known name and a mistyped one."""
UNMATCHED = ["--tag customer=typo", "--key typo", "--schedule typo"]
NAMED = {
    **dict.fromkeys(("budget reset", "budget remove-overrides", "quota remove-overrides"), "typo"),
    "budget hold": "typo --for 30s",
    **{
        f"schedule {action}": "typo"
        for action in ("remove-overrides", "pause", "resume", "trigger", "delete")
    },
    **dict.fromkeys(("workers dead", "declarations delete"), "typo"),
    **dict.fromkeys(("flow cancel", "flow delete"), NOBODY[7:]),
    **dict.fromkeys(("approve", "refuse"), "--key refund-1 --signal typo"),
    "quota limit": "typo --requests 1",
    "schedule change": "typo --every 1h",
    "schedule backfill": "typo 2025-01-01",
    "fork": "--key order-1 typo",
    "approvals revoke": "--key refund-1 approval typo",
    "budget limit": "typo --hard tokens=1",
    "submit": "order --budget typo",
}
"""The commands that change nothing if a name is unknown."""
WITHOUT_NAMES = {
    *("dev", "worker", "server", "sweep-blobs", "retention", "migrate"),
    *("budget create", "quota create", "keys seed", "keys rotate", "copy"),
}
"""The changes that name nothing that should exist."""


@pytest.fixture
def shop(shell):
    ff = FlowFabric()

    @ff.handler(budgets=["llm"])
    def order(task: SyncTask) -> None:
        task.report_usage(tokens=3)
        task.wait_for_signal("paid")

    @ff.handler
    def refund(task: SyncTask) -> None:
        task.wait_for_approval(of=["ana"])

    @ff.handler(lane="slow")
    def notify(failure) -> None: ...

    Path("many.jsonl").write_text("null\n")
    for kind in ("order", "ordre"):
        Path(f"{kind}.json").write_text(f'{{"kind": "f", "members": {{"a": {{"kind": "{kind}"}}}}}}')
    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        shell.out("budget", "create", "llm", "--hard", "tokens=500")
        ff.submit(order, idempotency_key="order-1"), ff.submit(refund, idempotency_key="refund-1")
        sim.advance(0)
        yield shell


def test_every_command_that_changes_something_is_listed_here():
    assert {command for command, writes in commands() if writes} == {*WARNED, *NAMED, *WITHOUT_NAMES}


@pytest.mark.exhaustive
@pytest.mark.parametrize("command", WARNED)
def test_a_mistyped_name_gets_a_warning_and_a_known_one_does_not(shop, command):
    for arguments, known, mistyped in WARNED[command]:
        code, _ = shop.run(*shlex.split(f"{command} {arguments.format(mistyped)}"))
        assert code == (4 if command == "ask" else 0)
        assert f"{mistyped!r}. Did you mean {known!r}?" in shop.err, arguments
        shop.run(*shlex.split(f"{command} {arguments.format(known)}"))
        assert "warning" not in shop.err, arguments


@pytest.mark.slow
def test_a_filter_names_the_condition_that_no_run_has(shop):
    for condition in UNMATCHED:
        for words in (["list"], ["delete", "--yes"]):
            shop.out(*words, "--kind", "order", *condition.split())
            [warning] = [line for line in shop.err.splitlines() if line.startswith("warning")]
            assert "typo" in warning


@pytest.mark.exhaustive
def test_an_unknown_name_is_named_and_nothing_changes(shop):
    before = shop.out("events")
    for command, arguments in NAMED.items():
        code, printed = shop.run(*shlex.split(f"{command} {arguments}"))
        assert code == (0 if command == "declarations delete" else 1), command
        assert "typo" in printed + shop.err or NOBODY[7:] in shop.err, (command, shop.err)
    assert shop.out("events") == before


def test_a_mistyped_dimension_stays_unknown_after_its_limit_is_set(shell):
    shell.out("budget", "create", "llm", "--soft", "tokens=5")
    for amount in (100, 200):
        shell.out("budget", "limit", "llm", "--hard", f"token={amount}", "--hard", "tokens=9")
        assert (shell.err.count("warning"), "Did you mean 'tokens'?" in shell.err) == (1, True)


@pytest.mark.slow
def test_a_schedule_of_an_unknown_handler_gets_the_warning_of_submit(shop):
    for command in ("submit ordre", "schedule create s ordre --every 1w", "schedule change s --every 1d"):
        shop.out(*command.split())
        assert shop.err == "warning: no worker has declared the handler 'ordre'. Did you mean 'order'?\n"
