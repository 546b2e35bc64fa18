"""What a route is: one row with everything that the access middleware, the documents and the tests need."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from flowfabric.contracts.schema import Form
from flowfabric.core.registry import result_type_of
from flowfabric.server.auth import Role
from flowfabric.server.permissions import roles_for

if TYPE_CHECKING:
    from starlette.responses import Response


KIB: Final = 1_024
BODY_BYTES: Final = 64 * KIB
SIGNAL_BODY_BYTES: Final = 256 * KIB
EXECUTION_BODY_BYTES: Final = 1_024 * KIB
DATA_BODY_BYTES: Final = 4_096 * KIB

Answer: TypeAlias = "Callable[[Any], Awaitable[Response]]"
"""It is given a ``Call``, which knows its route."""


class PlainText:
    """Stands for an answer that is plain text."""


class PageText:
    """Stands for an answer that is a part of a web page."""


class EventText:
    """Stands for an answer that is a stream of server-sent events."""


class Parameter(msgspec.Struct, frozen=True):
    """A query parameter: what it means, its schema, and whether it has to be there."""

    summary: str
    schema: dict[str, Any]
    required: bool = False


class Route(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A method and a path, the role it needs, and the function that answers.

    One of ``roles`` is needed; there are none for the few routes that are open to everybody.
    """

    method: str
    path: str
    roles: frozenset[Role]
    answer: Answer
    operation: str | None = None
    """The main operation that the route executes, from which ``roles`` is derived."""
    summary: str = ""
    body: Any = None
    """The type that the body describes; the fields that are in the path need not be in the body."""
    statuses: dict[int, Any] = {}
    """What a success answers with, by status; None for an empty body."""
    query: dict[str, Parameter] = {}
    form: Form = Form.PUBLIC
    """How body and answer are written."""
    path_operations: Callable[[], dict[str, Any]] | None = None
    """The commands of a route that names an operation in its path."""
    body_bytes_max: int = 0
    fields: dict[str, tuple[str, ...]] = {}
    """The fields of a page's form, each with its choices if it has any. ``limit.*`` stands for a family."""
    is_probe: bool = False
    """Whether it answers under any host name and to any origin, as health checks need. It tells no data."""
    ignores_query: bool = False
    """Whether any query is let through: it selects nothing, and mail programs and probes append their own."""
    ignores_members: bool = False
    """Whether a plain JSON body may have unknown members. In the public form it always may."""

    @cached_property
    def is_page(self) -> bool:
        """Whether it belongs to the web page, which has sessions and forms instead of tokens and JSON."""
        return self.path.startswith("/ui/")

    @cached_property
    def template(self) -> str:
        """The path as clients know it, with short names for what varies."""
        return PATH_FIELD.sub(lambda found: f"{{{_SHORT.get(found[1], found[1])}}}", self.path)


PATH_FIELD: Final = re.compile(r"\{(\w+)\}")
_SHORT: Final = {"execution_id": "id", "flow_id": "id", "budget_id": "id", "attempt_index": "idx"}


ROUTES: Final[list[Route]] = []


def whole_number(summary: str, least: int, most: int, *, required: bool = False) -> Parameter:
    """A query parameter that is a whole number."""
    return Parameter(summary, {"type": "integer", "minimum": least, "maximum": most}, required=required)


def text(summary: str) -> Parameter:
    """A query parameter that is any text."""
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
) -> Callable[[Answer], Answer]:
    """Register the decorated coroutine function as a route. Its docstring's first line is the summary.

    Args:
        method: the HTTP method.
        path: the path, with path parameters in braces.
        operation: the main operation that the route executes. The permissions table gives its roles.
            With None and no ``roles``, the route needs no token.
        roles: a subset of the operation's roles, or the roles of a route that has no operation.
        body_bytes_max: the size limit of the body. Defaults to ``BODY_BYTES`` for POST, PUT and PATCH.
        creates: whether the route may respond with 201 as well as 200. Ignored if ``statuses`` is given.
        fields: other fields of ``Route``. ``statuses`` defaults to the result type of the ``body`` command.
    """
    allowed = route_roles(operation, roles)

    def register(answer: Answer) -> Answer:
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
                answer=answer,
                summary=(answer.__doc__ or "").strip().partition("\n")[0],
                body_bytes_max=default if body_bytes_max is None else body_bytes_max,
                **fields,
            )
        )
        return answer

    return register


def route_roles(operation: str | None, roles: Iterable[Role] | None = None) -> frozenset[Role]:
    """Return the roles that may use a route: its operation's roles, unless ``roles`` narrows them."""
    if operation is None:
        return frozenset(roles or ())
    permitted = roles_for(operation)
    allowed = permitted if roles is None else frozenset(roles)
    # An empty set would open the route to requests without a token.
    if not allowed or not allowed <= permitted:
        raise ValueError(f"A route for {operation} may only allow some of: {', '.join(sorted(permitted))}.")
    return allowed


def plain_route(
    method: str, path: str, operation: str | None, *, answers: Any = None, **fields: Any
) -> Callable[[Answer], Answer]:
    """Register a route that speaks plain JSON, with bytes in base64. It ``answers`` a type with 200."""
    return route(method, path, operation, **{"form": Form.PLAIN, "statuses": {200: answers}, **fields})
