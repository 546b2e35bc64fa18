"""The management command ``manage.py flowfabric_worker``."""

from argparse import ArgumentParser
from typing import Any

import django
from django.core.management import BaseCommand, CommandError

from flowfabric.cli.hash_seed import HashSeedAdoption
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.errors import FlowFabricError
from flowfabric.frameworks.django import load_django_project
from flowfabric.integrations.access import access_to
from flowfabric.integrations.django.backend import FlowFabricBackend

if django.VERSION >= (6, 0):
    from django.tasks import task_backends
else:
    from django_tasks import task_backends


class Command(BaseCommand):
    """A management command that runs a worker inside the Django project."""

    help = "Run a worker for the tasks of all installed apps. SIGTERM or SIGINT stops it gracefully."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command-line options."""
        parser.add_argument("--backend", default="default", help="backend alias in TASKS (default: default)")
        parser.add_argument(
            "--queues",
            help="comma-separated queue names (default: those in QUEUES and in the tasks' declarations)",
        )
        parser.add_argument(
            "--concurrency", type=int, default=16, help="maximum number of tasks to run at once (default: 16)"
        )
        for flag, meaning in (
            (
                "--lease-ttl",
                "how long to wait before another worker takes over an unresponsive worker's tasks",
            ),
            ("--drain-timeout", "how long running tasks may take to finish at shutdown"),
        ):
            parser.add_argument(flag, type=parse_duration_ms, default="30s", help=f"{meaning} (default: 30s)")

    def handle(self, *_: str, **options: Any) -> None:
        """Discover the tasks of all installed apps and run a worker."""
        alias = options["backend"]
        backend = task_backends[alias] if alias in task_backends.settings else None
        if not isinstance(backend, FlowFabricBackend):
            raise CommandError(
                f"TASKS[{alias!r}] is not a FlowFabricBackend. Use --backend to choose another backend."
            )
        load_django_project()
        handlers = backend.ff.handlers
        if not handlers:
            raise CommandError("There are no tasks. Declare them in the tasks.py module of an installed app.")
        every_lane = backend.queues | {handler.lane for handler in handlers.values()}
        lanes = options["queues"].split(",") if options["queues"] else sorted(every_lane)
        try:
            if self._called_from_command_line:
                HashSeedAdoption("flowfabric_worker").after_import(access_to(backend.ff).app)
            self.stdout.write(f"Queues: {', '.join(lanes)}. Tasks: {', '.join(sorted(handlers))}.")
            backend.ff.run_worker(
                handle_signals=True,
                lanes=tuple(lanes),
                concurrency=options["concurrency"],
                lease_ttl_ms=options["lease_ttl"],
                drain_timeout_s=options["drain_timeout"] / 1_000,
            )
        except FlowFabricError as error:
            raise CommandError(str(error)) from error
        finally:
            backend.stop()
