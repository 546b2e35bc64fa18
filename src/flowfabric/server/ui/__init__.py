"""The web page: HTML that the server renders from the same operations that every client uses.

The module ``app`` handles sign-in and routing, and ``request`` wraps one request. Each topic, such as flows
or lanes, has a module with its pages and actions, and templates named after it. Every module in this package
is imported, which registers its routes. The server keeps no page state in memory.
"""

from flowfabric.server.ui.app import WebPage
from flowfabric.util.discovery import import_submodules

import_submodules(__name__)

__all__ = ["WebPage"]
