"""The command reference page, generated from the argument parser."""

import argparse
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, cast

from flowfabric.cli.base_parser import ActionParser
from flowfabric.cli.exits import EXIT_CODES
from flowfabric.cli.guides import EPILOGS
from flowfabric.cli.parser import ENVIRONMENT, build_parser

INTRODUCTION = """\
# Command line

`flowfabric` starts workers, and submits, inspects and manages runs.
`python -m flowfabric` is the same command.

Results go to standard output, and everything else to standard error.
An error is printed as one line: `error: <message> [<code>]`.
With `--json`, a command prints one JSON document.
`submit --many`, `tail`, `cancel`, `replay` and `worker` print one document per line.
Field names are those of the contracts; `result_json` is the decoded form of `result`.

Write run ids in full, and quote them because they contain braces: `'{fp:7}:01997b3e-…'`.
Durations are numbers with units: `500ms`, `30s`, `5m`, `2h`, `1d`, `1w`, `1h30m`.

An option has one meaning in all commands: `--failure` selects runs, and `--because` is a note.
An option that a command cannot follow is refused if the command would destroy what the option excludes.
So `retention` and `keys rotate` refuse `--namespace` if the store has other namespaces.
Other commands that cover all namespaces warn of that flag, and none of them uses `FF_NAMESPACE`.
"""
SHARED = (
    "A command takes the options that its usage line shows. These have one meaning in several commands.\n"
)
SHARED_MIN = 4
"""An option is explained once if so many commands have it with the same text."""


def render_cli_reference() -> str:
    """Render the command reference as Markdown. The result is the same for any terminal or Python version."""
    parser = build_parser()
    common = [argument for argument in _arguments(parser) if argument.option_strings]
    common_names = {argument.dest for argument in common}
    commands: list[tuple[str, argparse.ArgumentParser, str]] = []
    for verb in verb_parsers(parser).values():
        actions = verb_parsers(verb)
        if isinstance(verb, ActionParser):
            actions = {name: verb.help_parser(name) for name in verb.specs}
            summaries = {f"`{name}`": spec.summary for name, spec in verb.specs.items()}
            commands.append(("##", verb.help_parser(), _table("action", summaries)))
        else:
            commands.append(("##", verb, ""))
        commands += [("###", action, "") for action in actions.values()]
    uses = Counter(
        row
        for _, command, _ in commands
        for row in _help_texts(one for one in _own(command, common_names) if one.option_strings).items()
    )
    # Of an option's several texts, the most frequent one is shared.
    shared = dict(sorted(dict(row for row, count in uses.most_common()[::-1] if count >= SHARED_MIN).items()))
    parts = [INTRODUCTION, "## Global options\n", _table("option", _help_texts(common))]
    parts += ["## Shared options\n", SHARED, _table("option", shared)]
    parts += ["## Environment\n", _table("variable", ENVIRONMENT)]
    parts += ["## Exit codes\n", _table("code", EXIT_CODES)]
    for level, command, actions_table in commands:
        parts += _section(level, command, _own(command, common_names), shared)
        parts += [actions_table] if actions_table else []
    return "\n".join(parts)


def verb_parsers(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the subparsers of ``parser``, keyed by name."""
    return {
        name: subparser
        for argument in _arguments(parser)
        if argument.nargs == argparse.PARSER
        for name, subparser in cast("dict[str, argparse.ArgumentParser]", argument.choices).items()
    }


def _own(parser: argparse.ArgumentParser, common_names: set[str]) -> list[argparse.Action]:
    return [
        one for one in _arguments(parser) if one.dest not in common_names and one.help != argparse.SUPPRESS
    ]


def _section(
    level: str, parser: argparse.ArgumentParser, own: list[argparse.Action], shared: Mapping[str, str | None]
) -> list[str]:
    """Render the heading, usage line and argument table of a subcommand or action."""
    words = (
        f"[{_spelling(argument)}]"
        if argument.option_strings or argument.nargs in ("?", "*")
        else _spelling(argument)
        for argument in own
    )
    usage = " ".join([parser.prog, *words])
    parts = [f"{level} {parser.prog}\n", f"{parser.description}\n", f"```text\n{usage}\n```\n"]
    texts = _help_texts(argument for argument in own if argument.nargs != argparse.PARSER)
    if texts := {name: text for name, text in texts.items() if shared.get(name) != text}:
        parts.append(_table("argument", texts))
    if guide := EPILOGS.get(parser.prog.partition(" ")[2]):
        parts.append(f"```text\n{guide}\n```\n")
    return parts


def _arguments(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return parser._actions  # noqa: SLF001 - argparse has no public accessor


def _help_texts(arguments: Iterable[argparse.Action]) -> dict[str, str | None]:
    return {f"`{_spelling(argument)}`": argument.help for argument in arguments}


def _spelling(argument: argparse.Action) -> str:
    words = [*argument.option_strings[-1:], str(argument.metavar or "")]
    return " ".join(words).strip() + ("..." if argument.nargs in ("*", "+") else "")


def _table(heading: str, meanings: Mapping[Any, object]) -> str:
    rows = [(heading, "meaning"), ("---", "---"), *meanings.items()]
    return "".join("| {} | {} |\n".format(name, str(text).replace("|", r"\|")) for name, text in rows)
