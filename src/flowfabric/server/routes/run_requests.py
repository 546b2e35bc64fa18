"""Routes below ``/v1/runs`` that ask a run for a reply, or wait for one of its notes."""

import asyncio
from typing import Any, Final

from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.documents import ValueAnswer, json_or_bytes
from flowfabric.client.replies import CODED_REASON, POLL_MS, read_of, reply_to, topics_of, unanswered
from flowfabric.contracts.replies import REQUEST_CATEGORY, AwaitedValue, ReplyState
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.server.problems import Refused
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.approvals import send_signal, signal_payload
from flowfabric.server.routes.runs import WAIT_MS_MAX, prepare_wait
from flowfabric.server.routing import SIGNAL_BODY_BYTES, plain_route, whole_number

_WAITS: Final[dict[str, Any]] = {
    "statuses": {200: ValueAnswer, 202: ValueAnswer},
    "query": {"wait_ms": whole_number("how long to wait for the value", 0, WAIT_MS_MAX)},
}
_ASKS: Final[dict[str, Any]] = {**_WAITS, "body": Any, "body_bytes_max": SIGNAL_BODY_BYTES}


@plain_route("POST", "/v1/runs/by-key/{key}/requests/{name}", "send_signal", **_ASKS)
async def ask_run_by_key(request: ApiRequest) -> Response:
    """Send the body as a request to the run with the idempotency key in the path, and wait for its reply."""
    payload = await signal_payload(request)
    find = FindRunArgs(namespace=request.own_namespace, idempotency_key=request.path("key"))
    return await _ask(request, await request.execute(find), payload)


@plain_route("POST", "/v1/runs/{execution_id}/requests/{name}", "send_signal", **_ASKS)
async def ask_run(request: ApiRequest) -> Response:
    """Send the body as a request to a run, and wait for its reply.

    Asking again with the same ``Idempotency-Key`` header finds the first request's reply.
    """
    payload = await signal_payload(request)
    return await _ask(request, request.path_id("execution_id"), payload)


@plain_route("GET", "/v1/runs/{execution_id}/replies/{signal_id}", "read_reply", **_WAITS)
async def read_run_reply(request: ApiRequest) -> Response:
    """Read the reply to an earlier request, and optionally wait for it."""
    value = AwaitedValue(execution_id=request.path_id("execution_id"), signal_id=request.path_id("signal_id"))
    return await _wait_for(request, value)


@plain_route("GET", "/v1/runs/{execution_id}/notes/{name}", "read_note", **_WAITS)
async def read_run_note(request: ApiRequest) -> Response:
    """Read one note of a run, and optionally wait until the handler has set it."""
    value = AwaitedValue(execution_id=request.path_id("execution_id"), note=request.path("name"))
    return await _wait_for(request, value)


async def _ask(request: ApiRequest, execution_id: str, payload: bytes | None) -> Response:
    prepare_wait(request)  # Nothing is sent if no permit is free.
    sent = await send_signal(request, execution_id, payload, request.namespace, REQUEST_CATEGORY)
    return await _wait_for(request, reply_to(execution_id, sent))


async def _wait_for(request: ApiRequest, value: AwaitedValue) -> Response:
    """Wait until a value is decided, ``wait_ms`` elapses or the server stops."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + prepare_wait(request) / 1_000
    with request.engine.notifier.subscribe(*topics_of(value)) as changes:
        while True:
            view = await request.execute(read_of(value))
            remaining_ms = (deadline - loop.time()) * 1_000
            if view.state is not ReplyState.OPEN or remaining_ms <= 0 or request.service.closing:
                break
            try:
                await request.wait_for(changes.wait_or_poll(POLL_MS, remaining_ms))
            except Refused:
                # An error could make the client send its request again.
                if request.service.closing or request.route.method == "POST":
                    break
                raise
    if view.state is ReplyState.UNANSWERED:
        raise unanswered(value)
    plain, data = json_or_bytes(view.payload, view.payload_encoding)
    if view.state is ReplyState.DECLINED:
        reason = plain if data is None else CODED_REASON
        raise errors.RequestDeclined(reason=reason, execution_id=value.execution_id)
    answer = ValueAnswer(value.execution_id, value.signal_id, plain, data)
    return request.respond(answer, 202 if view.state is ReplyState.OPEN else 200)
