"""The PostgreSQL store."""

from flowfabric.stores.postgres.schema import FORMATS, migrate, pending
from flowfabric.stores.postgres.store import PostgresStore, Statistics

__all__ = ["FORMATS", "PostgresStore", "Statistics", "migrate", "pending"]
