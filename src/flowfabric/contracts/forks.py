"""Forks: a new execution that begins with a part of another one's journal."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.executions import Payload
from flowfabric.contracts.ids import ExecutionId, Name, OptionalName, Text

FORKED_FROM_TAG: Final = "flowfabric.forked_from"
"""The tag of a fork whose value is the id of its original."""


class ExecutionForked(Value):
    """The fork has its journal and waits for a worker."""

    execution_id: ExecutionId


class ForkExecutionArgs(Command[ExecutionForked]):
    """Submit a copy of an execution with all that was recorded before the first use of a step.

    The id of the fork follows from the request id, so a repeated request finds the same fork.
    """

    execution_id: ExecutionId
    step: Name
    input_payload: Payload | None = None
    """Absent, the input of the original."""
    payload_encoding: OptionalName | None = None
    reason: Text = ""
    """For the operator log."""
