"""Plain jobs in a pool of threads or processes, as Celery runs them.

A ``System`` here is one of plain jobs whose ``prepare`` takes Celery's name for a pool, and the pool's size.
For Celery's tasks it may also take the name of one in ``app``, and ``"late"`` for ``task_acks_late``.
"""

PROCESSES = 4
"""The usual size of a pool of processes."""


def broker_url(url: str) -> str:
    """Return Celery's URL for the Valkey server of a store."""
    return "redis+socket://" + url.partition("socket=")[2].partition("&")[0]
