"""Query parameters, form fields and headers: each is declared by its route and given once, or refused."""

from __future__ import annotations

import difflib
from collections import Counter
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl

from flowfabric.server.problems import refused

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from flowfabric.server.routing import Route

SINGLE_HEADERS: Final = frozenset(
    {b"content-type", b"flowfabric-namespace", b"host", b"idempotency-key", b"last-event-id", b"origin"}
)
"""Headers that decide something. Of two, a proxy may have read the other one."""
MAY_BE_EMPTY: Final = frozenset({"after", "cursor", "from", "reason", "to", "wait"})
"""An empty value of any other parameter is mostly an unset variable, and would select everything."""


def check_headers(headers: Iterable[tuple[bytes, bytes]]) -> None:
    """Refuse a header that is repeated with another value."""
    names = Counter(name for name, _ in set(map(tuple, headers)) if name in SINGLE_HEADERS)
    for name, count in names.items():
        if count > 1:
            raise refused(400, f"invalid headers: send {name.decode()} at most once")


def check_query(route: Route, query: bytes) -> None:
    """Refuse a query that the route would not apply whole."""
    if route.ignores_query:
        return
    given = _decoded(query, "query")
    for name, value in given.items():
        if name not in route.query:
            raise _unknown("query", name, route.query)
        is_number = route.query[name].schema.get("type") == "integer"  # whoever reads it refuses an empty one
        if not (value or is_number or route.is_page or name in MAY_BE_EMPTY):
            raise refused(400, f"invalid query: {name} is empty; give it a value, or leave it out")


def read_form(fields: Mapping[str, tuple[str, ...]], body: bytes) -> dict[str, str]:
    """Return the fields of a URL-encoded form, given those that its route declares.

    Raises:
        Refused: a field is unknown or repeated, or its value is none of its choices.
    """
    given = _decoded(body, "form")
    for name, value in given.items():
        choices = fields.get(name, fields.get(f"{name.partition('.')[0]}.*"))
        if choices is None:
            raise _unknown("form", name, fields)
        if choices and value not in choices:
            raise refused(400, f"invalid form: {name} must be one of {', '.join(choices)}")
    return given


def _decoded(data: bytes, what: str) -> dict[str, str]:
    try:
        pairs = parse_qsl(data.decode(), keep_blank_values=True, errors="strict")
    except UnicodeError:
        raise refused(400, f"invalid {what}: it is not UTF-8") from None
    given = dict(pairs)
    if len(given) < len(pairs):
        raise refused(400, f"invalid {what}: each parameter at most once")
    return given


def _unknown(what: str, name: str, known: Collection[str]) -> Exception:
    meant = difflib.get_close_matches(name[:64], known, n=1)
    hint = f"did you mean {meant[0]}?" if meant else f"it takes {', '.join(sorted(known)) or 'none'}"
    return refused(400, f"invalid {what}: this route has no parameter {name[:64]!r}; {hint}")
