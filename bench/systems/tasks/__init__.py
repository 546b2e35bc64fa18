"""Plain jobs in a pool of threads or processes, as Celery runs them.

A ``System`` here is one of plain jobs whose ``prepare`` takes a key of ``POOL_SIZES``. For Celery's tasks it
may also take the name of one in ``app``, and ``"late"`` for ``task_acks_late``.
"""

from bench.systems import HANDLERS

POOL_SIZES = {"threads": HANDLERS, "prefork": 4}
"""The number of jobs that each worker of every system runs at once, by Celery's name for the pool."""


def broker_url(url: str) -> str:
    """Return Celery's URL for the Valkey server of a store."""
    return "redis+socket://" + url.partition("socket=")[2].partition("&")[0]
