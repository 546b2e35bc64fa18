"""The choice of a worker's pool and of its order of queues from Celery's settings."""

import os
from collections.abc import Sequence
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured

from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment

POOLS: Final = {"prefork": True, "processes": True, "threads": False, "solo": False}
"""Whether each of Celery's pools that has a counterpart here uses processes."""
QUEUE_ORDERS: Final = ("round_robin", "priority", "sorted")
"""The values of the transport option ``queue_order_strategy``."""


def pool_of(attachment: Attachment, options: dict[str, Any]) -> tuple[bool, int]:
    """Return whether tasks run in processes, and how many run at once.

    Raises:
        ImproperlyConfigured: Celery's pool has no counterpart, and ``attach`` has chosen none.
    """
    name, in_processes = attachment.worker.pool_cls, attachment.options.process
    if in_processes is None:
        if name not in POOLS:
            raise ImproperlyConfigured(
                f"FlowFabric has no pool like worker_pool={name!r}. Pass process=False to attach for "
                "threads, or process=True for processes, and check worker_concurrency."
            )
        in_processes = POOLS[name]
    wanted = "1" if name == "solo" else str(attachment.worker.concurrency)
    if wanted.strip().lower() == "auto":
        wanted = str(internals.auto_concurrency(is_prefork=in_processes))
    size = options.get("processes" if in_processes else "concurrency") or (wanted.isdecimal() and int(wanted))
    return in_processes, size or os.cpu_count() or 1


def is_forked(attachment: Attachment) -> bool:
    """Return whether Celery would fork the pool. Any other app has never shown that it survives a fork."""
    method = attachment.celery.conf.get("worker_pool_start_method") or "fork"
    is_prefork = POOLS.get(attachment.worker.pool_cls, False)
    return is_prefork and method == "fork" and attachment.options.process is not False


def in_order(app: Any, queues: Sequence[str]) -> tuple[str, ...]:
    """Return the queues in the order in which a worker empties them, or none if they take turns."""
    strategy = (app.conf.broker_transport_options or {}).get("queue_order_strategy")
    return {"priority": tuple(queues), "sorted": tuple(sorted(queues))}.get(str(strategy), ())
