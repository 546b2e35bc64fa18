"""Commands that check the store's health and report the deployment's capabilities."""

import msgspec

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import TimestampMs


class Pong(Value):
    """The reply to a ping, with the store's current time."""

    now_ms: TimestampMs


class PingArgs(Command[Pong]):
    """Check that the store responds. If it does not, the store's error is raised."""


class BackendCapabilities(Value):
    """The deployment's store type, durability level and supported operations."""

    backend_label: str
    """The kind of store, such as ``memory`` or ``sqlite``."""
    durability_level: str
    """The most severe kind of failure that an acknowledged commit survives.

    ``D0``: none (memory only). ``D1``: a killed process. ``D2``: power loss. ``D3``: loss of the host.
    """
    operations: tuple[str, ...]
    """The names of all supported operations, sorted."""
    supports: dict[str, bool] = msgspec.field(default_factory=dict)
    """Feature flags, by feature name."""


class CapabilitiesArgs(Command[BackendCapabilities]):
    """Read the deployment's store type, durability level and supported operations."""
