"""Naming the member of a flow in an error that it has caused."""

from flowfabric.contracts.limits import NAME_CHARS_MAX
lazy from flowfabric.errors import FlowFabricError


def with_member(message: str, name: str) -> str:
    """Put a member's name, if it has one, before a message."""
    return f"member {name[:NAME_CHARS_MAX]!r}: {message}" if name else message


def name_member(error: FlowFabricError, name: str) -> None:
    """Put a member's name before an error's message. Its details stay, because programs compare them."""
    error.message = with_member(error.message, name)
    error.args = (error.message,)
