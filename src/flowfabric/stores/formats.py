"""The refusal of a store of an earlier format, when it is opened without its upgrade.

An upgrade locks out the release that wrote the store, so a command that only reads opens a store with
``upgrade=False``. Formats 3 to 5 have the same records and index rows as format 6, and are then read as they
are. Writing to them, and opening formats 1 and 2, are refused.
"""

from typing import Final

from flowfabric import errors

STORE_FORMAT: Final = 6
"""The format of the stores that this release writes to."""


def needs_upgrade(label: str) -> errors.StoreUnusable:
    """Return the error for a store that cannot serve a request in its present format."""
    return errors.StoreUnusable(
        f"{label} has an earlier store format, which a command that only reads does not upgrade. Use the "
        "FlowFabric version that wrote the store, or stop its processes and run `flowfabric migrate`."
    )
