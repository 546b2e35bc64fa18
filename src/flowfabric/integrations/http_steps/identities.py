"""The identity of a request, by which a re-run finds its response. It consists of plain hashes.

- The method, host and path are a part of the step's name, so a response never goes to another address.
- The query and body are the step's arguments. A deployment may change them, but they are never swapped.
- The other headers and the credentials are its traits, which matter only in a handler's own threads.

In such threads, a re-run waits two seconds for each header that differs from the recorded request's, in case
another thread's request matches better. It then uses the recorded response, unless the header names an
account. If equal requests cannot be told apart, a GET is sent again, and a POST holds the run back.
"""

import hashlib
import re
from collections.abc import Container
from dataclasses import dataclass
from typing import Any, Final

from flowfabric.integrations.http_steps.credentials import (
    ROUTING_COOKIES,
    basic_login,
    cookies_of,
    encoded,
    is_credential_parameter,
)
from flowfabric.integrations.http_steps.slices import in_slices
from flowfabric.task.integration import Traits
from flowfabric.util.redaction import is_secret_name

_OPERATION: Final = re.compile(r"[/:]([a-z_]{1,20}(?:[A-Z][a-z]{2,10}){0,3})/?$")
_BOUNDARY: Final = re.compile(r'boundary="?([^";]+)')
_RANDOM_CACHE_KEY: Final = re.compile(rb'"agents-sdk:run:[0-9a-f]{32}"')
"""The ``prompt_cache_key`` that the OpenAI Agents SDK draws for each of its runs."""
_SELECTING_HEADERS: Final = ("accept", "accept-language", "range", "soapaction", "x-amz-target")
"""The headers that select the content of a response, as a query does."""
_INCIDENTAL_HEADERS: Final = re.compile(
    r"host|connection|user-agent|accept-encoding|content-(?:length|type)|cookie|b3|baggage|trace(?:parent|state)"
    r"|(?:x-stainless|x-b3|x-datadog|amz-sdk)-.*|newrelic|x-amz-content-sha256|x-cloud-trace-context"
    r"|(?:.*-)?(?:request-id|correlation-id|trace|trace-id|nonce|signature)|(?:x-amz-|x-ms-|x-)?(?:date|timestamp)"
)
"""The headers that describe one transmission. They tell no requests apart."""
_INCIDENTAL_VALUES: Final = re.compile(r"\Astainless-python-retry-.*|/\w+/[\w/-]+/aws4_request,.*")
_ACCOUNT_NAME: Final = re.compile(
    r"\b(?:account|tenant|org|organi[sz]ation|project|workspace|customer|merchant|shop|user)(?:-id)?\Z"
)
_PASSWORD_NAME: Final = re.compile(r"passw|pwd|passphrase", re.IGNORECASE)
_AUTHENTICATING_NAME: Final = re.compile(
    r"api.?key|access.?(?:key|token)|auth|credential|secret|security|passw|pwd|passphrase", re.IGNORECASE
)
GUESSABLE_CHARS_MAX: Final = 19


@dataclass(frozen=True, kw_only=True)
class Identity:
    """The stored traces of one request.

    Attributes:
        label: a name such as ``POST completions``. Other parts of a path may be secret, as in webhooks.
        name: the step's name.
        address: a hash of the method, host and path.
        content: a hash of the query and body, without anything that may be a credential.
        fingerprint: the same hash, but with the parameters that are credentials only in some APIs.
        may_vary: whether the request has such parameters.
    """

    label: str
    name: str
    address: str
    content: str
    fingerprint: str
    may_vary: bool = False


async def identity_of(request: Any) -> Identity:
    """Return the identity of a request whose body has been read."""
    label, address = label_of(request), address_of(request)
    query = sorted(request.url.params.multi_items(), key=lambda item: item[0])
    plain = [item for item in query if not is_credential_parameter(item[0])]
    headers = [request.headers.get(name) for name in _SELECTING_HEADERS]
    digest = hashlib.blake2b(ascii((plain, headers)).encode(), digest_size=8)
    body, start, omitted = request.content, 0, _random_part_of(request)
    while start < len(body):
        end = found if omitted and (found := body.find(omitted, start)) >= 0 else len(body)
        await in_slices(digest.update, memoryview(body)[start:end])
        start = end + len(omitted)
    content = digest.hexdigest()
    doubtful = [item for item in query if _may_be_data(item[0])]
    digest.update(ascii(doubtful).encode())
    return Identity(
        label=label,
        name=f"{label} {address[:8]}",
        address=address,
        content=content,
        fingerprint=digest.hexdigest(),
        may_vary=bool(doubtful),
    )


def traits_of(request: Any, flow_id: str, routing_cookies: Container[tuple[str, str]] = ()) -> Traits:
    """Return the hashes of all that may select a request's response, and is not in its ``content``."""
    values = {
        f"cookie {name}": value
        for name, value in cookies_of(request)
        if name not in ROUTING_COOKIES and (name, value) not in routing_cookies
    }
    for name in filter(is_credential_parameter, request.url.params):
        values[f"parameter {name}"] = ",".join(request.url.params.get_list(name))
    for name, value in request.headers.items():
        if login := basic_login(value):
            values[f"header {name}"], values[f"header {name} password"] = login
        elif not (name in _SELECTING_HEADERS or _INCIDENTAL_HEADERS.fullmatch(name)):
            values[f"header {name}"] = _INCIDENTAL_VALUES.sub("", value)
    if flow_id:
        values["the object in auth="] = flow_id
    return frozenset(
        (name, hashlib.blake2b(encoded(f"{request.url.host} {value}"), digest_size=8).hexdigest())
        for name, value in values.items()
        if not is_guessable(name, value)
    )


def is_guessable(name: str, value: str) -> bool:
    """Return whether a value is a password that could be found from its hash."""
    return len(value) <= GUESSABLE_CHARS_MAX and _PASSWORD_NAME.search(name) is not None


def is_account(trait: str) -> bool:
    """Return whether a request's trait is a header that names an account, such as ``Stripe-Account``."""
    place, _, name = trait.partition(" ")
    return place == "header" and not is_secret_name(name) and _ACCOUNT_NAME.search(name) is not None


def _random_part_of(request: Any) -> bytes:
    """Return the part of a body that a library draws at random, or no bytes. It must not count as drift."""
    if boundary := boundary_of(request):
        return boundary
    cache_key = _RANDOM_CACHE_KEY.search(request.content)
    return b"" if cache_key is None else cache_key[0]


def _may_be_data(parameter: str) -> bool:
    """Return whether a parameter is a credential only in some APIs, as ``key`` and ``device_token`` are."""
    return is_credential_parameter(parameter) and not _AUTHENTICATING_NAME.search(parameter)


def label_of(request: Any) -> str:
    """Return a request's method, with the last part of its path if that names an operation."""
    operation = _OPERATION.search(request.url.path)
    return f"{request.method} {operation[1] if operation else 'request'}"


def address_of(request: Any) -> str:
    """Return a hash of a request's method, host and path."""
    url = request.url
    address = ascii((request.method, url.netloc, url.raw_path.partition(b"?")[0]))
    return hashlib.blake2b(address.encode(), digest_size=8).hexdigest()


def boundary_of(request: Any) -> bytes:
    """Return the boundary of a multipart body, or no bytes."""
    boundary = _BOUNDARY.search(request.headers.get("content-type", ""))
    return b"" if boundary is None else encoded(boundary[1])
