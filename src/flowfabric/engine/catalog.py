"""Importing this module registers every rule and every operation."""
# ruff: noqa: F401 - imported for their effect

from flowfabric.core import rules
from flowfabric.engine import (
    admission,
    backend,
    bulk,
    children,
    claiming,
    counts,
    creating,
    declarations,
    explaining,
    feeds,
    flows,
    forks,
    headroom,
    inbox,
    journal,
    listing,
    quotas,
    retention,
    schedules,
    search,
    spending,
    streams,
    waiters,
    workers,
)
