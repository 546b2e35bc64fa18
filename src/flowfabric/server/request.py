"""``ApiRequest``: the caller's identity, the parsing of the request and the encoding of the response.

Checks always run in this order: host and origin, token, role, namespace, parameters, body size, body syntax
and body types. A command reaches the engine only after all of them pass.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine
from typing import Any, Final
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, parse_any_execution_id, parse_uuid
from flowfabric.contracts.journal import JournalPage
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import U64_MAX
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.packed import unpack
from flowfabric.contracts.reads import GetExecutionResultArgs
from flowfabric.contracts.replies import ReadNoteArgs, ReadReplyArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.schema import Form
from flowfabric.contracts.streams import ReadFramesArgs, ReadSummaryArgs, TailFramesArgs
from flowfabric.contracts.wire import from_wire, to_wire
from flowfabric.core.payloads.call_digests import DIGEST_BYTES
from flowfabric.core.registry import result_type_of
from flowfabric.core.work import ComparedRequestId
from flowfabric.server.auth import Grant, Principal, Role
from flowfabric.server.call_secrets import with_calls_masked
from flowfabric.server.masking import without_secrets
from flowfabric.server.parameters import check_headers, check_query
from flowfabric.server.password_fields import without_passwords
from flowfabric.server.permissions import as_principal, is_read
from flowfabric.server.permits import Permit
from flowfabric.server.problems import Problem, Refused, access_ended, refused, report
from flowfabric.server.request_digests import request_digest
from flowfabric.server.routing import Route
from flowfabric.server.service import Service
from flowfabric.util.json_members import repeated_member, unknown_member
from flowfabric.util.json_text import parse_exact, require_shallow, without_strings
lazy from flowfabric.engine.engine import Engine

JSON: Final = "application/json"
REQUEST_ID: Final = b"idempotency-key"
NAMESPACE: Final = b"flowfabric-namespace"
TOKEN_VIEWER_ROLES: Final = frozenset({Role.WORKER, Role.OPERATOR})
"""The roles that may see waitpoint tokens.

Workers create these tokens, and operators can answer a waitpoint even without its token.
"""
SUBMITTER_ROLES: Final = frozenset({Role.SUBMIT})
SUBMITTER_READS: Final = (
    ReadRunArgs,
    GetExecutionResultArgs,
    ReadFramesArgs,
    TailFramesArgs,
    ReadSummaryArgs,
    ReadNotesArgs,
    ReadNoteArgs,
    ReadReplyArgs,
)
"""The read commands whose results are returned to the ``submit`` role with waitpoint tokens unmasked.

A handler may return or stream an answer link for its submitter to forward.
"""
PERMIT: Final = "flowfabric.permit"
"""The ASGI scope key under which the access middleware stores the request's concurrency permit."""
GRANT: Final = "flowfabric.grant"
"""The ASGI scope key under which the access middleware stores the request's ``Grant``."""
BODY_ARRIVED: Final = "flowfabric.body_arrived"
"""The ASGI scope key that is set once the whole request body is in memory.

Reading the body then needs no timeout.
"""
NO_STORE: Final = {"Cache-Control": "no-store"}
TOLERATED_MEMBERS: Final = ("now", "attempt_index")
"""The JSON fields that are accepted in any command, even if the command does not declare them.

Clients add their current time and their attempt index to every command.
"""
UNTYPED_BYTES_MAX: Final = 1_024 * 1_024
"""The size up to which JSON is checked by decoding it whole, which is faster than reading it in parts."""
_REQUEST_ID: Final = re.compile(r"[ -~]{0,256}")


def invalid_number(message: str, route: Route) -> Refused:
    """Return the 400 error for a malformed number in the query or the path.

    Routes that use the public JSON format (``Form.PUBLIC``) send this error as plain text, because
    third-party clients expect that.
    """
    return Refused(Problem(400, {"error": message}, is_plain=route.form is Form.PUBLIC))


class ApiRequest:
    """An API request that has passed the access middleware. Every route function receives one."""

    def __init__(self, http: Request, route: Route, service: Service, principal: Principal) -> None:
        self.http = http
        self.route = route
        self.service = service
        self.principal = principal
        self._document: dict[str, Any] | None = None
        self._body = b""
        self._compared_id: ComparedRequestId | None = None
        self.headers: dict[bytes, bytes] = dict(reversed(list(http.scope["headers"])))
        self.request_id = self.headers.get(REQUEST_ID, b"").decode("latin-1") or None
        """The ``Idempotency-Key`` header, which makes the request safe to retry."""
        self.content_type = (
            self.headers.get(b"content-type", b"").partition(b";")[0].strip().lower().decode("latin-1")
        )
        namespace_header = self.headers.get(NAMESPACE)
        self._requested_namespace = None if namespace_header is None else _header_text(namespace_header)

    @property
    def engine(self) -> Engine:
        return self.service.engine

    @property
    def namespace(self) -> str | None:
        """The namespace that the request is confined to, or None if it may see all namespaces.

        This is the namespace that the token is bound to, or otherwise the namespace that the caller
        requested.

        Raises:
            Unauthorized: the requested namespace differs from the token's.
        """
        bound, requested = self.principal.namespace, self._requested_namespace
        if bound is not None and requested not in (None, bound):
            raise errors.Unauthorized(f"This {self.principal.noun} is valid only in the namespace {bound!r}.")
        return bound if requested is None else requested

    @property
    def own_namespace(self) -> str:
        """The namespace in which the request creates objects or looks them up by name."""
        return self.namespace or DEFAULT_NAMESPACE

    @property
    def permit(self) -> Permit:
        """The concurrency permit that this request holds.

        A request to a route that needs no token has no permit.
        """
        permit: Permit = self.http.scope[PERMIT]
        return permit

    @property
    def grant(self) -> Grant | None:
        """The ``Grant`` for the request's token or user, or None if neither was required."""
        grant: Grant | None = self.http.scope.get(GRANT)
        return grant

    @property
    def prefix(self) -> str:
        """The URL-encoded path prefix under which a proxy or a parent application serves this server."""
        return quote(self.http.scope.get("root_path", "").rstrip("/"))

    def report(self, error: Exception, action: str, *, log_known: bool = True) -> Problem:
        """Convert an error to a ``Problem``, log it if needed, and pass it to the readiness check."""
        self.service.commits.note_failure(error)
        is_control_plane = not self.route.path.startswith("/v1/runs")
        return report(error, action, log_known=log_known, is_control_plane=is_control_plane)

    async def wait_for[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Await a long-running coroutine, aborting it if the server stops or the token becomes invalid.

        Raises:
            Refused: the tenant has too many waiting requests, the server is stopping, or the token is no
                longer valid.
        """
        try:
            self.permit.wait()
        except Refused:
            work.close()
            raise
        return await self.service.until_closing(work, self.grant)

    async def execute[R](self, command: Command[R]) -> R:
        """Execute a command with the caller's rights, and return its outcome.

        Secrets in the outcome are masked, unless the caller may see them.
        """
        outcome = await self.execute_internal(as_principal(self.principal, command))
        return outcome if self.principal.may(TOKEN_VIEWER_ROLES) else await self.masked(command, outcome)

    async def execute_internal[R](self, command: Command[R]) -> R:
        """Execute a command without restricting it to the caller's rights or masking secrets.

        The outcome must not be sent to the caller.
        """
        request_id = self.request_id
        if request_id and not is_read(command):
            if self._compared_id != request_id:
                target = self.http.scope["path"], sorted(self.http.query_params.multi_items())
                self._compared_id = await self.compared_id(request_id, target, self._body)
            request_id = self._compared_id
        return await self.service.engine.execute(
            command, request_id=request_id, namespace=self.namespace, actor=self.principal.name
        )

    async def compared_id(self, request_id: str, target: object, body: bytes) -> ComparedRequestId:
        """Return a request id that the engine accepts again only for the same target and body."""
        digest = request_digest(target, body, is_msgpack="msgpack" in self.content_type)
        if (codecs := self.engine.codecs) is not None and codecs.hides:
            digest = await codecs.digest(digest)  # A plain digest would confirm guesses of a hidden input.
        compared = ComparedRequestId(request_id)
        compared.digest = digest[:DIGEST_BYTES]
        return compared

    async def masked[R](self, command: Command[R], outcome: R) -> R:
        """Return the outcome with its secrets masked, unless the caller's roles may see them."""
        if self.principal.may(TOKEN_VIEWER_ROLES):
            return outcome
        shown = await without_secrets(
            self.engine,
            await without_passwords(
                self.engine, command, await with_calls_masked(self.engine, command, outcome)
            ),
            result_type_of(type(command)),
            is_for_submitter=type(command) in SUBMITTER_READS and self.principal.may(SUBMITTER_ROLES),
        )
        # A dry run gives these to a handler, and cannot tell a mask from asterisks that were stored.
        if isinstance(shown, (ClaimedWork, JournalPage)) and shown != outcome:
            return msgspec.structs.replace(shown, is_masked=True)
        return shown

    async def masked_value[T](self, value: T, kind: Any) -> T:
        """Return a value of type ``kind`` with its secrets masked, except for workers and operators."""
        may_see = self.principal.may(TOKEN_VIEWER_ROLES)
        return value if may_see else await without_secrets(self.engine, value, kind)

    # Reading the request

    def path(self, name: str) -> str:
        """Return a decoded path parameter."""
        return str(self.http.path_params[name])

    def path_id(self, name: str) -> str:
        """Return a path parameter as a canonical execution id or UUID.

        Raises:
            Refused: the parameter is not a valid id.
        """
        try:
            return (parse_any_execution_id if name == "execution_id" else parse_uuid)(self.path(name))
        except errors.InvalidInput as error:
            label = name if name == "waitpoint_id" else f"invalid {name}"
            raise refused(400, f"{label}: {error.rule}") from error

    def query(self, name: str) -> str | None:
        """Return a query parameter, or None if it is absent or empty."""
        return self.http.query_params.get(name) or None

    def query_number(self, name: str, default: int | None = None, maximum: int = U64_MAX) -> int:
        """Return a query parameter as a non-negative integer of at most ``maximum``.

        Raises:
            Refused: the parameter is malformed, too large, or missing without a default.
        """
        text = self.http.query_params.get(name)
        if text is None and default is not None:
            return default
        if text is None or parse_unsigned(text, maximum) is None:
            raise invalid_number(f"invalid query: {name} must be a whole number up to {maximum}", self.route)
        return int(text)

    def check_head(self) -> None:
        """Validate the headers and the query string before any of the body is read.

        Raises:
            InvalidInput: the ``Idempotency-Key`` header is malformed.
            Unauthorized: the requested namespace differs from the token's.
            Refused: a parameter is unknown or repeated, or ``Content-Length`` exceeds the route's limit.
        """
        scope = self.http.scope
        if self.request_id and not _REQUEST_ID.fullmatch(self.request_id):
            raise errors.InvalidInput(field="Idempotency-Key", rule="up to 256 printable ASCII characters")
        if len(self.headers) < len(scope["headers"]):
            check_headers(scope["headers"])
        # Reading the property rejects a namespace other than the token's, even if the route never uses it.
        _ = self.namespace
        if scope["query_string"]:
            check_query(self.route, scope["query_string"])
        length, limit = self.headers.get(b"content-length", b"0"), self.route.body_bytes_max
        if limit and (not length.isdigit() or len(length) > _DIGITS_MAX or int(length) > limit):
            raise self._too_large()

    async def require_no_body(self) -> None:
        """Raise ``Refused`` if the request has a body. An empty JSON object or ``null`` counts as no body."""
        if self.headers.get(b"content-length", b"0") == b"0" and b"transfer-encoding" not in self.headers:
            return
        if not self.route.body_bytes_max or (await self.raw_body()).strip() not in (b"", b"{}", b"null"):
            parameters = ", ".join(sorted(self.route.query)) or "none"
            raise refused(400, f"this route takes no body; accepted query parameters: {parameters}")

    async def body(self) -> bytes:
        """Return the body, never reading past the route's size limit.

        Raises:
            Refused: the body is too large, arrives too slowly, or is JSON that other parsers may read
                differently.
        """
        data = await self.raw_body()
        if self.content_type == JSON:
            _require_unambiguous(data, _decoded(data))
        return data

    @property
    def received_body(self) -> bytes:
        """The body, if it has been read."""
        return self._body

    async def raw_body(self) -> bytes:
        """Return the body without validating its content.

        Raises:
            Refused: the body is too large or arrives too slowly, or the token became invalid while it
                arrived.
        """
        if BODY_ARRIVED in self.http.scope:
            return await self._receive_body()
        try:
            async with asyncio.timeout(self.service.options.body_timeout_ms / 1_000):
                data = await self._receive_body()
        except TimeoutError:
            raise refused(408, "request body timed out") from None
        if not self.service.tokens.holds(self.grant):
            raise access_ended(self.grant)
        return data

    async def _receive_body(self) -> bytes:
        parts, size = [], 0
        while (message := await self.http.receive())["type"] == "http.request":
            parts.append(message.get("body", b""))
            size += len(parts[-1])
            if size > self.route.body_bytes_max:
                raise self._too_large()
            if not message.get("more_body"):
                self._body, self._compared_id = b"".join(parts), None
                return self._body
        raise refused(400, "the client disconnected before the request body was complete")

    def _too_large(self) -> Refused:
        limit, path = self.route.body_bytes_max, self.route.template
        return refused(413, "payload_too_large", limit_bytes=limit, route=path)

    async def json(self, *, has_payload: bool = False, is_exact: bool = False) -> dict[str, Any]:
        """Return the body as a JSON object. The result is cached.

        Args:
            has_payload: whether a payload sent as an array of numbers may be returned as ``bytes``.
            is_exact: whether the values are those of ``parse_exact``, because they will be passed on.

        Raises:
            Refused: the body is not a JSON object.
        """
        if self._document is not None:
            return self._document
        if self.content_type != JSON:
            raise refused(415, "invalid JSON: Unsupported Media Type", detail=f"send Content-Type: {JSON}")
        data = await self.raw_body()
        data, payload = _split_payload(data) if has_payload else (data, {})
        try:
            decoded = msgspec.json.decode(data)
            document = parse_exact(data) if is_exact else decoded
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise refused(400, "invalid JSON: Bad Request", detail=str(error)) from error
        _require_unambiguous(data, decoded)
        if not isinstance(decoded, dict):
            raise _unprocessable("the body must be an object")
        members: dict[str, Any] = document | payload
        self._document = members
        return members

    async def document[T](self, kind: type[T]) -> T:
        """Decode a plain JSON body as ``kind``.

        Raises:
            Refused, InvalidInput: the body is not JSON or does not match ``kind``.
        """
        if self.content_type == JSON:
            data = await self.raw_body()
        elif not self.route.is_body_optional or (data := await self.raw_body()):
            raise refused(415, f"send Content-Type: {JSON}")
        return self.unpacked(data or (b"{}" if self.route.is_body_optional else b""), kind, JSON)

    def unpacked[T](
        self, data: bytes | msgspec.Raw, kind: type[T], form: str, permit: Callable[[T], T] | None = None
    ) -> T:
        """Decode a body, or part of a body, from plain JSON or msgpack into the type ``kind``.

        Unknown fields are rejected in JSON. They are ignored in msgpack, because the Python client sends
        every field that exists in its own release.

        The callback ``permit`` may reject or adjust the decoded value. It runs before the check for unknown
        fields.

        Raises:
            Refused, InvalidInput: the data does not match ``kind``, or has a repeated or unknown field.
        """
        decoded = None
        if form == JSON:
            decoded = _decoded(bytes(data)) if len(data) <= UNTYPED_BYTES_MAX else msgspec.Raw(data)
            _require_unambiguous(bytes(data), decoded)
        value: T = unpack(data, kind, form)
        if permit is not None:
            value = permit(value)
        if decoded is not None:
            self._require_known(decoded, value)
        return value

    def _require_known(self, decoded: Any, value: Any) -> None:
        if self.route.form is Form.PUBLIC or self.route.ignores_members:
            return
        if (path := unknown_member(decoded, value, TOLERATED_MEMBERS)) is not None:
            raise errors.InvalidInput(field=path[:128], rule="a known field; see /openapi.json")

    async def command[T](self, kind: type[T], **fields: Any) -> T:
        """Decode the body as a command, adding ``fields``, which come from the path or from the server.

        Raises:
            Refused: the body contradicts one of ``fields``, or is not a valid command.
        """
        body = await self.json(has_payload=True)
        for name, value in fields.items():
            in_body = body.get(name, value)
            # Compare types so that 0 differs from false. Ignore the case of an id's hexadecimal digits.
            if type(in_body) is not type(value) or (
                in_body.lower() != value.lower() if isinstance(value, str) else in_body != value
            ):
                raise refused(400, f"path {name} does not match body {name}")
        command = read_as(kind, body | fields)
        self._require_known(body, command)
        return command

    # Building the response

    async def relay(self, created: type | None = None, **fields: Any) -> Response:
        """Execute the command in the request body, and respond with its outcome.

        The ids in the path are added to the command. The status is 201 if the outcome's type is ``created``,
        and 200 otherwise.
        """
        for name in self.http.path_params:
            fields[name] = self.path_id(name)
        outcome = await self.execute(await self.command(self.route.body, **fields))
        return self.respond(outcome, 201 if type(outcome) is created else 200)

    def respond(self, value: Any, status: int = 200, headers: dict[str, str] | None = None) -> Response:
        """Return ``value`` as a JSON response, in the JSON format (public or plain) that the route uses."""
        content = msgspec.json.encode(to_wire(value) if self.route.form is Form.PUBLIC else value)
        return Response(content, status, headers, JSON)


_DIGITS_MAX: Final = 18
_INTEGER_DIGITS_MAX: Final = 308
"""The maximum number of digits in a JSON integer.

A longer integer may overflow a double, which is the only number type of many JSON parsers.
"""
_LONG_INTEGER: Final = re.compile(rb"(?<![\d.eE+-])-?\d{%d}\d++(?![.eE])" % _INTEGER_DIGITS_MAX)
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789", b"000000000")
_PAYLOAD_NAME: Final = re.compile(rb'payload": ?(?=\[)')
_decode_numbers: Final = msgspec.json.Decoder(list[int]).decode


def _header_text(value: bytes) -> str:
    """Decode a header as UTF-8, or else as Latin-1, which browsers and some HTTP libraries send."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def _split_payload(data: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Extract a payload, sent as an array of byte values, from a JSON object.

    Return the JSON with that array emptied, and the payload's bytes keyed by field name. The payload is
    usually most of the body, and is parsed only once this way.

    The data is returned unchanged unless the payload is an array of bytes in the outermost object.

    >>> _split_payload(b'{"payload": [104, 105], "n": 1}')
    (b'{"payload": [], "n": 1}', {'payload': b'hi'})
    """
    match = _PAYLOAD_NAME.search(data)
    if match is None:
        return data, {}
    start, end = match.end(), data.find(b"]", match.end()) + 1
    try:
        # Close the object right after the payload's name. This fails to parse unless the payload is a field
        # of the outermost object.
        *_, name = msgspec.json.decode(data[:start] + b"[]}")
        payload = bytes(bytearray(_decode_numbers(memoryview(data)[start:end])))
    except ValueError, msgspec.DecodeError, RecursionError:
        return data, {}
    return data[:start] + b"[]" + data[end:], {name: payload}


def _decoded(data: bytes) -> Any:
    """Decode JSON without a type, or return None if it is malformed.

    Malformed JSON is reported later, when the same data is decoded into its expected type.
    """
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None


def _require_unambiguous(data: bytes, decoded: Any) -> None:
    """Reject JSON that other parsers may read differently: deep nesting, huge integers and repeated names."""
    try:
        require_shallow(data)
    except RecursionError as error:
        raise refused(400, "invalid JSON: Bad Request", detail=str(error)) from error
    has_many_digits = b"0" * (_INTEGER_DIGITS_MAX + 1) in data.translate(_DIGITS_AS_ZEROS)
    if has_many_digits and _LONG_INTEGER.search(without_strings(data)):
        detail = f"a whole number has more than {_INTEGER_DIGITS_MAX} digits"
        raise refused(400, "invalid JSON: Bad Request", detail=detail)
    if (name := repeated_member(data, decoded)) is not None:
        raise refused(400, "invalid JSON: Bad Request", detail=f"the name {name[:64]!r} appears twice")


def parse_unsigned(text: str, maximum: int) -> int | None:
    """Parse a non-negative decimal integer. Return None if it is malformed or exceeds ``maximum``."""
    if not (text.isascii() and text.isdigit()) or len(text) > len(str(maximum)) or int(text) > maximum:
        return None
    return int(text)


def read_as[T](kind: type[T], raw: dict[str, Any]) -> T:
    """Convert decoded JSON in the public format (``Form.PUBLIC``) to the contract type ``kind``.

    Raises:
        Refused: the JSON does not match the type. The message names the field.
        InvalidPolicyJson, InvalidCapabilities: the execution policy in the JSON cannot be honoured.
    """
    try:
        value: T = from_wire(raw, kind)
    except errors.InvalidPolicyJson, errors.InvalidCapabilities:
        raise
    except errors.InvalidInput as error:
        raise _unprocessable(f"{error.field}: {error.rule}") from error
    return value


def _unprocessable(detail: str) -> Refused:
    return refused(422, "invalid JSON: Unprocessable Entity", detail=detail)
