"""Which of several similar stores ``make test`` uses for a test. ``make test-stores`` uses all of them.

Stores know no operation from another, so a scenario gains little from a second server of the same kind.
The protocol's own tests always run on each.
"""

import os
import zlib

from flowfabric.testing.conformance import ProtocolConformance

VALKEYS = ("TestValkey", "TestValkeyCluster")
LOST_CALL_STORES = ("sqlite", "postgres", "valkey", "valkey-cluster")


def is_wanted(item):
    """Whether this run includes a test."""
    if os.environ.get("EVERY_STORE") or os.environ.get("ALL_LOST_CALLS"):
        return True
    parameters = getattr(getattr(item, "callspec", None), "params", {})
    if item.cls is not None and item.cls.__name__ in VALKEYS and item.path.name == "test_valkey.py":
        return hasattr(ProtocolConformance, item.originalname) or _has_turn(
            item.cls.__name__, VALKEYS, item.name
        )
    if item.path.name.startswith("test_lost_calls") and parameters.get("store") in LOST_CALL_STORES:
        return _has_turn(parameters["store"], LOST_CALL_STORES, parameters["scenario"].__name__)
    return True


def _has_turn(store, stores, name):
    return store == stores[zlib.crc32(name.encode()) % len(stores)]
