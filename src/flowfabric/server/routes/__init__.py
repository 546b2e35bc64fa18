"""Every route of the server. Importing the modules registers their rows."""

from flowfabric.server.routes import (
    admin,
    approvals,
    budgets,
    bulk,
    commands,
    executions,
    flows,
    links,
    live,
    metrics,
    runs,
    schedules,
    streams,
    views,
)
from flowfabric.server.routing import ROUTES, Route

__all__ = [
    "ROUTES",
    "Route",
    "admin",
    "approvals",
    "budgets",
    "bulk",
    "commands",
    "executions",
    "flows",
    "links",
    "live",
    "metrics",
    "runs",
    "schedules",
    "streams",
    "views",
]
