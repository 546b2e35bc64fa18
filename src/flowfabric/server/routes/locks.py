"""The route that reads a lock and its state."""

from typing import Any

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.codec import JSON, decode_value
from flowfabric.contracts.locks import ReadLockArgs
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.server.request import ApiRequest
from flowfabric.server.routing import plain_route, text


class LockAnswer(msgspec.Struct):
    """A lock's holders, the number of runs in its queue, and its state."""

    name: str
    holder_id: str | None
    """The oldest holder."""
    waiting: int
    state: Any = None
    """The state, if it is JSON."""
    state_base64: bytes | None = None
    """The state, if it has another encoding."""
    state_encoding: str | None = None
    holder_ids: tuple[str, ...] = ()
    """All holders, the oldest first."""
    places: int = 1
    """The lowest number of places among the holders."""


@plain_route("GET", "/v1/locks", "read_lock", returns=LockAnswer, query={"name": text("the lock's name")})
async def read_lock(request: ApiRequest) -> Response:
    """Read a lock and its state. The name is a query parameter, because it usually contains slashes."""
    if not (name := request.query("name")):
        raise errors.InvalidInput(field="name", rule="the name of a lock, as in /v1/locks?name=cart/7")
    info = await request.execute(ReadLockArgs(namespace=request.own_namespace, lock=name))
    answer = LockAnswer(
        info.name,
        info.holder_id,
        info.waiting,
        state_encoding=info.state_encoding,
        holder_ids=info.holder_ids,
        places=info.places,
    )
    if info.state is not None and info.state_encoding == JSON:
        answer.state = decode_value(without_marks(info.state, JSON), JSON)
    else:
        answer.state_base64 = info.state
    return request.respond(answer)
