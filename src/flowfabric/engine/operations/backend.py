"""Operations that describe the engine itself: ping and capabilities."""

from typing import Final

from flowfabric.contracts.backend import BackendCapabilities, CapabilitiesArgs, PingArgs, Pong
from flowfabric.core.records import KEYRING_ID, Keyring, key_for
from flowfabric.core.registry import RULES
from flowfabric.engine.layers import operation_name
from flowfabric.engine.operations.registry import OPERATIONS, operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

ABILITIES: Final = {
    "budget_admin": "create_budget",
    "quota_admin": "create_quota_policy",
    "cancel_flow_wait_timeout": "cancel_flow",
    "cancel_flow_wait_indefinite": "cancel_flow",
    "stream_durable_summary": "read_summary",
    "stream_best_effort_live": "append_frame",
}
"""A map from the name of each engine feature to the operation that the feature requires."""


@operation(PingArgs)
async def ping(engine: Context, args: PingArgs, envelope: Envelope) -> Pong:
    """Check that the store is readable by loading one record."""
    loaded = await engine.store.load([key_for(Keyring, KEYRING_ID)])
    return Pong(now_ms=loaded.now)


@operation(CapabilitiesArgs)
async def capabilities(engine: Context, args: CapabilitiesArgs, envelope: Envelope) -> BackendCapabilities:
    """Return the store's name, its durability, and all supported operations."""
    durability = engine.durability
    assert durability is not None, "expected the engine to be running, but its durability is not set"
    operations = public_operations()
    supports = dict.fromkeys(operations, True)
    supports |= {ability: needed in operations for ability, needed in ABILITIES.items()}
    # "prepare" is always supported, because opening a store also prepares it for use.
    supports["prepare"] = True
    return BackendCapabilities(
        backend_label=durability.store,
        durability_level=durability.level,
        operations=operations,
        supports=supports,
    )


def public_operations() -> tuple[str, ...]:
    """Return the sorted names of all public operations."""
    commands = {*RULES, *OPERATIONS}
    public = [command for command in commands if command.__module__.startswith("flowfabric.contracts.")]
    return tuple(sorted(operation_name(command) for command in public))
