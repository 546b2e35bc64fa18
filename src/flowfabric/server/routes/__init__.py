"""The routes of the HTTP API. Every module in this package is imported, which registers its routes."""

from flowfabric.server.routing import ROUTES, Route
from flowfabric.util.discovery import import_submodules

import_submodules(__name__)

__all__ = ["ROUTES", "Route"]
