"""Building a response of ``httpx`` or ``httpx2`` from a recording, as the client itself would return it."""

# ruff: noqa: SLF001 - the libraries have no public way to build these parts of a response

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

from flowfabric.errors import InvalidInput
from flowfabric.integrations.http_steps.recordings import Headers, Recording


def build_response(library: ModuleType, client: Any, request: Any, head: Recording, body: Any) -> Any:
    """Return a response with its address, history and headers. ``body`` is bytes or a stream."""
    history: list[Any] = []
    for redirect in head.redirects:
        earlier = library.Response(redirect.status, request=request, history=list(history))
        earlier.headers = _headers(library, redirect.headers)
        history.append(earlier)
        request = client._build_redirect_request(request, earlier)

    is_whole = isinstance(body, bytes)
    response = library.Response(
        head.status,
        request=request,
        history=history,
        extensions={name: value.encode("latin-1") for name, value in head.extensions.items()},
        default_encoding=client._default_encoding,
        **{"content" if is_whole else "stream": body},
    )
    if head.encoding:
        response.encoding = head.encoding
    # The headers come last, so that the decoded body is not decoded again.
    built, response.headers = response.headers, _headers(library, head.headers)
    if not head.address:
        response.headers.update(built)  # Format 3 did not store the length.
    if not is_whole and _is_decoded(library, response.headers):
        del response.headers["content-encoding"]
        response.headers.pop("content-length", None)
        response.iter_raw = functools.partial(_read_raw, library.Response.iter_raw, response)
        response.aiter_raw = functools.partial(_read_raw, library.Response.aiter_raw, response)
    if response.has_redirect_location:
        response.next_request = client._build_redirect_request(request, response)
    return response


def _is_decoded(library: ModuleType, headers: Any) -> bool:
    names = {name.strip().lower() for name in headers.get_list("content-encoding", split_commas=True)}
    return not (names - {"identity"}).isdisjoint(library._decoders.SUPPORTED_DECODERS)


def _read_raw(method: Callable[..., Any], response: Any, chunk_size: int | None = None) -> Any:
    """Refuse a raw read of a decoded body, unless ``iter_bytes`` makes it, which creates a decoder first."""
    if not hasattr(response, "_decoder"):
        raise InvalidInput(
            f"{method.__name__}() cannot return the bytes that the server has sent, because http_client "
            "records this body without its Content-Encoding. Read the decoded bytes, send the header "
            "Accept-Encoding: identity, or make this request with an ordinary client in a step."
        )
    return method(response, chunk_size)


def _headers(library: ModuleType, headers: Headers) -> Any:
    return library.Headers([(name.encode(), value.encode()) for name, value in headers])
