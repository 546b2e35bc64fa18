"""One request on its way: who asks, what the body says, and the answer in the right form.

The order of checks is always the same: host and origin, the token, the role, the namespace, the parameters,
the size of the body, its syntax, its types; only then the engine sees a command.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import quote

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, parse_any_execution_id, parse_uuid
from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs
from flowfabric.contracts.limits import U64_MAX
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.packed import unpack
from flowfabric.contracts.reads import GetExecutionResultArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.schema import Form
from flowfabric.contracts.streams import ReadFramesArgs, ReadSummaryArgs, TailFramesArgs
from flowfabric.contracts.wire import from_wire, to_wire
from flowfabric.core.registry import result_type_of
from flowfabric.server.auth import Role
from flowfabric.server.masking import may_hold_tokens, without_tokens
from flowfabric.server.parameters import check_headers, check_query
from flowfabric.server.permissions import as_principal
from flowfabric.server.problems import Problem, Refused, access_ended, refused, report
from flowfabric.util.json_members import repeated_member, unknown_member

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from starlette.requests import Request

    from flowfabric.contracts.base import Command
    from flowfabric.engine.engine import Engine
    from flowfabric.server.auth import Grant, Principal
    from flowfabric.server.routing import Route
    from flowfabric.server.service import Service
    from flowfabric.server.slots import Slot

T = TypeVar("T")
R = TypeVar("R")

JSON: Final = "application/json"
REQUEST_ID: Final = b"idempotency-key"
NAMESPACE: Final = b"flowfabric-namespace"
KNOW_TOKENS: Final = frozenset({Role.WORKER, Role.OPERATOR})
"""Who may see waitpoint tokens: those who make them, and those who may answer without any."""
HANDED_OVER: Final = (
    ReadRunArgs,
    GetExecutionResultArgs,
    ReadFramesArgs,
    TailFramesArgs,
    ReadSummaryArgs,
    ReadNotesArgs,
)
"""What tells a submitter what a handler has for them: that may be the link which they shall pass on."""
SLOT: Final = "flowfabric.slot"
"""Where the access middleware leaves the slot of a request, in its scope."""
GRANT: Final = "flowfabric.grant"
"""Where it leaves the token that the request was admitted with."""
BODY_ARRIVED: Final = "flowfabric.body_arrived"
"""In the scope once the whole body is in memory, so that reading it needs no timer."""
NO_STORE: Final = {"Cache-Control": "no-store"}
TOLERATED_MEMBERS: Final = ("now", "attempt_index")
"""Clients add their clock and their lease's attempt to every command, also to those that need neither."""
_REQUEST_ID: Final = re.compile(r"[ -~]{0,256}")


def unreadable(what: str, route: Route) -> Refused:
    """A refusal of a number in the query or the path that is none.

    Clients of other makes expect a bare sentence for it from the routes that they know.
    """
    return Refused(Problem(400, {"error": what}, is_plain=route.form is Form.PUBLIC))


class Call:
    """A request that has passed the access middleware, as the function of its route sees it."""

    def __init__(self, request: Request, route: Route, service: Service, principal: Principal) -> None:
        self.request = request
        self.route = route
        self.service = service
        self.principal = principal
        self._document: dict[str, Any] | None = None
        self.headers: dict[bytes, bytes] = dict(reversed(list(request.scope["headers"])))
        self.request_id = self.headers.get(REQUEST_ID, b"").decode("latin-1") or None
        """The id under which the request may be sent again."""
        self.content_type = (
            self.headers.get(b"content-type", b"").partition(b";")[0].strip().lower().decode("latin-1")
        )
        named = self.headers.get(NAMESPACE)
        self._namespace_named = None if named is None else named.decode("latin-1")

    @property
    def engine(self) -> Engine:
        """The engine behind the server."""
        return self.service.engine

    @property
    def namespace(self) -> str | None:
        """The only namespace the request may see: the token's, or the one it names itself.

        Raises:
            Unauthorized: it names another one than the token's.
        """
        bound, named = self.principal.namespace, self._namespace_named
        if bound is not None and named not in (None, bound):
            raise errors.Unauthorized(f"This token is for the namespace {bound!r} only.")
        return bound if named is None else named

    @property
    def own_namespace(self) -> str:
        """The namespace of what the request creates or finds by name."""
        return self.namespace or DEFAULT_NAMESPACE

    @property
    def slot(self) -> Slot:
        """What this request takes of the server. Requests to routes that are open to everybody have none."""
        slot: Slot = self.request.scope[SLOT]
        return slot

    @property
    def grant(self) -> Grant | None:
        """The token that the request was admitted with; None if it needed none."""
        grant: Grant | None = self.request.scope.get(GRANT)
        return grant

    @property
    def prefix(self) -> str:
        """The URL-encoded path prefix of a proxy or a mount."""
        return quote(self.request.scope.get("root_path", "").rstrip("/"))

    def report(self, error: Exception, what: str, *, log_known: bool = True) -> Problem:
        """Return the answer to an error, which the log and the readiness check learn of."""
        self.service.commits.note_failure(error)
        return report(error, what, log_known=log_known)

    async def wait_for(self, work: Coroutine[Any, Any, R]) -> R:
        """Await a coroutine that may wait long, unless the server stops or the token ends first.

        Raises:
            Refused: too many of the tenant's requests wait, the server is stopping, or the token has ended.
        """
        try:
            self.slot.wait()
        except Refused:
            work.close()
            raise
        return await self.service.until_closing(work, self.grant)

    async def execute(self, command: Command[R]) -> R:
        """Carry out a command for whoever asks, within the bounds of their token."""
        outcome = await self.execute_unseen(as_principal(self.principal, command))
        return outcome if self.principal.may(KNOW_TOKENS) else await self.masked(command, outcome)

    def execute_unseen(self, command: Command[R]) -> Awaitable[R]:
        """The same, for an outcome that is not told to whoever asks."""
        return self.service.engine.execute(
            command, request_id=self.request_id, namespace=self.namespace, actor=self.principal.name
        )

    async def masked(self, command: Command[R], outcome: R) -> R:
        """An outcome as whoever asks may see it: without waitpoint tokens, unless they may use them."""
        knows = KNOW_TOKENS | {Role.SUBMIT} if type(command) in HANDED_OVER else KNOW_TOKENS
        if self.principal.may(knows) or not may_hold_tokens(outcome):
            return outcome
        keys = await self.engine.execute(ListWaitpointHmacKidsArgs())
        kids = [key.kid for key in keys.verifying] + ([keys.current_kid] if keys.current_kid else [])
        return without_tokens(outcome, result_type_of(type(command)), kids) if kids else outcome

    # What the request says

    def path(self, name: str) -> str:
        """A part of the path, decoded."""
        return str(self.request.path_params[name])

    def path_id(self, name: str) -> str:
        """An id in the path, in its canonical form: that of an execution, or a uuid.

        Raises:
            Refused: it is no such id.
        """
        try:
            return (parse_any_execution_id if name == "execution_id" else parse_uuid)(self.path(name))
        except errors.InvalidInput as error:
            label = name if name == "waitpoint_id" else f"invalid {name}"
            raise refused(400, f"{label}: {error.rule}") from error

    def query(self, name: str) -> str | None:
        """A query parameter; None when it is absent or empty."""
        return self.request.query_params.get(name) or None

    def query_number(self, name: str, default: int | None = None, most: int = U64_MAX) -> int:
        """A query parameter that has to be a whole number, and at most ``most``.

        Raises:
            Refused: it is missing, no number, or larger.
        """
        text = self.request.query_params.get(name)
        if text is None and default is not None:
            return default
        if text is None or whole(text, most) is None:
            raise unreadable(f"invalid query: {name} must be a whole number up to {most}", self.route)
        return int(text)

    def check_head(self) -> None:
        """Check what every request may say, before anything is read of its body.

        Raises:
            InvalidInput: the request id cannot be kept.
            Unauthorized: it names another namespace than the token's.
            Refused: a parameter is unknown or repeated, or the body is too long.
        """
        scope = self.request.scope
        if self.request_id and not _REQUEST_ID.fullmatch(self.request_id):
            raise errors.InvalidInput(field="Idempotency-Key", rule="up to 256 printable ASCII characters")
        if len(self.headers) < len(scope["headers"]):
            check_headers(scope["headers"])
        _ = self.namespace  # also on routes that never ask for it
        if scope["query_string"]:
            check_query(self.route, scope["query_string"])
        length, limit = self.headers.get(b"content-length", b"0"), self.route.body_bytes_max
        if limit and (not length.isdigit() or len(length) > _DIGITS_MAX or int(length) > limit):
            raise self._too_large()

    async def require_no_body(self) -> None:
        """Refuse a body on a route that takes none; an empty object counts as none.

        Raises:
            Refused: there is one.
        """
        if self.headers.get(b"content-length", b"0") == b"0" and b"transfer-encoding" not in self.headers:
            return
        if not self.route.body_bytes_max or (await self.raw_body()).strip() not in (b"", b"{}", b"null"):
            takes = ", ".join(sorted(self.route.query)) or "nothing"
            raise refused(400, f"this route takes no body; in its query it takes {takes}")

    async def body(self) -> bytes:
        """The body, which is never read beyond the route's limit.

        Raises:
            Refused: it is too long, too slow, or JSON that others may read differently.
        """
        data = await self.raw_body()
        if self.content_type == JSON:
            _require_unambiguous(data, _decoded(data))
        return data

    async def raw_body(self) -> bytes:
        """The body, whatever it holds.

        Raises:
            Refused: it is too long or too slow, or the token has ended while it arrived.
        """
        if BODY_ARRIVED in self.request.scope:
            return await self._receive_body()
        try:
            async with asyncio.timeout(self.service.options.body_timeout_ms / 1_000):
                data = await self._receive_body()
        except TimeoutError:
            raise refused(408, "request body timed out") from None
        if not self.service.tokens.holds(self.grant):
            raise access_ended()
        return data

    async def _receive_body(self) -> bytes:
        parts, size = [], 0
        while (message := await self.request.receive())["type"] == "http.request":
            parts.append(message.get("body", b""))
            size += len(parts[-1])
            if size > self.route.body_bytes_max:
                raise self._too_large()
            if not message.get("more_body"):
                return b"".join(parts)
        raise refused(400, "the client disconnected before the request body was complete")

    def _too_large(self) -> Refused:
        limit, path = self.route.body_bytes_max, self.route.template
        return refused(413, "payload_too_large", limit_bytes=limit, route=path)

    async def json(self, *, has_payload: bool = False) -> dict[str, Any]:
        """The body as a JSON object. It is read once, however often it is asked for.

        Args:
            has_payload: whether a payload that is an array of numbers may be given as bytes.

        Raises:
            Refused: it is no JSON, or no object.
        """
        if self._document is not None:
            return self._document
        if self.content_type != JSON:
            raise refused(415, "invalid JSON: Unsupported Media Type", detail=f"send Content-Type: {JSON}")
        data = await self.raw_body()
        data, payload = _split_payload(data) if has_payload else (data, {})
        try:
            found = msgspec.json.decode(data)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise refused(400, "invalid JSON: Bad Request", detail=str(error)) from error
        _require_unambiguous(data, found)
        if not isinstance(found, dict):
            raise _unprocessable("the body must be an object")
        self._document = found | payload
        return self._document

    async def document(self, kind: type[T]) -> T:
        """What a body in plain JSON describes.

        Raises:
            Refused, InvalidInput: it is no JSON, or describes something else.
        """
        if self.content_type != JSON:
            raise refused(415, f"send Content-Type: {JSON}")
        return self.unpacked(await self.raw_body(), kind, JSON)

    def unpacked(
        self, data: bytes | msgspec.Raw, kind: type[T], form: str, permit: Callable[[T], T] | None = None
    ) -> T:
        """The value that a body, or a part of one, describes in plain JSON or in msgpack.

        Only msgpack may have unknown members: our client sends every field of its own release in it.
        ``permit`` refuses or adjusts the value before its members are judged.

        Raises:
            Refused, InvalidInput: it describes something else, or has a repeated or an unknown member.
        """
        decoded = None
        if form == JSON:
            decoded = _decoded(data := bytes(data))
            _require_unambiguous(data, decoded)
        found: T = unpack(data, kind, form)
        if permit is not None:
            found = permit(found)
        if decoded is not None:
            self._require_known(decoded, found)
        return found

    def _require_known(self, decoded: Any, value: Any) -> None:
        if self.route.form is Form.PUBLIC or self.route.ignores_members or not isinstance(decoded, dict):
            return
        given = {name: part for name, part in decoded.items() if name not in TOLERATED_MEMBERS}
        if (path := unknown_member(given, value)) is not None:
            raise errors.InvalidInput(field=path[:128], rule="a known field; see /openapi.json")

    async def command(self, kind: type[T], **fields: Any) -> T:
        """The command that the body describes; ``fields`` come from the path or from us.

        Raises:
            Refused: the body has another id than the path, or does not describe such a command.
        """
        body = await self.json(has_payload=True)
        for name, value in fields.items():
            given = body.get(name, value)
            # 0 is not false, and the case of an id's hexadecimal digits does not count.
            if type(given) is not type(value) or (
                given.lower() != value.lower() if isinstance(value, str) else given != value
            ):
                raise refused(400, f"path {name} does not match body {name}")
        command = read_as(kind, body | fields)
        self._require_known(body, command)
        return command

    # What the answer says

    async def relay(self, created: type | None = None, **fields: Any) -> Response:
        """Carry out the command of the body and the path's ids. An outcome of type ``created`` is a 201."""
        for name in self.request.path_params:
            fields[name] = self.path_id(name)
        outcome = await self.execute(await self.command(self.route.body, **fields))
        return self.answer(outcome, 201 if type(outcome) is created else 200)

    def answer(self, value: Any, status: int = 200, headers: dict[str, str] | None = None) -> Response:
        """A JSON answer in the form of the route."""
        content = msgspec.json.encode(to_wire(value) if self.route.form is Form.PUBLIC else value)
        return Response(content, status, headers, JSON)


_DIGITS_MAX: Final = 18
_INTEGER_DIGITS_MAX: Final = 308
"""What a floating-point number can hold, which is all that many readers of JSON have."""
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789", b"000000000")
_PAYLOAD_NAME: Final = re.compile(rb'payload": ?(?=\[)')
_decode_numbers: Final = msgspec.json.Decoder(list[int]).decode


def _split_payload(data: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Take an array of bytes out of a JSON object, so that what is most of the body is parsed only once.

    Whatever is no such array, or no member of the outermost object, stays where it is.

    >>> _split_payload(b'{"payload": [104, 105], "n": 1}')
    (b'{"payload": [], "n": 1}', {'payload': b'hi'})
    """
    found = _PAYLOAD_NAME.search(data)
    if found is None:
        return data, {}
    start, end = found.end(), data.find(b"]", found.end()) + 1
    try:
        *_, name = msgspec.json.decode(data[:start] + b"[]}")  # fails if it is nested
        payload = bytes(bytearray(_decode_numbers(memoryview(data)[start:end])))
    except (ValueError, msgspec.DecodeError, RecursionError):
        return data, {}
    return data[:start] + b"[]" + data[end:], {name: payload}


def _decoded(data: bytes) -> Any:
    """The value of JSON; None if it is no JSON, which whoever reads it as a type reports."""
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None


def _require_unambiguous(data: bytes, decoded: Any) -> None:
    """Refuse JSON that others may read differently than we do."""
    if b"0" * (_INTEGER_DIGITS_MAX + 1) in data.translate(_DIGITS_AS_ZEROS):
        with suppress(ValueError, RecursionError):  # whoever decodes it says what is wrong
            _NUMBERS.decode(data.decode())
    if (name := repeated_member(data, decoded)) is not None:
        raise refused(400, "invalid JSON: Bad Request", detail=f"the name {name[:64]!r} appears twice")


def _bounded_integer(digits: str) -> None:
    if len(digits.lstrip("-")) > _INTEGER_DIGITS_MAX:
        detail = f"a whole number has more than {_INTEGER_DIGITS_MAX} digits"
        raise refused(400, "invalid JSON: Bad Request", detail=detail)


_NUMBERS: Final = json.JSONDecoder(parse_int=_bounded_integer)


def whole(text: str, most: int) -> int | None:
    """The whole number that is written as digits; None if it is none, or larger than ``most``."""
    if not (text.isascii() and text.isdigit()) or len(text) > len(str(most)) or int(text) > most:
        return None
    return int(text)


def read_as(kind: type[T], raw: dict[str, Any]) -> T:
    """The value of a contract's type that decoded JSON describes.

    Raises:
        Refused: it does not describe one; the field is named.
        InvalidPolicyJson, InvalidCapabilities: its policy cannot be honoured.
    """
    try:
        found: T = from_wire(raw, kind)
    except (errors.InvalidPolicyJson, errors.InvalidCapabilities):
        raise
    except errors.InvalidInput as error:
        raise _unprocessable(f"{error.field}: {error.rule}") from error
    return found


def _unprocessable(detail: str) -> Refused:
    return refused(422, "invalid JSON: Unprocessable Entity", detail=detail)
