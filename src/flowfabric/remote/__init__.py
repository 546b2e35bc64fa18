"""The engine interface over HTTP, for workers and clients without direct access to a store."""

from flowfabric.remote.engine import HttpEngine

__all__ = ["HttpEngine"]
