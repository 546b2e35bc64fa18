"""The part of a worker that serves a Celery app: its handlers, its pool and its signals."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from fractions import Fraction
from functools import partial
from typing import Any, Final

from celery import signals
from celery.utils.time import rate

from flowfabric import errors
from flowfabric.client.declared_settings import inside_on_start
from flowfabric.contracts.limits import PRIORITY_MAX
from flowfabric.handlers import Handler
from flowfabric.integrations.celery import beat, settings, unsupported
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.lifecycle import load_worker, start_pool
from flowfabric.integrations.celery.messages import report_kind
from flowfabric.integrations.celery.pool import Pool
from flowfabric.integrations.celery.runs import RETRY_CATEGORY, WATCH_S, Runs, current_runs, deliver, report
from flowfabric.integrations.celery.sending import require_supported
from flowfabric.util.constants import DEFAULT_CONCURRENCY
from flowfabric.worker.deadline import ShutdownDeadline
from flowfabric.worker.extensions import WorkerParts

log = logging.getLogger("flowfabric.worker")

ATTEMPTS_MAX: Final = 1_000_000
"""The limit of a run's retries. Celery counts them itself."""
CHORE_RETRIES: Final = 20
"""How often a report or a tick is tried again, for example while the result backend is down."""
WINDOW_S_MAX: Final = 86_400
END_S: Final = 10.0
"""How often a worker declares the end of removed beat entries, which other workers may still have."""


class Service:
    """The ``WorkerService`` of a Celery app. Creating it registers the handlers, and adds to the options.

    Raises:
        ImproperlyConfigured: Celery's configuration needs a broker, or a pool that has no counterpart.
    """

    def __init__(self, attachment: Attachment, options: dict[str, Any], default_lanes: set[str]) -> None:
        load_worker(attachment)
        self._attachment, self._ff, app = attachment, attachment.access.app, attachment.celery
        require_supported(app)
        in_processes, size = settings.pool_of(attachment, options)
        max_runs = options.get("max_process_runs") or app.conf.worker_max_tasks_per_child or None
        self._runs = Runs(Pool(attachment, size, in_processes=in_processes, max_runs=max_runs))
        self._waits_without_limit = "drain_timeout_s" not in options
        self._watching: asyncio.Task[None] | None = None
        self._announcing: asyncio.Task[Any] | None = None
        self._removed_entries = beat.RemovedEntries(attachment)
        self._quotas: dict[str, float] = {}
        if "concurrency" not in options:
            options["concurrency"] = DEFAULT_CONCURRENCY + size

        default_lanes.update(attachment.worker.queues)
        own_lanes = {handler.lane for handler in self._ff.handlers.values() if handler.adds_lane}
        lanes = tuple(options.get("lanes") or default_lanes | own_lanes)
        known = attachment.worker.queues
        queues = [lane for lane in options.get("lanes") or known if lane in known or lane not in own_lanes]
        self.lane_order = settings.in_order(app, queues)
        for lane in lanes:
            self._register(report_kind(lane), report, lane=lane, priority=PRIORITY_MAX, retries=CHORE_RETRIES)
        # Tasks that are not moved are served too, because their runs may be left from an earlier setting.
        for task in app.tasks.values():
            self._register_task(task, size)
        self._allow_prefetching()
        for entry in beat.entries_of(attachment) if attachment.options.beat else ():
            chore = {"priority": PRIORITY_MAX, "retries": CHORE_RETRIES}
            self._register(entry.name, entry.tick, lane=entry.lane, schedule=entry.when, **chore)
        unsupported.warn_of_unsupported(attachment)
        if "lanes" not in options:
            unsupported.warn_of_unserved(attachment, lanes)

    def _register_task(self, task: Any, size: int) -> None:
        attachment = self._attachment
        per_s = 0 if attachment.celery.conf.worker_disable_rate_limits else rate(task.rate_limit)
        quota = f"celery:{task.name}" if per_s and attachment.options.shared_rates else None
        if quota is not None:
            self._quotas[quota] = per_s
        lane = attachment.celery.conf.task_default_queue
        retries = {"retries": ATTEMPTS_MAX, "retry_on": [RETRY_CATEGORY]}
        handler = self._register(task.name, deliver, lane=lane, quota=quota, **retries)
        handler.per_worker, handler.slot_group = size, "celery"
        handler.spacing_s = 1 / per_s if per_s and quota is None else 0

    def _allow_prefetching(self) -> None:
        """Let tasks be claimed ahead of the processes if all of them run again after a crash, at any rate.

        Celery's own tasks do not count. Such a task is given back if it finds no process.
        """
        tasks, reruns = self._attachment.celery.tasks, self._attachment.options.rerun
        may_wait = {
            name: (reruns or bool(task.acks_late)) and not rate(task.rate_limit)
            for name, task in tasks.items()
        }
        is_allowed = all(may_wait[name] for name in tasks if not name.startswith("celery."))
        for name in tasks:
            self._ff.handlers[name].is_prefetched = (
                is_allowed and may_wait[name] and self._runs.pool.in_processes
            )

    def _register(self, name: str, function: Callable[..., Any], **options: Any) -> Handler[..., Any]:
        """Return the handler with a name, which an earlier worker of this process may have registered."""
        if name not in self._attachment.handlers:
            if name in self._ff.handlers:
                raise ValueError(
                    f"{name!r} is the name of both a Celery task and a handler. Rename one of them."
                )
            self._ff.handler(name=name, **options)(function).adds_lane = False
            self._attachment.handlers.add(name)
        return self._ff.handlers[name]

    async def start(self, worker: WorkerParts) -> None:
        """Declare quotas, find the schedules of removed beat entries, and start the pool."""
        attachment, pool = self._attachment, self._runs.pool
        current_runs.set(self._runs)
        with inside_on_start():
            for name, per_s in self._quotas.items():
                starts, window_s = Fraction(per_s).limit_denominator(WINDOW_S_MAX).as_integer_ratio()
                await self._ff.create_quota(name, max_requests=max(starts, 1), per=window_s)
        await self._removed_entries.find()
        if not pool.in_processes:
            await pool.threads.run(start_pool, attachment)
        await pool.start(worker.load_failures)
        log.info("Celery tasks run in %d %s", pool.size, "process(es)" if pool.in_processes else "thread(s)")
        await pool.chore(signals.worker_ready.send, attachment.worker)
        self._watching = asyncio.create_task(self._watch(worker.deadline), name="flowfabric celery")

    async def stop(self) -> None:
        """End the pool, and send the shutdown signals if the worker has started."""
        pool, worker = self._runs.pool, self._attachment.worker
        try:
            if self._watching is not None:
                self._watching.cancel()
                await self._announce_shutdown()
                await pool.processes.retire()
                await pool.chore(self._attachment.celery.loader.shutdown_worker)
                await pool.chore(signals.worker_shutdown.send, worker)
        finally:
            await pool.close()

    async def _watch(self, deadline: ShutdownDeadline) -> None:
        async with asyncio.TaskGroup() as watches:
            watches.create_task(_repeat(self._runs.stop_unwanted, WATCH_S))
            watches.create_task(_repeat(self._removed_entries.end, END_S))
            while True:
                await asyncio.sleep(WATCH_S)
                if deadline.drained_at < math.inf:
                    _ = self._announce_shutdown()  # `stop` waits for it.
                # A task that waits for the store could keep a stopping worker for ever.
                is_working = any(not one.caller.wait.is_waiting for one in self._runs.running)
                if self._waits_without_limit and is_working:
                    deadline.postpone()

    def _announce_shutdown(self) -> asyncio.Task[Any]:
        """Send ``worker_shutting_down`` once, and return the task that ends when its receivers have."""
        if self._announcing is None:
            details = {"sig": "SIGTERM", "how": "Warm", "exitcode": 0}
            send = partial(signals.worker_shutting_down.send, self._attachment.worker.hostname, **details)
            self._announcing = asyncio.create_task(self._runs.pool.chore(send), name="flowfabric celery")
        return self._announcing


async def _repeat(duty: Callable[[], Awaitable[None]], period_s: float) -> None:
    while True:
        with suppress(errors.FlowFabricError):  # The worker reports outages.
            await duty()
        await asyncio.sleep(period_s)
