"""The web page: HTML that the server renders from the same operations that every client uses.

``app`` handles sign-in and routing, and ``request`` wraps one request. Each subject has a module with its
pages and actions, and templates of the same name. Every module in this package is imported, which registers
its routes. The server keeps no page state in memory.
"""

from flowfabric.server.ui.app import WebPage
from flowfabric.util.discovery import import_submodules

import_submodules(__name__)

__all__ = ["WebPage"]
