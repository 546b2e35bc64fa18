"""Subcommands with actions: each action has its own help, and options may stand anywhere."""

import re

import pytest

from flowfabric.cli import main, render_cli_reference
from flowfabric.cli.base_parser import ActionParser
from flowfabric.cli.parser import build_parser, parse_arguments
from flowfabric.cli.reference import verb_parsers

VERBS = {name: verb for name, verb in verb_parsers(build_parser()).items() if isinstance(verb, ActionParser)}
ACTIONS = [(name, action) for name, verb in VERBS.items() for action in verb.specs]
GLOBAL_OPTIONS = {"--help", "--url", "--namespace", "--config", "--json"}


@pytest.fixture
def help_of(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "600")
    monkeypatch.setenv("NO_COLOR", "1")

    def help_of(*words: str) -> str:
        assert main([*words, "--help"]) == 0
        return capsys.readouterr().out

    return help_of


def options_in(text: str) -> set[str]:
    return set(re.findall(r"(?m)^  (?:-h, )?(--[a-z-]+)", text)) - GLOBAL_OPTIONS


@pytest.mark.parametrize(
    "verb", ["budget", "quota", "flow", "lane", "workers", "keys", "declarations", "schedule"]
)
def test_a_subcommand_lists_its_actions_but_not_their_options(verb, help_of) -> None:
    text = help_of(verb)
    assert re.findall(r"(?m)^    ([a-z-]+)", text) == list(VERBS[verb].specs)
    assert options_in(text) == set()


@pytest.mark.parametrize(("verb", "action"), ACTIONS)
def test_an_action_shows_only_its_own_options(verb, action, help_of) -> None:
    text = help_of(verb, action)
    assert text.startswith(f"usage: flowfabric {verb} {action} ")
    assert options_in(text) == set(VERBS[verb].specs[action].options)


@pytest.mark.parametrize(
    ("words", "positionals"),
    [
        ("schedule create", "NAME HANDLER [INPUT]"),
        ("schedule backfill", "NAME START [END]"),
        ("schedule --tz UTC next", "EXPRESSION"),
        ("schedule pause nightly", "NAME"),
        ("flow submit", "FILE"),
        ("lane drain", "NAME [NAME ...]"),
        ("budget list", ""),
    ],
)
def test_an_action_names_its_positional_arguments(words, positionals, help_of) -> None:
    usage = help_of(*words.split()).splitlines()[0]
    assert re.sub(r" \[-[^]]*]", "", usage).split()[4:] == positionals.split()


def test_a_default_is_shown_only_for_the_action_that_applies_it(help_of) -> None:
    assert "(default: skip)" in help_of("schedule", "create")
    assert "(default: skip)" not in help_of("schedule", "change")


@pytest.mark.parametrize("verb", VERBS)
def test_every_option_belongs_to_an_action(verb) -> None:
    options = VERBS[verb]._option_string_actions.items()
    flags = {getattr(option, "flag", flag) for flag, option in options} - GLOBAL_OPTIONS - {"-h"}
    assert flags == {flag for spec in VERBS[verb].specs.values() for flag in spec.options}


@pytest.mark.parametrize(
    "words",
    [
        "schedule --every 1h create nightly report",
        "schedule create nightly report --every 1h",
        "--json schedule --url u --every 1h create nightly report",
    ],
)
def test_an_option_may_precede_the_action(words) -> None:
    arguments = parse_arguments(words.split())
    assert (arguments.action, arguments.name, arguments.first) == ("create", "nightly", "report")
    assert arguments.every == 3_600_000


def test_approvals_are_listed_unless_an_action_is_given() -> None:
    assert parse_arguments(["approvals", "--of", "ada"]).implementation.endswith(":list_approvals")


@pytest.mark.slow
def test_the_reference_has_a_section_for_each_action() -> None:
    page = render_cli_reference()
    for verb, action in [*ACTIONS, ("approvals", "revoke")]:
        assert f"### flowfabric {verb} {action}\n" in page
    assert "flowfabric schedule backfill NAME START [END] [--because TEXT]\n" in page
