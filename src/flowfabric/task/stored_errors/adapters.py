"""Adapters for library objects that contain credentials, or that keep their state in C code or a stream.

Most exceptions need no adapter. This module imports no library, and recognises classes by name.
"""

import io
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from flowfabric.task.stored_errors.imports import package_of
from flowfabric.task.stored_errors.instances import allocate, attributes_of, set_attributes
from flowfabric.task.stored_errors.lazy_texts import evaluated, is_lazy
from flowfabric.task.stored_errors.placeholders import NotStored, snapshot_of
from flowfabric.util.redaction import MASK, Redactor

BODY_BYTES_MAX: Final = 128 * 1024
BODY_TIMEOUT_S: Final = 2.0
"""The timeout for each read of the body of a urllib ``HTTPError``.

The body is still unread in the socket when the error is raised.
"""

Fields = dict[str, Any]


class Withheld(NamedTuple):
    """A wrapper for a value that is deliberately not stored.

    No warning is logged for the value, and a re-run gets a placeholder instead.
    """

    value: Any


class Adapter(NamedTuple):
    """The functions that store and rebuild the instances of one library class.

    ``fields`` reads an instance's state, in place of the default ``attributes_of``. ``build``, if given,
    creates an instance from that state, in place of ``allocate`` and ``set_attributes``.
    """

    fields: Callable[[Any, Redactor], Fields]
    build: Callable[[Any, Fields], Any] | None = None


def adapter_for(kind: type) -> Adapter | None:
    """Return the adapter for a class or for its nearest base that has an adapter."""
    names = ((package_of(str(base.__module__)), base.__name__) for base in kind.__mro__)
    return next((_ADAPTERS[name] for name in names if name in _ADAPTERS), None)


def simplified(value: Any) -> Any:
    """Convert a special library object, such as a lazy string, to an equivalent plain value.

    Return any other value unchanged.
    """
    if is_lazy(value):
        return evaluated(value)
    names = {(package_of(str(base.__module__)), base.__name__) for base in type(value).__mro__}
    if ("django", "Promise") in names:
        # The value is a lazy string that another library has built on Django's `Promise`.
        return str(value)
    if not names.isdisjoint(
        {("psycopg", "PGresult"), ("psycopg_binary", "PGresult"), ("psycopg_c", "PGresult")}
    ):
        return {int(code): value.error_field(code) for code in sys.modules["psycopg.pq"].DiagnosticField}
    return value


def without_request_data(fields: Fields, redactor: Redactor) -> Fields:
    """Return the fields of any library's HTTP request, with its headers and body withheld."""
    # Pass the request's credentials to the redactor, since the response may repeat them. Reading the headers
    # fails if they have already been replaced by a placeholder.
    with suppress(Exception):
        _masked(fields["headers"].items(), redactor)
    private = ("headers", "unredirected_hdrs", "body", "data", "content", "json", "files", "extensions")
    return {
        name: Withheld(value) if name.lstrip("_") in private and value is not None else value
        for name, value in fields.items()
    }


def _masked(headers: Iterable[tuple[str, str]], redactor: Redactor) -> list[list[str]]:
    return [[name, MASK if redactor.is_secret_item(name, value) else value] for name, value in headers]


def _only(value: Any, stored: str, withheld: str) -> Fields:
    """Select attributes of an object.

    ``stored`` and ``withheld`` are space-separated attribute names. The values of the ``withheld`` attributes
    are wrapped in ``Withheld``, so that they are not stored.
    """
    attributes = attributes_of(value)
    fields = {name: attributes[name] for name in stored.split() if name in attributes}
    return fields | {
        name: None if attributes[name] is None else Withheld(attributes[name])
        for name in withheld.split()
        if name in attributes
    }


# Adapters for httpx and httpx2, which are also used by the client libraries of LLM providers


def _httpx_request(request: Any, redactor: Redactor) -> Fields:
    fields = _only(request, "method url headers extensions _content", "stream")
    return without_request_data(fields, redactor)


def _httpx_response(response: Any, _: Redactor) -> Fields:
    stored = (
        "status_code headers _request next_request history is_closed is_stream_consumed default_encoding "
        "_encoding _elapsed _num_bytes_downloaded _content"
    )
    fields = _only(response, stored, "stream")
    names = ("http_version", "reason_phrase")
    fields["extensions"] = {name: response.extensions[name] for name in names if name in response.extensions}
    if "set-cookie" in response.headers:
        fields["_cookies"] = Withheld(response.headers)
    return fields


def _httpx_headers(headers: Any, redactor: Redactor) -> Fields:
    raw = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers.raw)
    return {"items": _masked(raw, redactor)}


def _build_httpx_headers(kind: Any, fields: Fields) -> Any:
    return kind([(name.encode("latin-1"), value.encode("latin-1")) for name, value in fields["items"]])


# requests


def _requests_request(request: Any, redactor: Redactor) -> Fields:
    fields = _only(request, "method url headers body data json files params", "_cookies cookies auth hooks")
    return without_request_data(fields, redactor)


def _requests_response(response: Any, _: Redactor) -> Fields:
    stored = (
        "status_code headers url history encoding reason elapsed request _next _content_consumed _content"
    )
    return _only(response, stored, "raw cookies connection")


def _header_items(headers: Any, redactor: Redactor) -> Fields:
    return {"items": _masked(headers.items(), redactor)}


# urllib


def _build_http_message(kind: Any, fields: Fields) -> Any:
    message = kind()
    for name, value in fields["items"]:
        message.set_raw(name, value)
    return message


def _urllib_error(error: Any, _: Redactor) -> Fields:
    fields = {name: value for name, value in attributes_of(error).items() if not callable(value)}
    for name in ("fp", "file", "_closer", "name", "delete"):
        fields.pop(name, None)
    return fields | {"fp": _peek_body(error)}


def _peek_body(error: Any) -> Any:
    """Return the body of a urllib ``HTTPError``, and keep the body readable for the handler.

    If the body cannot be read in full, return its stream instead.
    """
    stream = error.fp
    if stream is None or snapshot_of(stream) is not None:
        return stream
    if type(stream) is io.BytesIO:
        return stream if stream.closed else stream.getvalue()[stream.tell() :]
    if type(stream).__name__ != "HTTPResponse" or (stream.length or 0) > BODY_BYTES_MAX:
        return stream
    with suppress(AttributeError):
        stream.fp.raw._sock.settimeout(BODY_TIMEOUT_S)
    body, is_whole = b"", False
    # A read error can be ignored here, because the handler gets the same error when it continues reading.
    with suppress(Exception):
        while not is_whole and len(body) <= BODY_BYTES_MAX:
            part = stream.read1(BODY_BYTES_MAX)
            body, is_whole = body + part, not part
    for name in [name for name, value in vars(error).items() if callable(value)]:
        # urllib's wrapper caches bound methods of the old stream, so remove them.
        del vars(error)[name]
    error.fp = error.file = io.BytesIO(body) if is_whole else io.BufferedReader(_Prefixed(body, stream))
    return body if is_whole else error.fp


class _Prefixed(io.RawIOBase):
    """A stream that returns the bytes already read from another stream, and then the rest of that stream."""

    def __init__(self, start: bytes, rest: Any) -> None:
        self._start, self._rest = io.BytesIO(start), rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._start.readinto(buffer) or int(self._rest.readinto(buffer))


def _build_urllib_error(kind: Any, fields: Fields) -> Any:
    body = fields.pop("fp")
    error = allocate(kind)
    sys.modules["urllib.error"].HTTPError.__init__(error, "", 0, "", None, io.BytesIO())
    error.fp = error.file = io.BytesIO(body) if type(body) is bytes else body
    set_attributes(error, fields)
    return error


# Pydantic


def _validation_error(error: Any, redactor: Redactor) -> Fields:
    """Return the fields of a Pydantic ``ValidationError``.

    Each invalid input is stored in a field of its own, so that a large input cannot push the error details
    over the size limit.
    """
    title, _, input_type, hide_input = error.__reduce__()[1]
    lines = error.errors()
    inputs: dict[int, tuple[str, Any]] = {}
    for line in lines:
        value = line["input"]
        is_secret = hide_input or any(
            redactor.is_secret_attribute(str(part), value) for part in line["loc"][-1:]
        )
        line["input"], _ = inputs.setdefault(
            id(value), (f"input {len(inputs)}", Withheld(value) if is_secret else value)
        )
    fields = {"title": title, "input_type": input_type, "hide_input": hide_input, "lines": lines}
    return {"fields": dict(vars(error)), **fields, **dict(inputs.values())}


def _build_validation_error(kind: Any, fields: Fields) -> Any:
    core = sys.modules["pydantic_core"]
    lines = []
    for stored in fields["lines"]:
        line = stored | {"input": fields[stored["input"]]}
        is_builtin = False
        with suppress(Exception):  # another Pydantic version may lack the error type, or word it differently
            [built] = core.ValidationError.from_exception_data("", [line], fields["input_type"]).errors()
            is_builtin = "url" in line and built["msg"] == line["msg"]
        if not is_builtin:
            line["type"] = core.PydanticCustomError(line["type"], line["msg"], line.get("ctx"))
        lines.append(line)
    error = kind.from_exception_data(fields["title"], lines, fields["input_type"], fields["hide_input"])
    set_attributes(error, fields["fields"])
    return error


# Other libraries


def _statement_error(error: Any, _: Redactor) -> Fields:
    fields = attributes_of(error)
    return fields | {"params": Withheld(error.params)} if error.hide_parameters and error.params else fields


def _attribute_error(error: Any, _: Redactor) -> Fields:
    """Return an ``AttributeError``'s fields, withholding ``obj``, which may be a settings object."""
    return {name: Withheld(value) if name == "obj" else value for name, value in attributes_of(error).items()}


def _build_numpy_scalar(kind: Any, fields: Fields) -> Any:
    if type(fields["item"]) not in (bool, int, float):
        raise NotStored(kind.__name__)
    return kind(fields["item"])


_HTTPX: Final = {
    "Request": Adapter(_httpx_request),
    "Response": Adapter(_httpx_response),
    "Headers": Adapter(_httpx_headers, _build_httpx_headers),
    "URL": Adapter(lambda url, _: {"text": str(url)}, lambda kind, fields: kind(fields["text"])),
}
_NUMPY: Final = Adapter(lambda value, _: {"item": value.item()}, _build_numpy_scalar)

_ADAPTERS: Final = {
    **{(package, name): adapter for package in ("httpx", "httpx2") for name, adapter in _HTTPX.items()},
    ("requests", "Request"): Adapter(_requests_request),
    ("requests", "PreparedRequest"): Adapter(_requests_request),
    ("requests", "Response"): Adapter(_requests_response),
    ("requests", "CaseInsensitiveDict"): Adapter(_header_items, lambda kind, fields: kind(fields["items"])),
    ("http", "HTTPMessage"): Adapter(_header_items, _build_http_message),
    ("urllib", "HTTPError"): Adapter(_urllib_error, _build_urllib_error),
    ("pydantic_core", "ValidationError"): Adapter(_validation_error, _build_validation_error),
    ("sqlalchemy", "StatementError"): Adapter(_statement_error),
    ("builtins", "AttributeError"): Adapter(_attribute_error),
    **{("numpy", name): _NUMPY for name in ("integer", "floating", "bool", "bool_")},
}
