"""The reference page of the command line, made from the parser itself."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Any

from flowfabric.cli.exits import EXIT_CODES
from flowfabric.cli.parser import ENVIRONMENT, PROGRAM, build_parser

INTRODUCTION = """\
# Command line

`flowfabric` runs workers, submits work, looks at it and operates it.
`python -m flowfabric` is the same command.

Results go to standard output, everything else to standard error.
A failure is one line there: `error: <what happened and what to do> [<code>]`.
With `--json` every verb prints one JSON document.
The verbs with many answers print one in each line: `submit --many`, `tail`, `cancel`, `replay` and `worker`.
The fields have the names of the contracts; `result_json` beside `result` is the decoded result.

Execution ids are written whole, and in quotes because of their braces: `'{fp:7}:01997b3e-…'`.
Durations are numbers with units: `500ms`, `30s`, `5m`, `2h`, `1d`, `1h30m`.
"""


def render_cli_reference() -> str:
    """The page as Markdown. It does not depend on the terminal or the Python version."""
    parser = build_parser()
    common = {action.dest: action for action in parser._actions}  # noqa: SLF001 - the only way to ask
    options = {f"`{_spelled(one)}`": one.help for one in common.values() if one.option_strings}
    parts = [INTRODUCTION, "## Everywhere\n", _table("option", options)]
    parts += ["## Environment\n", _table("variable", ENVIRONMENT)]
    parts += ["## Exit codes\n", _table("code", EXIT_CODES)]
    for name, verb in verb_parsers(parser).items():
        actions = verb._actions  # noqa: SLF001 - as above
        own = [one for one in actions if one.dest not in common or one.dest == "version"]  # a filter, there
        words = (
            f"[{_spelled(one)}]" if one.option_strings or one.nargs == "?" else _spelled(one) for one in own
        )
        usage = " ".join([PROGRAM, name, *words])
        parts += [f"## {PROGRAM} {name}\n", f"{verb.description}\n", f"```text\n{usage}\n```\n"]
        parts.append(_table("argument", {f"`{_spelled(one)}`": one.help for one in own}))
    return "\n".join(parts)


def verb_parsers(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """The parser of each verb, by its name."""
    [verbs] = [
        action
        for action in parser._actions  # noqa: SLF001 - argparse has no other way to ask
        if isinstance(action, argparse._SubParsersAction)  # noqa: SLF001 - as above
    ]
    return dict(verbs.choices)


def _spelled(action: argparse.Action) -> str:
    return " ".join([*action.option_strings[-1:], str(action.metavar or "")]).strip()


def _table(what: str, meanings: Mapping[Any, object]) -> str:
    rows = [(what, "meaning"), ("---", "---"), *meanings.items()]
    return "".join("| {} | {} |\n".format(name, str(text).replace("|", r"\|")) for name, text in rows)
