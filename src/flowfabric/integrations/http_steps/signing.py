"""Finding the credentials that a client's ``auth`` adds to a request, without sending that request."""

import inspect
import uuid
from collections.abc import Callable
from contextlib import aclosing, closing, suppress
from types import ModuleType
from typing import Any, Final

from flowfabric.integrations.http_steps.identities import is_guessable
from flowfabric.reruns.sync.threads import run_in_thread

OWN_REQUESTS_MAX: Final = 5
"""How many requests an ``auth`` flow may make for a token. After that, the request stays without one."""


class Signer:
    """The ``auth`` of one request.

    Attributes:
        original: the request.
        request: a copy of the request. It has the credentials of Basic authentication already.
        flow: the object or function behind any other ``auth``, whose credentials are unknown until it runs.
    """

    def __init__(
        self,
        library: ModuleType,
        client: Any,
        request: Any,
        options: dict[str, Any],
        send: Callable[..., Any],
    ) -> None:
        self.original, self._send = request, send
        self._is_blocking = isinstance(client, library.Client)
        given = options.get("auth", library.USE_CLIENT_DEFAULT)
        self._auth = auth = client._build_request_auth(request, given)  # noqa: SLF001 - no public way
        self.request = library.Request(
            request.method, request.url, headers=request.headers, stream=library.ByteStream(request.content)
        )
        self.request.read()
        self._address = _address_of(request)
        self.flow = None
        if type(auth) in (library.Auth, library.BasicAuth):
            next(auth.auth_flow(self.request))
        else:
            self.flow = getattr(auth, "_func", auth)

    def flow_id(self, flows: dict[int, tuple[Any, str]]) -> str:
        """Return a text that stands for the flow, given the flows that the run has used.

        It is the same in other runs only for an object that has nothing but plain attributes.
        """
        if self.flow is None:
            return ""
        owner = getattr(self.flow, "__self__", self.flow)
        return flows.setdefault(id(owner), (owner, _plain_state_of(owner) or uuid.uuid4().hex))[1]

    async def signed(self) -> Any:
        """Run the flow until it would send the request, and return that request."""
        if self._is_blocking:
            return await run_in_thread(self._signed_blocking, name="flowfabric-http")
        async with aclosing(self._auth.async_auth_flow(self.request)) as flow:
            with suppress(StopAsyncIteration):
                request = await anext(flow)
                for _ in range(OWN_REQUESTS_MAX):
                    if self._is_original(request):
                        return request
                    request = await flow.asend(await self._send(request, auth=None))
        return self.request

    def _signed_blocking(self) -> Any:
        with closing(self._auth.sync_auth_flow(self.request)) as flow, suppress(StopIteration):
            request = next(flow)
            for _ in range(OWN_REQUESTS_MAX):
                if self._is_original(request):
                    return request
                request = flow.send(self._send(request, auth=None))
        return self.request

    def _is_original(self, request: Any) -> bool:
        return request is self.request or _address_of(request) == self._address


def _plain_state_of(flow: Any) -> str:
    """Describe an object by its class and attributes, unless one is not plain or may be a short password."""
    state = {} if inspect.isfunction(flow) else getattr(flow, "__dict__", {})
    for name, value in state.items():
        if not isinstance(value, str | bytes | int | None) or is_guessable(name, str(value)):
            return ""
    return ascii((type(flow).__qualname__, state)) if state else ""


def _address_of(request: Any) -> tuple[str, str]:
    return request.method, request.url.path
