"""Importing this module registers every rule and every operation."""
# ruff: noqa: F401 - imported for their effect

from flowfabric.core import rules
from flowfabric.engine.operations import (
    admission,
    backend,
    budgets,
    bulk,
    children,
    counts,
    declarations,
    explain,
    flows,
    forks,
    journal,
    leases,
    lists,
    questions,
    quotas,
    retention,
    route_blockers,
    schedules,
    search,
    streams,
    submissions,
    unblock,
    waiters,
    workers,
)
from flowfabric.engine.operations import events as feeds
