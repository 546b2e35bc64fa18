"""Requests to one server: where it is, who we are to it, and what is sent again.

- A wrong address or token is refused before anything is sent.
- Requests that wait on the server have connections of their own. However many there are, commands
  find one.
- A request is sent again only where that may help, a bounded number of times.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import ssl
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import httpx

from flowfabric import errors
from flowfabric.remote.problems import RETRYABLE, error_of, error_of_fault, may_succeed_later
from flowfabric.util.addresses import is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TIMEOUT_S: Final = 60.0
RETRY_PAUSES_S: Final = (0.1, 0.4, 1.6)
"""How long the client waits at least before it sends a request again; after that it gives up."""
RETRY_AFTER_S_MAX: Final = 5.0
"""The longest that the client waits because a server asks for it."""
FOR_COMMANDS: Final = httpx.Limits(max_connections=100, max_keepalive_connections=20)
FOR_WAITING: Final = httpx.Limits(max_connections=None, max_keepalive_connections=20)
"""The server bounds them. A bound here would only have them wait for each other."""

_VISIBLE: Final = re.compile(r"[!-~]+")
_is_own_request: Final = ContextVar("flowfabric_own_request", default=False)

log = logging.getLogger("flowfabric.remote")


class Connection:
    """The HTTP clients for one server. A malformed address or token raises ``InvalidInput``."""

    def __init__(self, url: str, token: str | None, transport: httpx.AsyncBaseTransport | None) -> None:
        self.url = _checked_url(url)
        self._headers = {} if token is None else {"Authorization": f"Bearer {_checked_token(token)}"}
        self._transport = transport
        self._client: httpx.AsyncClient | None = None
        self._waiting_client: httpx.AsyncClient | None = None

    @property
    def is_open(self) -> bool:
        """Whether requests can be sent."""
        return self._client is not None

    def open(self) -> None:
        """Make ready. Nothing is sent yet."""
        logging.getLogger("httpx").addFilter(_lower_own_requests)
        address = urlsplit(self.url)
        is_local = is_loopback(address.hostname or "")
        if address.scheme == "http" and not is_local:
            log.warning(
                "what is sent to %s, tokens included, can be read on the way. Use https://.", self.url
            )
        # Loading the authorities is slow. Plain HTTP needs none, and gets a context that trusts nobody.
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
                trust_env=not is_local,  # a proxy does not lead back to this machine
                limits=limits,
            )
            for limits in (FOR_COMMANDS, FOR_WAITING)
        )

    async def close(self) -> None:
        """Let go of all connections. Doing so twice is harmless."""
        clients, self._client, self._waiting_client = (self._client, self._waiting_client), None, None
        for client in clients:
            if client is not None:
                await client.aclose()

    async def get(self, path: str, *fields: str, waits: bool = False, **query: str | int) -> dict[str, Any]:
        """Ask for a document that has these fields.

        Raises:
            StoreUnusable: it is none of a FlowFabric server.
            FlowFabricError: what the server answers instead, or that none came.
        """
        answer = await self.request("GET", path, waits=waits, params=query)
        found = _document_of(answer)
        if not isinstance(found, dict) or not found.keys() >= set(fields):
            raise errors.StoreUnusable(f"What answers at {self.url} is no FlowFabric server. Check the URL.")
        return found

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
        """Send a request, and again while that may help, a bounded number of times.

        Args:
            method: that of the request.
            path: where to.
            waits: whether the server may answer late.
            may_repeat: whether it may be sent again now. Commands may: their request ids make them act once.
            on_answer: is told the status of each answer.
            options: what ``httpx`` takes.

        Raises:
            FlowFabricError: what the server answers instead, or that no answer came.
        """
        error: errors.FlowFabricError = errors.Unavailable("The engine was stopped.")
        pauses = list(RETRY_PAUSES_S)
        while client := self._waiting_client if waits else self._client:  # it may be closed during a pause
            try:
                with _own_request():
                    answer = await client.request(method, path, **options)
            except httpx.HTTPError as fault:
                error, retry_after_s = error_of_fault(fault), 0.0
                may_help = not isinstance(error, errors.StoreTimeout)  # that request has had its time
            else:
                if on_answer is not None:
                    on_answer(answer.status_code)
                if answer.is_success:
                    return answer
                if answer.has_redirect_location:
                    there = urlsplit(str(answer.headers["location"]))
                    to = f"{there.scheme}://{there.hostname}"
                    raise errors.StoreUnusable(f"{self.url} sends requests on to {to}. Use that address.")
                body = _document_of(answer)
                error, retry_after_s = error_of(answer.status_code, body), _retry_after_s(answer)
                # Contention is for the caller to judge: the command may have to be another one now.
                may_help = answer.status_code in RETRYABLE and may_succeed_later(answer.status_code, body)
            if not (may_help and pauses and may_repeat()):
                break
            log.debug("%s failed, sending it again: %s", path, error)
            spread = 1 + random.random()  # noqa: S311 - spreads retries
            await asyncio.sleep(max(pauses.pop(0) * spread, retry_after_s))
        raise error


@contextmanager
def _own_request() -> Iterator[None]:
    token = _is_own_request.set(True)
    try:
        yield
    finally:
        _is_own_request.reset(token)


def _lower_own_requests(record: logging.LogRecord) -> bool:
    """Turn the INFO line that httpx logs for each of our requests into a DEBUG line. Others keep theirs."""
    if record.levelno != logging.INFO or not _is_own_request.get():
        return True
    record.levelno, record.levelname = logging.DEBUG, "DEBUG"
    return logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


def _checked_url(text: str) -> str:
    """The address of a server without surrounding whitespace. Credentials and queries are refused."""
    shown, rule = "", "the address of a server, such as https://flows.example"
    with suppress(ValueError, httpx.InvalidURL):
        url = urlsplit(text.strip())
        shown = f"{url.scheme}://{url.netloc.rpartition('@')[2]}{url.path}"
        if url.username is not None:
            rule = "no user and no password: a server knows whom it serves by a token, in FF_TOKEN"
        elif url.query or url.fragment:
            rule = "nothing behind the path of a server"
        elif url.scheme in ("http", "https") and url.port != 0 and httpx.URL(shown).host:
            return shown
    raise errors.InvalidInput(field="url", value=shown and repr(shown), rule=rule)


def _checked_token(text: str) -> str:
    """A token without byte order mark or surrounding whitespace. The error never repeats it."""
    token = text.strip("\ufeff \t\r\n")
    if not _VISIBLE.fullmatch(token):
        raise errors.InvalidInput(
            field="token",
            rule="one word of visible ASCII characters, as `flowfabric new-token` prints it; see FF_TOKEN",
        )
    return token


def _retry_after_s(answer: httpx.Response) -> float:
    """How long the server wants to be left alone, within bounds."""
    text = answer.headers.get("retry-after", "")
    return min(float(text), RETRY_AFTER_S_MAX) if text.isascii() and text.isdigit() else 0.0


def _document_of(answer: httpx.Response) -> Any:
    try:
        return answer.json()
    except ValueError:
        return None
