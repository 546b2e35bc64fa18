"""Text for people has no raw timestamps or internal codes, and stored text cannot forge a line of it."""

import json
import logging
import re
from argparse import Namespace
from pathlib import Path

import pytest

from flowfabric import SyncTask
from flowfabric.cli.exits import run_guarded
from flowfabric.cli.output import print_result, printable
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import words_of

FORGED = (
    'first\nFORGED\r\nFORGED\u2028FORGED\nTraceback (most recent call last):\n  File "FORGED" \x1b[2J\u202e'
)
OF_RUNS = ["show", "steps", "logs", "explain"]
CHANGES = ["pause", "unpause", "cancel", "replay", "signal", "approve"]
OTHERS = [
    *("list", "kinds", "cost", "events", "log", "approvals", "lock", "audit", "retention", "workers list"),
    *("keys list", "lane list", "budget list", "budget show", "budget top", "quota list", "quota show"),
    *("flow list", "flow show", "flow members", "declarations list", "declarations show"),
    *("schedule list", "schedule show", "schedule remove-overrides", "flow cancel"),
]


@pytest.fixture
def printed(shell, caplog):
    """The output of the commands that print stored data, for runs in every state."""
    caplog.set_level(logging.INFO, "shop")
    ff = FlowFabric()

    def fail():
        raise ValueError(FORGED)

    @ff.handler(retries=1, backoff=3_600)
    def order(task: SyncTask, what: str) -> str:
        logging.getLogger("shop").info(FORGED)
        task.note(text=FORGED)
        task.step("echo", str, FORGED)
        match what:
            case "fail":
                task.step("charge", fail)
            case "sleep":
                task.sleep(3_600)
            case "signal":
                task.wait_for_signal("paid", timeout=3_600)
            case "approval":
                task.wait_for_approval(question=FORGED, timeout=3_600)
            case "child":
                task.call(order, "sleep")
        return FORGED

    members = {"a": {"kind": "order", "input": "signal"}, "b": {"kind": "order", "input": "", "after": "a"}}
    Path("flow.json").write_text(json.dumps({"kind": "orders", "members": members}))
    with simulate(ff, url=shell.url) as sim:
        shell.url = sim.url
        shell.out("budget", "create", "llm", "--hard", "tokens=5", "--reset-every", "1d")
        shell.out("quota", "create", "mail", "--requests", "1", "--per", "1w")
        shell.out("schedule", "create", "nightly", "order", '""', "--every", "1d")
        for command in ("budget limit", "quota limit", "schedule change", "schedule pause"):
            shell.out(*words_of(command), "--because", FORGED)
        shell.out("quota", "limit", "mail", "--requests", "1")
        shell.out("lane", "pause", "slow", "--because", FORGED)
        flow = shell.out("flow", "submit", "flow.json")
        for what in ("", "fail", "sleep", "signal", "approval", "child"):
            ff.submit(order, what, tags={"customer": "acme"})
        for options in (
            ["--delay", "1d"],
            ["--lane", "slow"],
            *[["--quota", "mail"], ["--lock", "door"]] * 2,
        ):
            shell.submit("order", "sleep", "--deadline", "1w", *options)
        shell.submit("order", "fail", "--policy", '{"retry_policy": {"max_retries": 0}}')
        shell.out("cancel", shell.submit("order", "", "--delay", "1d"), "--because", FORGED)
        sim.advance(1)

        runs = [row["execution_id"] for row in shell.json("list")["executions"]]
        lines = [words_of(command, run) for run in runs for command in OF_RUNS]
        lines += [["show", run, "--all"] for run in runs]
        lines += [words_of(command, flow=flow) for command in OTHERS]
        lines += [words_of(command, run) for run in runs for command in CHANGES]
        # The sentences of an explanation have tests of their own.
        explanations = [shell.json("explain", run) for run in runs]
        sentences = {
            printable(one[part] or "") for one in explanations for part in ("sentence", "would_change_it")
        }
        yield {" ".join(words): shell.run(*words)[1] + shell.err for words in [*lines, ["log"]]}, sentences


@pytest.mark.exhaustive
def test_text_has_no_timestamps_no_codes_and_no_forged_lines(printed):
    outputs, sentences = printed
    assert any("  | FORGED" in text for command, text in outputs.items() if command.startswith("show"))
    assert "delayed until 20" in outputs["list"]
    faults = []
    for command, text in outputs.items():
        for line in text.split("\n"):
            is_stored = line.startswith("  | ") or line.removeprefix("What would change it: ") in sentences
            # The event log is searched by its documented names, and a declaration's policy is JSON.
            has_names = command in ("events", "log", "declarations show order")
            words = re.sub(r"\[\w+]$|--cursor \S+|max_requests", "", line)
            if not line.isprintable() or line.lstrip().startswith(("FORGED", "Traceback", "File")):
                faults.append((command, line))
            if not is_stored and re.search(r"\b\d{13}\b" if has_names else r"\b\d{13}\b|[a-z]_[a-z]", words):
                faults.append((command, line))
    assert faults == []


def test_no_line_that_a_command_prints_can_hold_a_line_feed(capsys):
    print_result(Namespace(json=False), None, "a\nb", note="c\nd")
    assert tuple(capsys.readouterr()) == ("a\\nb\n", "c\\nd\n")


def test_a_debugging_traceback_marks_the_later_lines_of_a_message(monkeypatch, capsys):
    def fail():
        raise ValueError(FORGED)

    monkeypatch.setenv("FF_DEBUG", "1")
    assert run_guarded(fail) == 1
    assert "\n  | FORGED" in capsys.readouterr().err
