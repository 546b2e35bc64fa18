"""The command line's parser: accepted arguments, error messages, and its reference page."""

import re
import shlex

import pytest

from flowfabric.cli import main, render_cli_reference
from flowfabric.cli.exits import EXIT_CODES
from flowfabric.cli.guides import COMMON_TASKS, EPILOGS
from flowfabric.cli.parser import ENVIRONMENT, build_parser, parse_arguments
from flowfabric.cli.reference import verb_parsers
from tests.cli.conftest import ROOT

VERBS = [
    "worker", "submit", "list", "show", "explain", "tail", "cancel", "replay", "approve", "signal", "token",
    "pause", "unpause", "budget", "quota", "flow", "lane", "workers", "audit", "migrate", "backup", "keys",
]  # fmt: skip


@pytest.mark.parametrize("words", [["--url", "u", "--json", "list"], ["list", "--url", "u", "--json"]])
def test_common_options_stand_before_or_after_the_verb(words: list[str]) -> None:
    found = parse_arguments(words)
    assert (found.url, found.json) == ("u", True)


def test_an_empty_variable_that_names_the_store_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FF_URL", "")
    assert main(["list"]) == 2
    assert "FF_URL is set but empty. Give it a value, or remove it." in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        [],
        ["dance"],
        ["submit"],
        ["list", "--state", "asleep"],
        ["show", "no-id"],
        ["show", "01997b3e-0000-7000-8000"],
        ["submit", "greet", "--delay", "soon"],
        ["worker", "app:ff", "--concurrency", "0"],
        ["list", "--url", ""],
        ["submit", "greet", "--idempotency-key", " "],
        ["lis"],
    ],
)
def test_a_wrong_command_line_is_answered_in_one_line_with_code_2(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert re.fullmatch(r"error: .*See 'flowfabric.*--help'\. \[usage\]\n", printed.err)


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("cancel --key order-1 --reason duplicate", "unrecognized arguments: --reason."),
        ("replay --reason duplicate", "unrecognized arguments: --reason."),
        ("show --format csv", "unrecognized arguments: --format."),
        ("debug app:ff --reason duplicate", "unrecognized arguments: --reason."),
        ("lane --reason duplicate list", "unrecognized arguments: --reason."),
        ("cancel --secret=hunter2 duplicate", "unrecognized arguments: --secret."),
        ("cancel --because=late duplicate", "'duplicate' is not a run id"),
        ("cancel --because '--late again' duplicate", "'duplicate' is not a run id"),
        ("cancel -- --duplicate", "'--duplicate' is not a run id"),
        ("cancle --because late", "invalid choice: 'cancle'"),
    ],
)
def test_an_unknown_option_is_blamed_instead_of_its_value(line, named, capsys) -> None:
    assert main(shlex.split(line)) == 2
    assert named in capsys.readouterr().err


@pytest.mark.parametrize("verb", VERBS)
def test_every_verb_has_help(verb: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([verb, "--help"]) == 0
    assert capsys.readouterr().out.startswith(f"usage: flowfabric {verb}")


@pytest.mark.parametrize(
    ("verb", "words"),
    [
        ("replay", "the complete corrected input"),
        ("refuse", "every field that its type requires"),
        ("steps", "omit it with --key"),
        ("cost", "retained runs"),
        ("worker", "ff_execution_ended_total"),
        ("kinds", "on_failure=notify"),
        ("list", "--tag customer=acme"),
        ("log", "who did what"),
        ("export", "--format spreadsheet"),
    ],
)
def test_help_answers_an_operators_first_question(
    verb: str, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([verb, "--help"]) == 0
    assert words in " ".join(capsys.readouterr().out.split())


def test_the_examples_of_the_help_are_valid_commands() -> None:
    examples = re.findall(r"  flowfabric ([^|>\n]+)", "\n".join([COMMON_TASKS, *EPILOGS.values()]))
    assert len(examples) > len(EPILOGS)
    for words in (shlex.split(example.removesuffix("--help")) for example in examples):
        assert parse_arguments(words).verb == words[0]


def test_help_lists_every_command_once_under_a_task(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    commands = capsys.readouterr().out.partition("\ncommands:\n")[2]
    assert commands.startswith("  develop:\n    init ")
    listed = re.findall(r"^    (\S+)", commands, re.MULTILINE)
    assert sorted(listed) == sorted(verb_parsers(build_parser())), "see COMMAND_GROUPS in cli/guides.py"


def test_help_names_the_exit_codes_and_the_environment(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    printed = capsys.readouterr().out
    for code, meaning in EXIT_CODES.items():
        assert f"{code}: {meaning}" in printed
    for name in ENVIRONMENT:
        assert name in printed


def test_the_version_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("flowfabric ")


@pytest.mark.slow
def test_the_reference_has_every_verb_option_code_and_variable() -> None:
    page = render_cli_reference()
    for verb in VERBS:
        assert f"## flowfabric {verb}\n" in page
    options = set(re.findall(r"--[a-z][a-z-]+", build_parser().format_help()))
    for verb in VERBS:
        parser = verb_parsers(build_parser())[verb]
        options |= set(re.findall(r"^  (?:-h, )?(--[a-z][a-z-]+)", parser.format_help(), re.MULTILINE))
    assert {option for option in options if option not in page} == set()
    for text in [*EXIT_CODES.values(), *ENVIRONMENT]:
        assert text in page


@pytest.mark.slow
def test_the_reference_explains_a_shared_option_once_and_names_it_in_each_usage_line() -> None:
    page = render_cli_reference()
    assert page.count("| `--held-back` |") == 1
    assert re.search(r"(?m)^flowfabric cancel .*\[--held-back\]", page)


def test_the_reference_page_is_the_one_that_the_parser_makes() -> None:
    assert (ROOT / "docs/reference/cli.md").read_text().endswith(render_cli_reference()), "run `make docs`"
