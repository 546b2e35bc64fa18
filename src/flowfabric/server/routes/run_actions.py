"""Routes below ``/v1/runs`` that cancel, replay, waive and delete a run, or end its delay."""

from collections.abc import Mapping
from typing import Any

import msgspec
from starlette.responses import Response

from flowfabric.client.corrections import InputForm
from flowfabric.client.documents import NO_VALUE, RunAnswer, given_call, run_document
from flowfabric.contracts.deletions import DeleteExecutionArgs
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.tenants import tenant_name
from flowfabric.contracts.waivers import WaiveExecutionArgs
from flowfabric.handlers import encode_by_name
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.runs import given_input
from flowfabric.server.routing import DATA_BODY_BYTES, plain_route, text


class CancelOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The reason for cancelling a run."""

    reason: str | None = None


class WaiveOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The reason for waiving strictness for a run."""

    reason: str | None = None


class RunNowOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The options for ending a run's delay."""

    reason: str | None = None
    skip_sleep: bool = False
    """Whether to end the run's current sleeps too."""


class ReplayOptions(msgspec.Struct, forbid_unknown_fields=True):
    """The options for replaying a run. An input that is not null replaces the stored input."""

    reason: str | None = None
    input: msgspec.Raw = NO_VALUE
    input_base64: bytes | None = None
    keep_journal: bool | None = None
    """By default the journal is kept, unless the run has completed or was rolled back."""
    trust_journal: bool = False
    lock: str | None = None
    quota_key: str | None = None
    arguments: msgspec.Raw = NO_VALUE
    """An object of the handler's arguments by name, used instead of ``input``."""
    tenant: str | None = None
    """Another tenant for the run."""


@plain_route(
    "POST",
    "/v1/runs/{execution_id}/cancel",
    "cancel_execution",
    body=CancelOptions,
    is_body_optional=True,
    returns=RunAnswer,
)
async def cancel_run(request: ApiRequest) -> Response:
    """Cancel a run. A run that has compensations stays open until they have run."""
    execution_id, options = request.path_id("execution_id"), await request.document(CancelOptions)
    reason = options.reason or "cancelled by its submitter"
    await request.execute(CancelExecutionArgs(execution_id=execution_id, reason=reason))
    return await _run_response(request, execution_id)


@plain_route(
    "POST",
    "/v1/runs/{execution_id}/replay",
    "replay_execution",
    body=ReplayOptions,
    is_body_optional=True,
    returns=RunAnswer,
    body_bytes_max=DATA_BODY_BYTES,
)
async def replay_run(request: ApiRequest) -> Response:
    """Replay an ended run, optionally with a new input. By default, a failed run keeps its recorded steps."""
    execution_id, options = request.path_id("execution_id"), await request.document(ReplayOptions)
    value = given_call(given_input(options.input, options.input_base64), options.arguments)
    new: Mapping[str, Any] = {}
    if value is not None:
        run = await request.execute(ReadRunArgs(execution_id=execution_id, with_input=True))
        new = InputForm.of(run).like_stored(*encode_by_name(None, value))
    await request.execute(
        ReplayExecutionArgs(
            execution_id=execution_id,
            keep_journal=options.keep_journal,
            reason=options.reason or "",
            trust_journal=options.trust_journal,
            lock=options.lock,
            quota_key=options.quota_key,
            tenant=tenant_name(options.tenant),
            **new,
        )
    )
    return await _run_response(request, execution_id)


@plain_route(
    "POST",
    "/v1/runs/{execution_id}/waive",
    "waive_execution",
    body=WaiveOptions,
    is_body_optional=True,
    returns=RunAnswer,
)
async def waive_run(request: ApiRequest) -> Response:
    """Let a run that only strictness holds back continue as with ``strict=False``."""
    execution_id, options = request.path_id("execution_id"), await request.document(WaiveOptions)
    await request.execute(WaiveExecutionArgs(execution_id=execution_id, reason=options.reason or ""))
    return await _run_response(request, execution_id)


@plain_route(
    "POST",
    "/v1/runs/{execution_id}/run-now",
    "run_now",
    body=RunNowOptions,
    is_body_optional=True,
    returns=RunNowResult,
)
async def run_now(request: ApiRequest) -> Response:
    """End the delay before a run's start or its next try, and answer whether there was one."""
    execution_id, options = request.path_id("execution_id"), await request.document(RunNowOptions)
    command = RunNowArgs(
        execution_id=execution_id, skip_sleep=options.skip_sleep, reason=options.reason or ""
    )
    return request.respond(await request.execute(command))


@plain_route(
    "DELETE",
    "/v1/runs/{execution_id}",
    "delete_execution",
    statuses={204: None},
    query={"reason": text("the reason, recorded in the operator log")},
)
async def delete_run(request: ApiRequest) -> Response:
    """Delete an ended run with its attached descendants, and free its idempotency key."""
    execution_id, reason = request.path_id("execution_id"), request.query("reason") or ""
    await request.execute(DeleteExecutionArgs(execution_id=execution_id, reason=reason))
    return Response(status_code=204)


async def _run_response(request: ApiRequest, execution_id: str) -> Response:
    return request.respond(run_document(await request.execute(ReadRunArgs(execution_id=execution_id))))
