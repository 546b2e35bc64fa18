"""Forks: new executions that start from a copy of part of another execution's journal."""

from typing import Final

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.executions import Payload, require_input_for
from flowfabric.contracts.ids import ExecutionId, Name, OptionalName, Text
from flowfabric.contracts.inputs import InputBinding

FORKED_FROM_TAG: Final = "flowfabric.forked_from"
"""The tag that holds the id of the execution from which a fork was copied."""


class ExecutionForked(Value):
    """The fork was created with its copied journal and is waiting for a worker."""

    execution_id: ExecutionId


class ForkExecutionArgs(Command[ExecutionForked]):
    """Submit a copy of a run, keeping only the journal entries from before ``step`` first ended.

    The fork's id is derived from the request id, so a repeated request returns the same fork.
    """

    execution_id: ExecutionId
    step: Name
    input_payload: Payload | None = None
    """The fork's input. Defaults to the original execution's input."""
    payload_encoding: OptionalName | None = None
    reason: Text = ""
    """The reason for the fork, recorded in the operator log."""
    input_name: OptionalName = ""
    """The parameter that the new input is for; see ``CreateExecutionArgs.input_name``."""
    lock: OptionalName | None = None
    """The lock for the new input. An empty name leaves the choice to the handler."""
    quota_key: OptionalName | None = None
    """The quota key for the new input. By default the handler computes it, or the old key stays."""
    trust_journal: bool = False
    """Whether to keep the journal although a compensation, the lock or the lock's state has changed."""
    has_computed_lock: bool = False
    """Whether ``lock`` was derived from the new input, so that a further input needs a new lock."""
    handler_lock: Name | None = None
    """The handler's lock for the new input, if the caller can compute it. Otherwise a worker does."""
    input_binding: InputBinding | None = None
    """The parameters for which the caller has checked the new input, if it has the handler."""
    tenant: Name | None = None
    """The fork's tenant. Defaults to that of the original."""

    def validate(self) -> None:
        """Reject a lock or a quota key without an input."""
        require_input_for(self.input_payload, lock=self.lock, quota_key=self.quota_key)
