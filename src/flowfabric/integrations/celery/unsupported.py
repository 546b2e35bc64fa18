"""Warnings about the settings and features of a Celery app that have no effect on a worker.

The tables list what is honoured or harmless, so that a setting which nobody has examined is named too.
"""

import logging
from collections.abc import Collection, Iterator
from typing import Any, Final

lazy from django.apps import apps

from flowfabric.frameworks.django import is_django_ready
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.settings import POOLS, QUEUE_ORDERS
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

_HONOURED_SETTINGS: Final = frozenset(
    {
        "beat_cron_starting_deadline",
        "beat_schedule",
        "worker_concurrency",
        "worker_deduplicate_successful_tasks",
        "worker_disable_rate_limits",
        "worker_max_tasks_per_child",
        "worker_pool",
        "worker_pool_start_method",
    }
)
_HARMLESS_SETTINGS: Final = frozenset(
    {
        # How beat keeps its time
        "beat_max_loop_interval",
        "beat_schedule_filename",
        "beat_sync_every",
        # How a worker talks to a broker, and holds messages
        "worker_cancel_long_running_tasks_on_connection_loss",
        "worker_detect_quorum_queues",
        "worker_disable_prefetch",
        "worker_enable_prefetch_count_reduction",
        "worker_enable_remote_control",
        "worker_enable_soft_shutdown_on_idle",
        "worker_eta_task_limit",
        "worker_prefetch_multiplier",
        "worker_state_db",
        "worker_timer",
        "worker_timer_precision",
        # How it watches its pool
        "worker_lost_wait",
        "worker_pool_putlocks",
        "worker_proc_alive_timeout",
        # What it does to the logging, which FlowFabric never does
        "worker_hijack_root_logger",
        "worker_log_color",
        "worker_redirect_stdouts",
    }
)
_LOG_ADVICE: Final = "Set FF_LOG_FORMAT, or configure logging in the signal setup_logging"
_ADVICE: Final = {
    "beat_scheduler": "Only beat_schedule runs, so pass beat=False to attach, and keep `celery beat`",
    "worker_direct": "Workers have no names here, so give each a lane with --lanes",
    "worker_max_memory_per_child": "Set worker_max_tasks_per_child instead",
    "worker_send_task_events": "Events need a broker, so use the page or the metrics instead",
    "worker_soft_shutdown_timeout": "Use --drain-timeout instead",
    **dict.fromkeys(
        ("worker_log_format", "worker_log_datefmt", "worker_task_log_format", "worker_task_log_datefmt"),
        _LOG_ADVICE,
    ),
}
_CHECK: Final = "Check that nothing relies on it"
_HARMLESS_TRANSPORT_OPTIONS: Final = frozenset(
    {
        # Connections
        "client_name",
        "confirm_publish",
        "health_check_interval",
        "interval_max",
        "interval_start",
        "interval_step",
        "master_name",
        "max_connections",
        "max_retries",
        "region",
        "retry_on_timeout",
        "retry_policy",
        "sentinel_kwargs",
        "socket_connect_timeout",
        "socket_keepalive",
        "socket_keepalive_options",
        "socket_timeout",
        # How a broker keeps and delivers messages
        "fanout_patterns",
        "fanout_prefix",
        "polling_interval",
        "priority_steps",
        "sep",
        "visibility_timeout",
        "wait_time_seconds",
    }
)
_HARMLESS_QUEUE_ARGUMENTS: Final = frozenset(
    {"x-ha-policy", "x-max-priority", "x-queue-mode", "x-queue-type"}
)
_QUEUE_LIMITS: Final = ("expires", "max_length", "max_length_bytes", "message_ttl")
"""The attributes of a ``Queue`` that stand for arguments."""
_UNSENT_SIGNALS: Final = (
    "beat_init",
    "heartbeat_sent",
    "task_rejected",
    "task_unknown",
    "user_preload_options",
    "worker_before_create_process",
)


def warn_of_unsupported(attachment: Attachment) -> None:
    """Name each configured feature that has no effect, or whose messages will be refused."""
    for problem, remedy in (
        *_ignored_settings(attachment),
        *_ignored_broker_options(attachment.celery),
        *_unsupported_tasks(attachment),
    ):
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
    known = _HONOURED_SETTINGS | _HARMLESS_SETTINGS
    changed = internals.changed_settings(
        app, ("worker_", "beat_") if attachment.options.beat else ("worker_",)
    )
    for name in sorted(changed - known):
        yield f"Celery's {name} is ignored", _ADVICE.get(name, _CHECK)
    has_database_beat = is_django_ready() and apps.is_installed("django_celery_beat")
    if has_database_beat and attachment.options.beat and "beat_scheduler" not in changed:
        yield "django-celery-beat is installed, but its entries are ignored", _ADVICE["beat_scheduler"]
    if attachment.worker.pool_cls not in POOLS:
        yield f"worker_pool={attachment.worker.pool_cls!r} is ignored", "Check that no task relies on it"
    if steps := sorted(getattr(step, "__name__", str(step)) for kind in app.steps.values() for step in kind):
        yield f"Celery's bootsteps do not run: {', '.join(steps)}", "Use the signal worker_ready instead"
    unsent = [name for name in _UNSENT_SIGNALS if internals.has_receivers(name)]
    if unsent:
        yield f"these signals have receivers, but are never sent: {', '.join(unsent)}", "Check what they do"


def _ignored_broker_options(app: Any) -> Iterator[tuple[str, str]]:
    """Yield the options by name only, because their values may be secrets."""
    options = dict(app.conf.broker_transport_options or {})
    if options.get("queue_order_strategy") in QUEUE_ORDERS:
        del options["queue_order_strategy"]
    for name in sorted(options.keys() - _HARMLESS_TRANSPORT_OPTIONS):
        is_prefix = name in ("global_keyprefix", "queue_name_prefix")
        yield f"the transport option {name} is ignored", "Set FF_NAMESPACE instead" if is_prefix else _CHECK
    for queue in app.amqp.queues.values():
        names = {
            *(queue.queue_arguments or ()),
            *(queue.consumer_arguments or ()),
        } - _HARMLESS_QUEUE_ARGUMENTS
        if names := names | {name for name in _QUEUE_LIMITS if getattr(queue, name) is not None}:
            yield f"these arguments of the queue {queue.name} are ignored: {', '.join(sorted(names))}", _CHECK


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
