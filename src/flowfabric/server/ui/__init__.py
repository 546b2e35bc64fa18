"""The web page: HTML that the server renders from the same operations that every client uses.

``app`` signs people in and routes requests, and ``visit`` is one request. Each subject has a module with
its pages and their actions, and templates of the same name. Nothing is kept in the server's memory.
"""

from flowfabric.server.ui import (  # noqa: F401 - importing them registers their routes
    budgets,
    bulk,
    execution,
    executions,
    flows,
    inbox,
    lanes,
    overview,
    quotas,
    schedules,
)
from flowfabric.server.ui.app import WebPage

__all__ = ["WebPage"]
