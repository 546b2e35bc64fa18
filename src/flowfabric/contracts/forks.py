"""Forks: new executions that start from a copy of part of another execution's journal."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.executions import Payload
from flowfabric.contracts.ids import ExecutionId, Name, OptionalName, Text

FORKED_FROM_TAG: Final = "flowfabric.forked_from"
"""The tag that holds the id of the execution from which a fork was copied."""


class ExecutionForked(Value):
    """The fork was created with its copied journal and is waiting for a worker."""

    execution_id: ExecutionId


class ForkExecutionArgs(Command[ExecutionForked]):
    """Submit a copy of an execution, keeping only the journal entries from before ``step`` first ran.

    The fork's id is derived from the request id, so a repeated request returns the same fork.
    """

    execution_id: ExecutionId
    step: Name
    input_payload: Payload | None = None
    """The fork's input. Defaults to the original execution's input."""
    payload_encoding: OptionalName | None = None
    reason: Text = ""
    """The reason for the fork, recorded in the operator log."""
