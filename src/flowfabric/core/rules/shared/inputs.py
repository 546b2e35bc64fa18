"""Replacing an execution's stored input."""

import hashlib

from flowfabric.core.records import Execution, Payload
lazy from flowfabric.core.work import Work


def set_input(work: Work, execution: Execution, data: bytes, encoding: str | None, name: str) -> None:
    """Replace the input of an execution whose handler is not running. It must be an editable copy."""
    work.read(Payload, execution.execution_id)
    work.add(Payload(execution_id=execution.execution_id, data=data))
    execution.payload_encoding, execution.input_sha256 = encoding, hashlib.sha256(data).digest()
    execution.input_name, execution.last_mutation_at = name, work.now
