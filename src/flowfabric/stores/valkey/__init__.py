"""The Valkey store."""

from flowfabric.stores.valkey.preflight import exists, migrate, pending
from flowfabric.stores.valkey.settings import Settings
from flowfabric.stores.valkey.store import Statistics, ValkeyStore

__all__ = ["Settings", "Statistics", "ValkeyStore", "exists", "migrate", "pending"]
