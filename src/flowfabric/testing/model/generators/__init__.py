"""The generators, a module per subject. Importing this package registers all of them."""

from flowfabric.testing.model.generators import (
    budgets,
    children,
    declarations,
    executions,
    flows,
    lanes,
    leases,
    overrides,
    questions,
    reads,
    retention,
    rollback,
    schedules,
    search,
    streams,
    waiters,
    workers,
)
from flowfabric.testing.model.generators import events as feeds
from flowfabric.testing.model.generators import reservations as spending
from flowfabric.testing.model.generators import suspensions as waiting

__all__ = [
    "budgets",
    "children",
    "declarations",
    "executions",
    "feeds",
    "flows",
    "lanes",
    "leases",
    "overrides",
    "questions",
    "reads",
    "retention",
    "rollback",
    "schedules",
    "search",
    "spending",
    "streams",
    "waiters",
    "waiting",
    "workers",
]
