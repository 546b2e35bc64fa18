"""The command that prints a shell's completion script."""

import argparse

lazy import shtab

from flowfabric.cli.base_parser import ActionParser
from flowfabric.cli.exits import UsageError
from flowfabric.cli.output import print_result
from flowfabric.cli.parser import build_parser
from flowfabric.cli.reference import verb_parsers
from flowfabric.util.extras import require_extra


def print_script(arguments: argparse.Namespace) -> int:
    """Run ``flowfabric completion``."""
    require_extra("completion", UsageError, "shtab")
    parser = argparse.ArgumentParser(prog=(whole := build_parser()).prog, add_help=False)
    _copy_arguments(whole, parser, shtab.FILE)
    script = shtab.complete(parser, arguments.shell)
    return print_result(arguments, {"script": script}, *script.splitlines())


def _copy_arguments(source: argparse.ArgumentParser, target: argparse.ArgumentParser, files: object) -> None:
    """Copy a parser with argparse's standard actions and subparsers, which are all that shtab understands."""
    commands = verb_parsers(source)
    if isinstance(source, ActionParser):
        commands = {name: source.help_parser(name) for name in source.specs}
        source = source.help_parser()
    for argument in source._actions:  # noqa: SLF001 - argparse has no public accessor
        names, text = argument.option_strings or [argument.dest], argument.help
        if argument.nargs == 0:
            target.add_argument(*names, action="store_true", help=text)
        elif argument.nargs != argparse.PARSER:
            action = "append" if argument.option_strings else "store"
            copy = target.add_argument(*names, action=action, choices=argument.choices, help=text)
            copy.nargs = argument.nargs
            if argument.metavar in ("FILE", "APP"):
                vars(copy)["complete"] = files
            elif not (argument.option_strings or argument.choices):
                # Without an explicit empty list, zsh completes no option where this argument could stand.
                vars(copy)["complete"] = {"zsh": "()"}
    if commands:
        subparsers = target.add_subparsers()
        for name, command in commands.items():
            text = command.description
            _copy_arguments(
                command, subparsers.add_parser(name, help=text, description=text, add_help=False), files
            )
