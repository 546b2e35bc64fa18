"""``manage.py flowfabric_worker``."""

from argparse import ArgumentParser
from typing import Any

import django
from django.core.management import BaseCommand, CommandError
from django.utils.module_loading import autodiscover_modules

from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.errors import FlowFabricError
from flowfabric.integrations.django.backend import FlowFabricBackend

if django.VERSION >= (6, 0):
    from django.tasks import task_backends
else:
    from django_tasks import task_backends


class Command(BaseCommand):
    """A worker with Django set up."""

    help = "Run the tasks of all installed apps until SIGTERM or SIGINT, then drain."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        parser.add_argument("--backend", default="default", help="an alias in TASKS (default)")
        parser.add_argument("--queues", help="names separated by commas (all)")
        parser.add_argument("--concurrency", type=int, default=16, help="tasks that run at once (16)")
        for flag, meaning in (
            ("--lease-ttl", "how long a silent worker keeps its work"),
            ("--drain-timeout", "time to finish when told to stop"),
        ):
            parser.add_argument(flag, type=parse_duration_ms, default="30s", help=f"{meaning} (30s)")

    def handle(self, *_: str, **options: Any) -> None:
        """Find the tasks and run a worker."""
        alias = options["backend"]
        backend = task_backends[alias] if alias in task_backends.settings else None
        if not isinstance(backend, FlowFabricBackend):
            raise CommandError(f"TASKS[{alias!r}] is no FlowFabricBackend; name one with --backend.")
        autodiscover_modules("tasks")
        handlers = backend.ff.handlers
        if not handlers:
            raise CommandError("There are no tasks. Declare them in tasks.py of an installed app.")
        every_lane = backend.queues | {handler.lane for handler in handlers.values()}
        lanes = options["queues"].split(",") if options["queues"] else sorted(every_lane)
        self.stdout.write(f"Queues: {', '.join(lanes)}. Tasks: {', '.join(sorted(handlers))}.")
        try:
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
