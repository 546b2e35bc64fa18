"""Origins: what keeps an execution's step keys the same when a restore causes it to be created again.

An *origin* names the event that creates an execution: a handler's call, a failure or a scheduled time. It
does not depend on when that happens, nor on a child's number, which concurrent branches may exchange.
"""

import hashlib

import msgspec

from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import without_marks
lazy from flowfabric.contracts.executions import CreateExecutionArgs
lazy from flowfabric.core.records import Execution


def seed_under(execution: Execution, *event: str | int) -> str:
    """Return a digest that names an event in the life of an execution."""
    own = execution.key_seed or (execution.execution_id, execution.created_at)
    return _digest(own, *event)


def scheduled_origin(store_id: str, execution_id: str) -> str:
    """Return the origin of a scheduled run. Every store with the same schedule gives the run the same id."""
    return _digest(store_id, execution_id)


def key_seed_of(args: CreateExecutionArgs) -> str:
    """Return the seed of the step keys of a submission that has an origin.

    A repeated call with another input is other work, which a service must not take for a repetition.
    """
    content = args.input_digest or compared_input(args.input_payload, args.payload_encoding)
    return _digest(args.namespace, args.origin, args.execution_kind, content)


def compared_input(data: bytes, encoding: str | None) -> bytes:
    """Return what is equal for equal inputs, even if a codec gives other bytes each time."""
    header = coded_header(data, encoding)
    return header.digest.encode() if header and header.digest else without_marks(data, encoding)


def _digest(*parts: object) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:32]
