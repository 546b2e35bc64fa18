"""Importing this module registers every rule and every operation."""

from flowfabric.core import rules
from flowfabric.engine import (
    admission,
    backend,
    children,
    claiming,
    creating,
    explaining,
    feeds,
    flows,
    headroom,
    inbox,
    journal,
    listing,
    retention,
    scheduler,
    schedules,
    streams,
    workers,
)

__all__ = [
    "admission",
    "backend",
    "children",
    "claiming",
    "creating",
    "explaining",
    "feeds",
    "flows",
    "headroom",
    "inbox",
    "journal",
    "listing",
    "retention",
    "rules",
    "scheduler",
    "schedules",
    "streams",
    "workers",
]
