"""Reading the state of a lock."""

from typing import Any

from flowfabric.client.run_calls import Sender, send
from flowfabric.codec import decode_accepted
from flowfabric.contracts.locks import ReadLockArgs
from flowfabric.engine.outages import reading_values
from flowfabric.handlers.key_functions import lock_name
from flowfabric.util.arguments import refusal


async def read_state(sender: Sender, lock: str, state_type: Any) -> Any:
    """Implement ``FlowFabric.state``."""
    if (name := lock_name(lock)) is None:
        raise refusal("lock", lock, "the name of a lock")
    with reading_values():
        info = await send(sender, ("state", name), ReadLockArgs(namespace=sender.namespace, lock=name))
    return None if info.state is None else decode_accepted(info.state, info.state_encoding, state_type)
