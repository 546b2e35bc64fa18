"""The choice of a worker's pool from Celery's settings, and warnings about unsupported features."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any, Final

from celery.exceptions import ImproperlyConfigured

from flowfabric.integrations.celery import internals
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from flowfabric.integrations.celery.attachment import Attachment

log = logging.getLogger("flowfabric.worker")

_POOLS: Final = {"prefork": True, "processes": True, "threads": False, "solo": False}
"""Whether each of Celery's pools that has a counterpart here uses processes."""
_IGNORED_SETTINGS: Final = {
    "worker_send_task_events": "events need a broker. Use the page or the metrics instead",
    "worker_max_memory_per_child": "processes are replaced by count only. Set worker_max_tasks_per_child",
    "worker_direct": "workers have no names here. Give each a lane with --lanes",
}
_UNSENT_SIGNALS: Final = (
    "beat_init",
    "heartbeat_sent",
    "task_rejected",
    "task_unknown",
    "user_preload_options",
    "worker_before_create_process",
)


def pool_of(attachment: Attachment, options: dict[str, Any]) -> tuple[bool, int]:
    """Return whether tasks run in processes, and how many run at once.

    Raises:
        ImproperlyConfigured: Celery's pool has no counterpart, and ``attach`` has chosen none.
    """
    name, in_processes = attachment.worker.pool_cls, attachment.options.process
    if in_processes is None:
        if name not in _POOLS:
            raise ImproperlyConfigured(
                f"FlowFabric has no pool like worker_pool={name!r}. Pass process=False to attach for "
                "threads, or process=True for processes, and check worker_concurrency."
            )
        in_processes = _POOLS[name]
    wanted = "1" if name == "solo" else str(attachment.worker.concurrency)
    size = options.get("processes" if in_processes else "concurrency") or (wanted.isdecimal() and int(wanted))
    return in_processes, size or os.cpu_count() or 1


def is_forked(attachment: Attachment) -> bool:
    """Return whether Celery would fork the pool. Any other app has never shown that it survives a fork."""
    method = attachment.celery.conf.get("worker_pool_start_method") or "fork"
    is_prefork = _POOLS.get(attachment.worker.pool_cls, False)
    return is_prefork and method == "fork" and attachment.options.process is not False


def warn_of_unsupported(attachment: Attachment) -> None:
    """Name each configured feature that has no effect, or whose messages will be refused."""
    for problem, remedy in (*_ignored_settings(attachment), *_unsupported_tasks(attachment)):
        warn(log, Code.SETTING_IGNORED, problem, remedy)


def warn_of_unserved(attachment: Attachment, lanes: Collection[str]) -> None:
    """Name the queues to which tasks are routed, and which a worker without a list of lanes leaves out."""
    app = attachment.celery
    routed = {internals.routed_queue(app, name) for name in app.tasks if attachment.is_moved(name)}
    if unserved := sorted(name for name in routed if name is not None and name not in lanes):
        warn(
            log,
            Code.QUEUE_UNDECLARED,
            f"tasks are routed to {', '.join(unserved)}, which this worker does not serve",
            f"Start a worker with --lanes {','.join(unserved)}, or add the queues to task_queues",
        )


def _ignored_settings(attachment: Attachment) -> Iterator[tuple[str, str]]:
    app = attachment.celery
    for name, reason in _IGNORED_SETTINGS.items():
        if app.conf.get(name):
            cause, _, remedy = reason.partition(". ")
            yield f"Celery's {name} is ignored, because {cause}", remedy
    for name in ("worker_log_format", "worker_task_log_format"):
        if app.conf[name] != internals.default_of(name):
            yield (
                f"Celery's {name} is ignored",
                "Set FF_LOG_FORMAT, or configure logging in the signal setup_logging",
            )
    if attachment.worker.pool_cls not in _POOLS:
        yield f"worker_pool={attachment.worker.pool_cls!r} is ignored", "Check that no task relies on it"
    if steps := sorted(getattr(step, "__name__", str(step)) for kind in app.steps.values() for step in kind):
        yield f"Celery's bootsteps do not run: {', '.join(steps)}", "Use the signal worker_ready instead"
    unsent = [name for name in _UNSENT_SIGNALS if internals.has_receivers(name)]
    if unsent:
        yield f"these signals have receivers, but are never sent: {', '.join(unsent)}", "Check what they do"
    if attachment.options.beat and app.conf.beat_scheduler != internals.DEFAULT_SCHEDULER:
        problem = f"beat_scheduler={app.conf.beat_scheduler!r} is ignored, so only beat_schedule runs"
        yield problem, "Pass beat=False to attach, and keep `celery beat`"


def _unsupported_tasks(attachment: Attachment) -> Iterator[tuple[str, str]]:
    app, keep = attachment.celery, "Leave those tasks on the broker with attach(..., only=...)"
    moved = [task for name, task in sorted(app.tasks.items()) if attachment.is_moved(name)]
    if names := [task.name for task in moved if task.Strategy != internals.DEFAULT_STRATEGY]:
        yield f"the Strategy of these tasks is ignored: {', '.join(names)}", keep
    if names := [
        task.name for task in moved if task.serializer == "pickle" and not task.name.startswith("celery.")
    ]:
        yield f"these tasks use pickle, so their messages are refused: {', '.join(names)}", keep
    for queue in app.amqp.queues.values():
        if attachment.options.only is None and queue.exchange and (kind := queue.exchange.type) != "direct":
            yield (
                f"messages for the {kind} exchange of the queue {queue.alias or queue.name} are refused",
                keep,
            )
