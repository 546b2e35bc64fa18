"""Rounds: the parts of an execution between its restarts."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import Amount, ExecutionId, OptionalName
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.journal import FORMAT_5
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX


class NextRound(Value):
    """The input with which a run starts again, instead of completing."""

    input_payload: Annotated[bytes, Meta(max_length=PAYLOAD_BYTES_MAX)]
    payload_encoding: OptionalName | None = None
    input_name: OptionalName = ""
    input_binding: InputBinding | None = None
    expects_compensation: bool = False
    """Whether the round that ends has registered a compensation before its first step or wait."""
    version: Annotated[int, Meta(ge=1)] = 1
    """The version of the handler that has encoded the input."""
    ended_children: Amount = 0
    """The result of ``RequireEndedChildrenArgs``, or 0."""
    journal_format: Annotated[int, Meta(ge=FORMAT_5)] = FORMAT_5
    """The latest journal format that the worker reads. The round's journal gets no later one."""
    last_signal: tuple[int, int] | None = None
    """The ``accepted_at`` and the ``sequence`` of the last signal that the handler has read."""


class RequireEndedChildrenArgs(Command[int]):
    """Check that no attached child stands in the way of a restart, and return the number of children."""

    execution_id: ExecutionId
