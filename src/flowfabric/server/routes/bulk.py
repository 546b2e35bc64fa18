"""Bulk actions: acting on every execution that fits a filter."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

import msgspec

from flowfabric.contracts.bulk import (
    BulkAct,
    BulkPreview,
    BulkView,
    DescribeBulkArgs,
    ListBulksArgs,
    PreviewBulkArgs,
    StartBulkArgs,
    StopBulkArgs,
)
from flowfabric.contracts.check import check
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import Text, TimestampMs
from flowfabric.engine.ids import new_uuid4
from flowfabric.server.routes.views import answered, made, view
from flowfabric.server.routing import plain_route, text

if TYPE_CHECKING:
    from starlette.responses import Response

    from flowfabric.server.request import Call


class BulkDocument(msgspec.Struct, forbid_unknown_fields=True):
    """What is to be done, and to which executions."""

    act: BulkAct
    filter: ExecutionFilter
    keep_journal: bool = False
    at_once: int | None = None
    reason: Text = ""
    as_of: TimestampMs | None = None
    dry_run: bool = False
    """Only count, and show three examples."""


@plain_route("POST", "/v1/bulk", "start_bulk", body=BulkDocument, statuses={200: BulkPreview, 202: BulkView})
async def start_bulk(call: Call) -> Response:
    """Replay, cancel, pause or unpause all executions that fit a filter, or count them."""
    fields = msgspec.structs.asdict(made(BulkDocument, await call.json()))
    namespace, is_dry_run = call.own_namespace, fields.pop("dry_run")
    key = call.request_id
    bulk_id = new_uuid4() if key is None else str(uuid.uuid5(uuid.NAMESPACE_OID, f"bulk\n{namespace}\n{key}"))
    request = StartBulkArgs(bulk_id=bulk_id, namespace=namespace, **fields)
    if is_dry_run:
        check(request)
        preview = PreviewBulkArgs(act=request.act, filter=request.filter)
        return answered(call, await call.engine.execute(preview, namespace=namespace))
    response = answered(call, await call.execute(request))
    response.status_code, response.headers["Location"] = 202, f"{call.prefix}/v1/bulk/{bulk_id}"
    return response


@plain_route(
    "POST",
    "/v1/bulk/{bulk_id}/stop",
    "stop_bulk",
    answers=BulkView,
    query={"reason": text("the reason, recorded in the operator log")},
)
async def stop_bulk(call: Call) -> Response:
    """Stop a bulk action after the round that has begun."""
    stop = StopBulkArgs(bulk_id=call.path_id("bulk_id"), reason=call.query("reason") or "")
    return answered(call, await call.execute(stop))


view("/v1/bulk", ListBulksArgs, "List bulk actions, newest first.")
view("/v1/bulk/{bulk_id}", DescribeBulkArgs, "Read a bulk action's progress and refusals.")
