"""The command line inside a project that has its own app, as with ``manage.py flowfabric``."""

import argparse
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from copy import copy
from typing import Any, Final, NamedTuple

from flowfabric.cli.exits import UsageError
lazy from flowfabric.cli.settings import applied_settings
lazy from flowfabric.cli.verbs.worker import load_app
lazy from flowfabric.contracts.limits import SAFE_INTEGER_MAX
lazy from flowfabric.core.records import ORDINARY_PERIOD

_VALUES: Final = {
    ("submit", None): ("input", "many", "text"),
    ("replay", None): ("input",),
    ("fork", None): ("input",),
    ("signal", None): ("payload",),
    ("ask", None): ("payload",),
    ("schedule", "create"): ("second",),
    ("flow", "submit"): ("subject",),
}
"""For each command and action, the arguments that hold a value which an app's codecs would encode."""


class Project(NamedTuple):
    """A project that runs the command line with its own app.

    Attributes:
        program: the name of the command in help texts and errors.
        help: a paragraph about the project's own options.
        find_app: a function that returns the app as ``module:attribute``, and the lanes that a worker serves
            in addition to those of the handlers. It is not called for ``--help``.
        owns_process: whether the process ends with the command.
    """

    program: str
    help: str
    find_app: Callable[[], tuple[str, set[str]]]
    owns_process: bool


def adapt_parser(parser: argparse.ArgumentParser, project: Project) -> None:
    """Give a parser the project's name, and make ``APP`` optional in every subcommand."""
    [verbs] = [action for action in parser._actions if action.dest == "verb"]  # noqa: SLF001 - no public way
    assert isinstance(verbs.choices, dict)
    for name, verb in verbs.choices.items():
        verb.prog = f"{project.program} {name}"
        for action in verb._actions:  # noqa: SLF001
            if action.dest == "app":
                action.nargs, action.required, action.default = argparse.OPTIONAL, False, None
                action.help = "another app, as module:attribute (default: the project's app)"
    parser.prog, parser.epilog = project.program, f"{project.help}\n\n{parser.epilog}"


@contextmanager
def applied_project(arguments: argparse.Namespace, project: Project | None) -> Iterator[None]:
    """Use the project's app, with its store, namespace and retention, unless the command line names others.

    Raises:
        UsageError: the project has no app, or the command would store a value without its encryption.
    """
    given = vars(arguments)
    if project is None or given.get("app") is not None:
        yield
        return
    with redirect_stdout(sys.stderr):
        name, more_lanes = project.find_app()
        app = load_app(name)
    if app._codecs is not None and app._codecs.hides and _stores_value(given):  # noqa: SLF001
        raise UsageError(
            "the project's app encrypts its values, but the command line would store this one as plain text. "
            "Send it from Python, for example in `manage.py shell`."
        )
    if "app" in given:
        arguments.app = name
    if "url" not in given:
        arguments.url, arguments.has_project_url = app.url, True
    arguments.password_function = app._password  # noqa: SLF001
    given.setdefault("namespace", app.namespace)

    # These go through the environment, which the worker process of `dev` inherits.
    variables = {}
    if app._has_retention:  # noqa: SLF001
        periods = {"FF_RETENTION": app._retention_ms, "FF_FAILED_RETENTION": app._failed_retention_ms}  # noqa: SLF001
        if ORDINARY_PERIOD not in app._own_periods:  # noqa: SLF001
            del periods["FF_RETENTION"]  # As a setting, the default would override the declared period.
        variables = {
            variable: "off" if ms in (None, SAFE_INTEGER_MAX) else f"{ms}ms"
            for variable, ms in periods.items()
        }
    lanes = {handler.lane for handler in app.handlers.values()}
    if arguments.verb in ("worker", "dev") and not more_lanes <= lanes:
        with applied_settings(probe := copy(arguments)):
            if not probe.settings.value("lanes"):
                added = [lane for one in app._extensions.values() for lane in one.lanes()]  # noqa: SLF001
                variables["FF_WORKER_LANES"] = ",".join(dict.fromkeys([*added, *sorted(lanes | more_lanes)]))
    if arguments.verb == "dev":
        variables["PYTHONPATH"] = os.pathsep.join(sys.path)
    with exported(variables):
        yield


def _stores_value(given: dict[str, Any]) -> bool:
    return any(given[name] is not None for name in _VALUES.get((given["verb"], given.get("action")), ()))


@contextmanager
def exported(variables: dict[str, str]) -> Iterator[None]:
    """Set environment variables during the block."""
    earlier = {name: value for name, value in os.environ.items() if name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(earlier)
