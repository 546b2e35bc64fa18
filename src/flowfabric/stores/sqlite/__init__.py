"""The SQLite store."""

from flowfabric.stores.sqlite.preflight import migrate, pending
from flowfabric.stores.sqlite.store import SqliteStore, Statistics
lazy from flowfabric.stores.sqlite.backup import back_up

__all__ = ["SqliteStore", "Statistics", "back_up", "migrate", "pending"]
