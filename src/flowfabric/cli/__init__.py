"""The ``flowfabric`` command, which runs workers and submits, inspects and manages executions.

``parser`` declares every subcommand and its options. Each subcommand is implemented by a function in
``verbs``, whose module is imported only when that subcommand runs. The function may be async, and returns
the exit code. Results go to standard output and everything else to standard error, so that output can be
piped.
"""

import gc
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from importlib import import_module

from flowfabric.cli.exits import run_guarded
from flowfabric.cli.parser import parse_arguments
from flowfabric.cli.project import Project, applied_project
lazy from flowfabric.cli.hash_seed import HashSeedAdoption
lazy from flowfabric.cli.ignored_options import check_ignored_options
lazy from flowfabric.cli.reference import render_cli_reference
lazy from flowfabric.cli.run_keys import run_with_key
lazy from flowfabric.cli.session import run
lazy from flowfabric.cli.settings import applied_settings
lazy from flowfabric.cli.task_ids import resolve_task_ids
lazy from flowfabric.cli.values import TaskId

__all__ = ["main", "render_cli_reference"]


def main(argv: Sequence[str] | None = None, *, project: Project | None = None) -> int:
    """Run a command line and return its exit code.

    Args:
        argv: the arguments after ``flowfabric``. Defaults to ``sys.argv[1:]``.
        project: the project whose app the commands use by default.
    """
    loading = _loading_permanently if argv is None else nullcontext
    try:
        with loading():
            arguments = parse_arguments(argv, project)
    except SystemExit as stop:
        return int(stop.code or 0)
    arguments.owns_process = argv is None if project is None else project.owns_process
    module, _, name = arguments.implementation.partition(":")

    def run_verb() -> int:
        with loading():
            settings = applied_settings(arguments)
        with applied_project(arguments, project), settings:
            with loading():
                # A restart repeats all imports, so this comes before those of the engine and the worker.
                if arguments.verb in ("worker", "debug") and arguments.owns_process:
                    arguments.seed_adoption = HashSeedAdoption(arguments.verb, arguments.settings.file)
                    is_debug = arguments.verb == "debug"  # It creates no store, so it offers no seed.
                    if project is None and not (is_debug and arguments.recording):
                        arguments.seed_adoption.before_import(
                            arguments.url,
                            arguments.namespace,
                            is_default=is_debug or not arguments.settings.value("url"),
                        )
                verb = getattr(import_module(module), name)
            check_ignored_options(arguments)
            if _has_task_id(arguments):
                run(resolve_task_ids(arguments))
            if "key_choice" in arguments and arguments.key is not None:
                setattr(arguments, arguments.key_replaces, run(run_with_key(arguments, arguments.key_choice)))
            code = verb(arguments)
            return code if isinstance(code, int) else int(run(code))

    return run_guarded(run_verb)


def _has_task_id(arguments: Namespace) -> bool:
    given = (*vars(arguments).values(), *getattr(arguments, "execution_ids", ()))
    return any(isinstance(value, TaskId) for value in given)


@contextmanager
def _loading_permanently() -> Iterator[None]:
    """Run a block without garbage collections, and exempt its objects from later ones.

    That is safe only in a process that runs nothing but the command line.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
