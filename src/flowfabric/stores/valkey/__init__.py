"""The Valkey store."""

from flowfabric.stores.valkey.preflight import migrate, pending, store_format
from flowfabric.stores.valkey.settings import Settings
from flowfabric.stores.valkey.store import Statistics, ValkeyStore

__all__ = ["Settings", "Statistics", "ValkeyStore", "migrate", "pending", "store_format"]
