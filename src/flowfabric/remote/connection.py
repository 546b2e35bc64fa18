"""The HTTP connection to one server: its URL, authentication and retries.

- A malformed URL or token is rejected before anything is sent.
- Long polls use their own connection pool, so that they can never starve commands of connections.
- A request is retried only if a retry could succeed, and only a limited number of times.
"""

import asyncio
import logging
import random
import re
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final
from urllib.parse import urlsplit

import httpx

from flowfabric import errors
from flowfabric.remote.problems import RETRYABLE, error_of, error_of_fault, may_succeed_later
from flowfabric.util.addresses import is_loopback, scheme_only
from flowfabric.util.forks import close_in_children
from flowfabric.util.retry_after import retry_after_ms
from flowfabric.util.user_warnings import warn
from flowfabric.util.version import installed_version
from flowfabric.util.warning_codes import Code

TIMEOUT_S: Final = 60.0
RETRY_PAUSES_S: Final = (0.1, 0.4, 1.6)
"""The minimum pause before each retry of a request. The client gives up after the last retry."""
RETRY_AFTER_S_MAX: Final = 5.0
"""The longest ``Retry-After`` delay that the client honours."""
FOR_COMMANDS: Final = httpx.Limits(max_connections=100, max_keepalive_connections=20)
FOR_WAITING: Final = httpx.Limits(max_connections=None, max_keepalive_connections=20)
"""The connection pool limits for long polls.

The number of connections is unlimited: the server already limits concurrent long polls, and a limit in the
client would only make them queue.
"""

_VISIBLE: Final = re.compile(r"[!-~]+")
_is_own_request: Final = ContextVar("flowfabric_own_request", default=False)

log = logging.getLogger("flowfabric.remote")


class Connection:
    """The HTTP clients for one server. A malformed address or token raises ``InvalidInput``."""

    def __init__(self, url: str, token: str | None, transport: httpx.AsyncBaseTransport | None) -> None:
        self.url = _checked_url(url)
        self._headers = {"User-Agent": f"flowfabric/{installed_version()}"}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {_checked_token(token)}"
        self._transport = transport
        self._client: httpx.AsyncClient | None = None
        self._waiting_client: httpx.AsyncClient | None = None

    @property
    def is_open(self) -> bool:
        """Whether requests can be sent."""
        return self._client is not None

    def open(self) -> None:
        """Create the HTTP clients, without sending anything."""
        logging.getLogger("httpx").addFilter(_lower_own_requests)
        address = urlsplit(self.url)
        is_local = is_loopback(address.hostname or "")
        if address.scheme == "http" and not is_local:
            warn(
                log,
                Code.TRAFFIC_UNENCRYPTED,
                f"traffic to {self.url} is unencrypted, so API tokens and other data can be read on the way "
                "to the server",
                "Use an https:// URL",
            )
        # Loading CA certificates is slow. Plain HTTP needs none, so it gets an empty trust store.
        trusted = (
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if address.scheme == "http"
            else httpx.create_ssl_context()
        )
        self._client, self._waiting_client = (
            httpx.AsyncClient(
                base_url=self.url,
                headers=self._headers,
                timeout=TIMEOUT_S,
                transport=self._transport,
                verify=trusted,
                # Ignore proxy settings for a local server: a proxy could not reach our loopback address.
                trust_env=not is_local,
                limits=limits,
            )
            for limits in (FOR_COMMANDS, FOR_WAITING)
        )

    async def close(self) -> None:
        """Close all connections. This method is idempotent."""
        clients, self._client, self._waiting_client = (self._client, self._waiting_client), None, None
        for client in clients:
            if client is not None:
                await client.aclose()

    async def get(
        self,
        path: str,
        *fields: str,
        waits: bool = False,
        repeats: bool = False,
        query: dict[str, str | int] | None = None,
        headers: dict[str, bytes] | None = None,
    ) -> dict[str, Any]:
        """Fetch a JSON object and check that it has the given fields. ``repeats`` allows retries.

        Raises:
            StoreUnusable: the response does not come from a FlowFabric server.
            FlowFabricError: the server returned an error or did not respond.
        """
        response = await self.request(
            "GET", path, waits=waits, may_repeat=lambda: repeats, params=query, headers=headers or {}
        )
        document = _document_of(response)
        if not isinstance(document, dict) or not document.keys() >= set(fields):
            raise errors.StoreUnusable(
                f"The service at {self.url} is not a FlowFabric server. Check the URL."
            )
        return document

    async def request(
        self,
        method: str,
        path: str,
        *,
        waits: bool = False,
        may_repeat: Callable[[], bool] = lambda: False,
        on_answer: Callable[[int], None] | None = None,
        **options: Any,
    ) -> httpx.Response:
        """Send a request, retrying transient failures a limited number of times.

        Args:
            method: the HTTP method.
            path: the request path.
            waits: whether this is a long poll, which uses a separate connection pool.
            may_repeat: returns whether a retry is allowed now. Request ids make commands safe to retry.
            on_answer: a callback that receives the status of each response.
            options: further arguments for ``httpx``.

        Raises:
            FlowFabricError: the server returned an error or did not respond.
        """
        error: errors.FlowFabricError = errors.Unavailable("The engine was stopped.")
        pauses = list(RETRY_PAUSES_S)
        # Look up the HTTP client for each try, because the connection may be closed between retries.
        while client := self._waiting_client if waits else self._client:
            try:
                with _own_request():
                    response = await client.request(method, path, extensions={"trace": _on_event}, **options)
            except httpx.HTTPError as fault:
                error, retry_after_s = error_of_fault(fault), 0.0
                # Do not retry after a timeout, because the caller has already waited for the full time limit.
                may_help = not isinstance(error, errors.StoreTimeout)
            else:
                if on_answer is not None:
                    on_answer(response.status_code)
                if response.is_success:
                    return response
                if response.has_redirect_location:
                    location = urlsplit(str(response.headers["location"]))
                    target = f"{location.scheme}://{location.hostname}"
                    raise errors.StoreUnusable(
                        f"{self.url} redirects to {target}. Use that address as the server URL."
                    )
                body = _document_of(response)
                error, retry_after_s = error_of(response.status_code, body), _retry_after_s(response)
                # Contention errors are not retried here, since the caller may need to send another command.
                may_help = response.status_code in RETRYABLE and may_succeed_later(response.status_code, body)
            if not (may_help and pauses and may_repeat()):
                break
            log.debug("%s failed, sending it again: %s", path, error)
            jitter = 1 + random.random()  # noqa: S311 - jitter, not cryptography
            await asyncio.sleep(max(pauses.pop(0) * jitter, retry_after_s))
        raise error


async def _on_event(name: str, details: dict[str, Any]) -> None:
    """Keep each new connection from forked processes. httpx calls this at every stage of a request."""
    if name.endswith(".connect_tcp.complete"):
        close_in_children(details["return_value"].get_extra_info("socket").fileno())


@contextmanager
def _own_request() -> Iterator[None]:
    token = _is_own_request.set(True)
    try:
        yield
    finally:
        _is_own_request.reset(token)


def _lower_own_requests(record: logging.LogRecord) -> bool:
    """Demote httpx's INFO line for each FlowFabric request to DEBUG. Other requests are unaffected."""
    if record.levelno != logging.INFO or not _is_own_request.get():
        return True
    record.levelno, record.levelname = logging.DEBUG, "DEBUG"
    return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


def _checked_url(text: str) -> str:
    """Validate a server URL and strip surrounding whitespace. Credentials and queries are rejected."""
    rule = "the address of a server, such as https://flows.example"
    with suppress(ValueError, httpx.InvalidURL):
        url = urlsplit(text.strip())
        address = f"{url.scheme}://{url.netloc}{url.path}"
        if url.username is not None:
            rule = "no user and no password: a server authenticates by the token in FF_TOKEN"
        elif url.query or url.fragment:
            rule = "a server URL without a query or fragment"
        elif url.scheme in ("http", "https") and url.port != 0 and httpx.URL(address).host:
            return address
    raise errors.InvalidInput(field="url", value=repr(scheme_only(text)), rule=rule)


def _checked_token(text: str) -> str:
    """Validate a token and strip any byte-order mark and whitespace. The error never includes the token."""
    token = text.strip("\ufeff \t\r\n")
    if not _VISIBLE.fullmatch(token):
        raise errors.InvalidInput(
            field="token",
            rule="one word of visible ASCII characters, as `flowfabric new-token` prints it; see FF_TOKEN",
        )
    return token


def _retry_after_s(response: httpx.Response) -> float:
    """Return the response's ``Retry-After`` delay in seconds, capped at ``RETRY_AFTER_S_MAX``."""
    delay_ms = retry_after_ms(response.headers.get("retry-after", ""), time.time() * 1_000)
    return min((delay_ms or 0) / 1_000, RETRY_AFTER_S_MAX)


def _document_of(response: httpx.Response) -> Any:
    try:
        return response.json()
    except ValueError:
        return None
