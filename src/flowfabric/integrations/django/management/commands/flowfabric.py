"""The management command ``manage.py flowfabric``, which runs the command line with the project's app."""

import sys
from argparse import Namespace
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError

from flowfabric.cli import main
from flowfabric.cli.exits import UsageError
from flowfabric.cli.project import Project, exported
from flowfabric.integrations.django import backend_apps
from flowfabric.integrations.django.backend import backend_of

OWN_OPTIONS: Final = """\
Django:
  --backend ALIAS: the backend in TASKS whose app and store to use (default: default)
  --settings, --pythonpath, --skip-checks and --traceback work as in other management commands"""


class Command(BaseCommand):
    """A management command that takes Django's own options, and passes all other arguments on."""

    help = "Run a command of FlowFabric's command line with this project's app and settings."

    def create_parser(self, prog_name: str, subcommand: str, **options: Any) -> Any:
        """Create a parser that collects the arguments that it does not know, including ``--help``."""
        self._program = f"{Path(prog_name).name} {subcommand}".strip()
        parser = super().create_parser(prog_name, subcommand, add_help=False, allow_abbrev=False, **options)
        parser.add_argument("--backend", default="default")

        def parse_args(args: list[str]) -> Namespace:
            end = args.index("--") if "--" in args else len(args)
            parsed: tuple[Namespace, list[str]] = parser.parse_known_args(args[:end])
            known, others = parsed
            known.args = [*others, *args[end:]]
            return known

        parser.parse_args = parse_args
        return parser

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Print the command line's help, for ``manage.py help flowfabric``."""
        self.create_parser(prog_name, subcommand)
        main(["--help"], project=self._project("default"))

    def handle(self, *words: str, **options: Any) -> None:
        """Run the command line, and exit with its code.

        Raises:
            CommandError: the command has failed under ``call_command``. ``returncode`` is its exit code.
        """
        with (
            redirect_stdout(options.get("stdout") or sys.stdout),
            redirect_stderr(options.get("stderr") or sys.stderr),
            exported({"FF_DEBUG": "1"} if options["traceback"] else {}),
        ):
            code = main(words, project=self._project(options["backend"]))
        if code and self._called_from_command_line:
            sys.exit(code)  # The command line has printed the reason.
        if code:
            raise CommandError(f"flowfabric exited with code {code}.", returncode=code)

    def _project(self, alias: str) -> Project:
        return Project(self._program, OWN_OPTIONS, partial(_find_app, alias), self._called_from_command_line)


def _find_app(alias: str) -> tuple[str, set[str]]:
    try:
        backend = backend_of(alias)
    except ImproperlyConfigured as error:
        raise UsageError(str(error)) from error
    module, _, name = (backend.options.get("app") or "").rpartition(".")
    return f"{module}:{name}" if module else f"{backend_apps.__name__}:{alias}", set(backend.queues)
