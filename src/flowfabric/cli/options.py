"""Checks for options that argparse would silently ignore: repeated options, and options of another action."""

from __future__ import annotations

import argparse
from typing import Any, NamedTuple


class ActionSpec(NamedTuple):
    """The arguments of a subcommand's action, such as ``create`` in ``flowfabric schedule create``."""

    summary: str
    positionals: dict[str, str]
    """The help text of each positional argument, keyed by its spelling in the usage line."""
    options: dict[str, str | None]
    """The action's options. A value other than None replaces the option's general help text."""
    strict: bool
    """Whether ``misplaced_option`` rejects the options of other actions."""


class CheckedOption(argparse.Action):
    """An argparse action that stores an option and rejects conflicting values for it or for one key."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        seen = vars(namespace).setdefault("options_given", set())
        previous = getattr(namespace, self.dest)
        if self.nargs == 0:
            values = self.const
        elif isinstance(self.default, list):
            if isinstance(values, tuple) and dict(previous).get(values[0], values[1]) != values[1]:
                parser.error(f"{option_string} has two values for {values[0]!r}. Give each key once")
            values = [*previous, values]
        elif option_string in seen and previous != values:
            parser.error(f"{option_string} is given twice, and takes one value. Give it once")
        seen.add(option_string)
        setattr(namespace, self.dest, values)


def given_options(arguments: argparse.Namespace) -> set[str]:
    """Return the options present on the command line, to distinguish explicit values from defaults."""
    return getattr(arguments, "options_given", set())


def misplaced_option(arguments: argparse.Namespace) -> str | None:
    """Return an error message if an option belongs to a different action of the subcommand."""
    specs: dict[str, ActionSpec] = getattr(arguments, "action_specs", {})
    if not specs or not specs[arguments.action].strict:
        return None
    for option in sorted(given_options(arguments).difference(specs[arguments.action].options)):
        owners = ", ".join(name for name, spec in specs.items() if option in spec.options)
        return f"'{arguments.verb} {arguments.action}' does not take {option}, which is for {owners}"
    return None
