"""Every route of the server. Importing the modules registers their rows."""

from flowfabric.server.routes import (  # noqa: F401
    admin,
    approvals,
    budgets,
    bulk,
    commands,
    declarations,
    executions,
    flows,
    links,
    live,
    runs,
    schedules,
    streams,
    views,
)
from flowfabric.server.routing import ROUTES, Route

__all__ = ["ROUTES", "Route"]
