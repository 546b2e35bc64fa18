"""The generators, a module per subject. Importing this package registers all of them."""

from flowfabric.testing.model.generators import (
    budgets,
    children,
    executions,
    feeds,
    flows,
    lanes,
    leases,
    questions,
    reads,
    retention,
    schedules,
    search,
    spending,
    streams,
    waiting,
    workers,
)

__all__ = [
    "budgets",
    "children",
    "executions",
    "feeds",
    "flows",
    "lanes",
    "leases",
    "questions",
    "reads",
    "retention",
    "schedules",
    "search",
    "spending",
    "streams",
    "waiting",
    "workers",
]
