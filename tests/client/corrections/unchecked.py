"""Submitting without the checks of a client that has the handler."""

from flowfabric.contracts import CreateExecutionArgs
from flowfabric.engine.ids import new_execution_id


async def submit_unchecked(ff, payload, kind="ship", **fields):
    creation = CreateExecutionArgs(
        execution_id=new_execution_id(),
        namespace="default",
        lane_id="default",
        execution_kind=kind,
        input_payload=payload,
        priority=0,
        creator_identity="",
        declared_parts=(),
        **fields,
    )
    return ff.run((await ff.engine.execute(creation)).execution_id)
