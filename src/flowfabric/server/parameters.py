"""Validation of query parameters, form fields and headers.

Undeclared or repeated parameters and fields are rejected, as are conflicting values for certain headers.
"""

import difflib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final
from urllib.parse import parse_qsl

from flowfabric.server.problems import refused
from flowfabric.server.routing import Route

SINGLE_HEADERS: Final = frozenset(
    {b"content-type", b"flowfabric-namespace", b"host", b"idempotency-key", b"last-event-id", b"origin"}
)
"""Headers that must not be repeated, because a proxy and the server might read different values."""
MAY_BE_EMPTY: Final = frozenset({"after", "cursor", "from", "reason", "to", "wait"})
"""The query parameters whose value may be empty.

For any other parameter, an empty value is rejected. It usually comes from an unset variable in the caller's
script, and as a filter it would match everything.
"""


def check_headers(headers: Iterable[tuple[bytes, bytes]]) -> None:
    """Reject a request that repeats one of ``SINGLE_HEADERS`` with different values."""
    names = Counter(name for name, _ in set(map(tuple, headers)) if name in SINGLE_HEADERS)
    for name, count in names.items():
        if count > 1:
            raise refused(400, f"invalid headers: send {name.decode()} at most once")


def check_query(route: Route, query: bytes) -> None:
    """Reject a query string with an unknown, repeated or unexpectedly empty parameter."""
    if route.ignores_query:
        return
    parameters = _decoded(query, "query", [name for name, one in route.query.items() if one.repeatable])
    for name, value in parameters.items():
        if name not in route.query:
            raise _unknown("query", name, route.query)
        # An integer parameter needs no check for an empty value, because query_number() rejects that later.
        is_number = route.query[name].schema.get("type") == "integer"
        if not (value or is_number or route.is_page or name in MAY_BE_EMPTY):
            raise refused(400, f"invalid query: {name} is empty; give it a value, or leave it out")


def read_form(fields: Mapping[str, tuple[str, ...]], body: bytes) -> dict[str, str]:
    """Parse a URL-encoded form, and validate it against the route's declared ``fields``.

    Raises:
        Refused: a field is unknown or repeated, or its value is not one of the allowed choices.
    """
    form = _decoded(body, "form")
    for name, value in form.items():
        choices = fields.get(name, fields.get(f"{name.partition('.')[0]}.*"))
        if choices is None:
            raise _unknown("form", name, fields)
        if choices and value not in choices:
            raise refused(400, f"invalid form: {name} must be one of {', '.join(choices)}")
    return form


def _decoded(data: bytes, source: str, repeatable: Collection[str] = ()) -> dict[str, str]:
    try:
        pairs = parse_qsl(data.decode(), keep_blank_values=True, errors="strict")
    except UnicodeError:
        raise refused(400, f"invalid {source}: it is not UTF-8") from None
    values = dict(pairs)
    if len(values) < len(pairs) and any(
        count > 1 and name not in repeatable for name, count in Counter(name for name, _ in pairs).items()
    ):
        raise refused(400, f"invalid {source}: send each parameter at most once")
    return values


def _unknown(source: str, name: str, known: Collection[str]) -> Exception:
    suggestions = difflib.get_close_matches(name[:64], known, n=1)
    hint = (
        f"did you mean {suggestions[0]}?" if suggestions else f"it takes {', '.join(sorted(known)) or 'none'}"
    )
    return refused(400, f"invalid {source}: this route has no parameter {name[:64]!r}; {hint}")
