"""The route table, which drives the access middleware, the generated documentation and the tests."""

import re
from collections.abc import Awaitable, Callable, Iterable
from functools import cached_property
from typing import Any, Final

import msgspec
from starlette.responses import Response

from flowfabric.contracts.schema import Form
from flowfabric.core.registry import result_type_of
from flowfabric.server.auth import Role
from flowfabric.server.permissions import roles_for

KIB: Final = 1_024
BODY_BYTES: Final = 64 * KIB
SIGNAL_BODY_BYTES: Final = 256 * KIB
EXECUTION_BODY_BYTES: Final = 1_024 * KIB
DATA_BODY_BYTES: Final = 4_096 * KIB

type Endpoint = Callable[[Any], Awaitable[Response]]
"""A route's function. It takes an ``ApiRequest`` (or a ``PageRequest``) and returns the response."""


class PlainText:
    """The marker type for a plain-text response in ``Route.statuses``."""


class PageText:
    """The marker type for an HTML, JavaScript or CSS response in ``Route.statuses``."""


class EventText:
    """The marker type for a stream of server-sent events in ``Route.statuses``."""


class ExportText:
    """The marker type for an export in ``Route.statuses``."""


class Parameter(msgspec.Struct, frozen=True):
    """The description and JSON Schema of a query parameter or header."""

    summary: str
    schema: dict[str, Any]
    required: bool = False
    repeatable: bool = False


class Route(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """An HTTP method and path, with the roles that may use it and the function that handles it.

    A token needs any one of ``roles``. A route with no roles requires no token.
    """

    method: str
    path: str
    roles: frozenset[Role]
    endpoint: Endpoint
    operation: str | None = None
    """The main operation that the route executes. The route's ``roles`` are derived from this operation."""
    summary: str = ""
    body: Any = None
    """The type of the request body. Fields that appear in the path may be omitted from the body."""
    is_body_optional: bool = False
    statuses: dict[int, Any] = {}
    """The response type for each success status, or None for an empty body."""
    query: dict[str, Parameter] = {}
    form: Form = Form.PUBLIC
    """The JSON format of the request and response bodies."""
    path_operations: Callable[[], dict[str, Any]] | None = None
    """A function that returns the command types that the route accepts, keyed by operation name.

    It is set only for a route whose path has an ``{operation}`` parameter.
    """
    body_bytes_max: int = 0
    fields: dict[str, tuple[str, ...]] = {}
    """The fields that a web page's form may submit, each with its allowed values, or ``()`` for any value.

    A name such as ``limit.*`` matches every field whose name starts with ``limit.``.
    """
    is_probe: bool = False
    """Whether the route is a health check, for which the host and origin checks are skipped.

    Such a route must therefore expose no data.
    """
    ignores_query: bool = False
    """Whether the route accepts and ignores any query string.

    Mail clients and health checkers append query parameters of their own.
    """
    ignores_members: bool = False
    """Whether unknown fields in a JSON body are ignored instead of rejected.

    This matters only for routes with ``Form.PLAIN``. Routes with ``Form.PUBLIC`` always ignore unknown
    fields.
    """

    @cached_property
    def is_page(self) -> bool:
        """Whether the route belongs to the web page, which uses sessions and forms, not tokens and JSON."""
        return self.path.startswith("/ui/")

    @cached_property
    def template(self) -> str:
        """The path as documented for clients, with shortened parameter names such as ``{id}``."""
        return PATH_FIELD.sub(lambda match: f"{{{_SHORT_NAMES.get(match[1], match[1])}}}", self.path)


PATH_FIELD: Final = re.compile(r"\{(\w+)\}")
_SHORT_NAMES: Final = {"execution_id": "id", "flow_id": "id", "budget_id": "id", "attempt_index": "idx"}


ROUTES: Final[list[Route]] = []


def whole_number(summary: str, minimum: int, maximum: int, *, required: bool = False) -> Parameter:
    """Describe an integer query parameter."""
    return Parameter(summary, {"type": "integer", "minimum": minimum, "maximum": maximum}, required=required)


def text(summary: str) -> Parameter:
    """Describe a string query parameter."""
    return Parameter(summary, {"type": "string"})


CURSOR: Final = text("the next_cursor of the previous page")


def route(
    method: str,
    path: str,
    operation: str | None,
    *,
    roles: Iterable[Role] | None = None,
    body_bytes_max: int | None = None,
    creates: bool = False,
    **fields: Any,
) -> Callable[[Endpoint], Endpoint]:
    """Register the decorated coroutine function as a route.

    The first line of the function's docstring becomes the route's summary in the generated documentation.

    Args:
        method: the HTTP method.
        path: the path, with path parameters in braces.
        operation: the main operation that the route executes. The route allows the roles that may execute
            this operation. If both ``operation`` and ``roles`` are None, the route needs no token.
        roles: a subset of the operation's roles, or the roles of a route that has no operation.
        body_bytes_max: the size limit of the body. Defaults to ``BODY_BYTES`` for POST, PUT and PATCH.
        creates: whether the route may respond with 201 as well as 200. Ignored if ``statuses`` is given.
        fields: other fields of ``Route``. ``statuses`` defaults to the result type of the ``body`` command.
    """
    allowed = route_roles(operation, roles)

    def register(endpoint: Endpoint) -> Endpoint:
        default = BODY_BYTES if method in ("POST", "PUT", "PATCH") else 0
        if "statuses" not in fields:
            fields["statuses"] = dict.fromkeys(
                (201, 200) if creates else (200,), result_type_of(fields["body"])
            )
        ROUTES.append(
            Route(
                method=method,
                path=path,
                roles=allowed,
                operation=operation,
                endpoint=endpoint,
                summary=(endpoint.__doc__ or "").strip().partition("\n")[0],
                body_bytes_max=default if body_bytes_max is None else body_bytes_max,
                **fields,
            )
        )
        return endpoint

    return register


def route_roles(operation: str | None, roles: Iterable[Role] | None = None) -> frozenset[Role]:
    """Return the roles that may use a route: its operation's roles, unless ``roles`` narrows them."""
    if operation is None:
        return frozenset(roles or ())
    permitted = roles_for(operation)
    allowed = permitted if roles is None else frozenset(roles)
    # Reject an empty set of roles too, because it would open the route to requests without a token.
    if not allowed or not allowed <= permitted:
        raise ValueError(f"A route for {operation} may only allow some of: {', '.join(sorted(permitted))}.")
    return allowed


def plain_route(
    method: str, path: str, operation: str | None, *, returns: Any = None, **fields: Any
) -> Callable[[Endpoint], Endpoint]:
    """Register a route that uses plain JSON, with bytes in base64. ``returns`` is its 200 response type."""
    return route(method, path, operation, **{"form": Form.PLAIN, "statuses": {200: returns}, **fields})
