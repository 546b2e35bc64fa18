"""An option has one meaning in all commands, and a bulk action takes no more than its list shows."""

import argparse
import shlex
from collections import defaultdict

import pytest

from flowfabric import Fatal
from flowfabric.cli.base_parser import common_options
from flowfabric.cli.parser import build_parser, parse_arguments
from flowfabric.cli.verbs.lists import filter_of, shown_filter
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import NOBODY, PARSERS, options_of, words_of

pytestmark = pytest.mark.slow

FILTER = {
    "--kind": "order",
    "--state": "running",
    "--lane": "slow",
    "--failure": "test card",
    "--tag": "customer=acme",
    "--since": "2026-12-26",
    "--until": "2026-12-27",
    "--key": "order-1",
    "--handler-version": "2",
    "--parent": NOBODY,
    "--schedule": "nightly",
    "--open": None,
    "--retrying": None,
    "--held-back": None,
    "--failing": None,
}
"""The options that name a property of runs. They select existing runs, or describe those to submit."""

SHARED = {
    "--all": "print more detail",
    "--arguments": "the input lists the arguments by name",
    "--as": "the person in whose name an answer or a signal is sent",
    "--because": "the operator's note",
    "--budget": "a budget of the new runs",
    "--contains": "a text in the input or result",
    "--cursor": "where the output continues",
    "--delay": "the delay of the new runs",
    "--everywhere": "all namespaces",
    "--timeout": "how long the command waits",
    "--execution": "the run whose events are printed",
    "--follow": "print events as they happen",
    "--idempotency-key": "the key that deduplicates what the command sends",
    "--input": "a run's corrected input",
    "--limit": "the maximum number of items that the command goes through",
    "--listen": "the address of the HTTP server",
    "--lock": "the lock of the new or corrected run",
    "--log-format": "a setting",
    "--log-level": "a setting",
    "--max-usage": "the spending limits of the new runs",
    "--metrics-listen": "a setting",
    "--on-failure": "the failure hook of the new runs",
    "--overlap": "what happens to a new run while an earlier one is open",
    "--payload": "the payload of the answer or signal",
    "--places": "the places of the new run's lock",
    "--policy": "the execution policy of the new runs",
    "--priority": "the priority of the new runs",
    "--quota": "the quota policy of the new runs",
    "--quota-key": "the quota key of the new or corrected run",
    "--setting": "the setting whose override is removed",
    "--signal": "the approval that is answered",
    "--trust-journal": "keep the journal without checks",
    "--yes": "do not ask",
}
"""The other options of several commands. Before you reuse a flag, check that its meaning fits."""


def test_a_flag_has_the_same_value_and_destination_in_every_command():
    forms, verbs = defaultdict(set), defaultdict(set)
    for command, parser in {"flowfabric": build_parser(), **PARSERS}.items():
        for flag, option in options_of(parser).items():
            if option.help != argparse.SUPPRESS:
                forms[flag].add((option.dest, option.metavar, option.nargs))
                verbs[flag].add(command.split()[0])
    assert {flag: found for flag, found in forms.items() if len(found) > 1} == {}
    shared = {flag for flag, found in verbs.items() if len(found) > 1}
    assert shared == {*FILTER, *SHARED, *options_of(common_options()), "-h", "--help"}


@pytest.mark.parametrize(
    "command",
    ["list", "cost --by a", "export", "cancel", "replay", "pause", "unpause", "run-now", "waive", "delete"],
)
def test_the_options_of_list_select_the_same_runs_everywhere_and_are_shown_in_full(command):
    options = [word for option in FILTER.items() for word in option if word]
    listed = filter_of(parse_arguments(["list", *options])).at(0)
    assert filter_of(parse_arguments([*command.split(), *options])).at(0) == listed
    shown = shlex.split(shown_filter(listed))
    assert set(shown) >= set(FILTER)
    assert filter_of(parse_arguments(["list", *shown])).at(0) == listed


def former_spellings():
    for command, parser in PARSERS.items():
        flags = options_of(parser)
        if "--because" in flags and command not in ("replay", "run-now", "waive"):
            yield command, "--reason", "--because", "some text"
        elif "--failure" in flags and command not in ("unpause", "run-now", "waive"):
            yield command, "--reason", "--failure", "some text"
        if "--handler-version" in flags:
            yield command, "--version", "--handler-version", "2"
        if "--max-usage" in flags:
            yield command, "--limit", "--max-usage", "tokens=5"
    yield "flow cancel", "--policy", "--cancel-policy", "cancel_pending"


def test_the_flags_of_earlier_releases_keep_their_meaning():
    for command, former, current, value in former_spellings():
        old, new = (vars(parse_arguments([*words_of(command), flag, value])) for flag in (former, current))
        assert old.pop("options_given").keys() == new.pop("options_given").keys()
        assert old == new, command


@pytest.fixture
def charges(shell):
    """Four failed and four retrying runs. One of each kind has the reason "a test card was used"."""
    ff = FlowFabric()

    @ff.handler
    def charge(problem: str) -> None:
        raise Fatal(problem)

    @ff.handler(retries=1, backoff=3_600)
    def refund(problem: str) -> None:
        raise OSError(problem)

    with simulate(ff, url=shell.url) as sim:
        for problem in ("a test card was used", *["the bank is down"] * 3):
            ff.submit(charge, problem), ff.submit(refund, problem)
        sim.advance(0)
        shell.url = sim.url
        yield


BULK = [("delete", "charge"), ("cancel", "refund"), ("pause", "refund")]


@pytest.mark.parametrize(("verb", "kind"), BULK)
def test_a_reason_that_matches_some_of_the_selected_runs_is_refused(shell, charges, verb, kind):
    before = shell.json("list")
    assert shell.run(verb, "--kind", kind, "--reason", "test card", "--yes")[0] == 2
    assert "matches 1 of the 4 selected runs" in shell.err
    assert "--failure 'test card'" in shell.err
    assert shell.run(verb, "--kind", kind, "--reason", "test card", "--because", "tidy", "--yes")[0] == 2
    assert shell.json("list") == before
    assert shell.json(verb, "--kind", kind, "--failure", "test card", "--reason", "a", "--yes") == {
        "count": 1
    }
    assert f"Filter: --kind {kind} --failure 'test card', in the namespace default." in shell.err


@pytest.mark.parametrize(
    "note",
    [("--because", "test card"), ("--reason", "erasure request"), ("--reason", "Fatal"), ("--reason", "")],
)
def test_a_note_that_cannot_be_mistaken_selects_nothing(shell, charges, note):
    assert shell.json("delete", "--kind", "charge", *note, "--yes") == {"count": 4}
    assert "Filter: --kind charge," in shell.err
    assert note[1] in shell.out("log")


def test_a_cancellation_can_be_repeated_with_its_reason(shell):
    for _ in range(2):
        shell.submit("mail")
        assert shell.json("cancel", "--kind", "mail", "--reason", "obsolete", "--yes") == {"count": 1}


def test_a_replay_takes_a_note_and_says_that_reason_selects(shell):
    shell.out("cancel", run := shell.submit("mail"))
    assert shell.run("replay", run, "--reason", "fixed")[0] == 2
    assert "--because is a note" in shell.err
    shell.out("replay", run, "--because", "the bug is fixed")
    assert "the bug is fixed" in shell.out("log")


def test_a_reset_names_the_options_that_it_ignores(shell):
    shell.out("budget", "create", "llm", "--hard", "tokens=5")
    shell.out("budget", "reset", "llm", "--hard", "tokens=9")
    assert shell.err == "warning: 'budget reset' ignores --hard\n"
