"""Keeping all digits of a JSON number that becomes a ``Decimal``.

Pydantic parses every number with a fraction as a float, and msgspec does so for the models nested in its own
types. Both read a ``Decimal`` exactly from a string, so a number that a float would change is quoted first.
Other numbers stay as they are, because a validator may expect a number.
"""

import itertools
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from types import NoneType
from typing import Any, Final, NamedTuple

from flowfabric.codec.json_form import is_pydantic, is_root_model
from flowfabric.codec.type_shapes import Form, Shape, shape_of, subclasses_of

_MAY_BE_ROUNDED: Final = re.compile(rb"[\d.]{17}|[\d.]{16}[eE]|\d[eE][-+]?\d{3}")
"""A quick test: a float keeps every number of 15 digits whose exponent has at most two."""
_STRING_OR_NUMBER: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"|(-?\d[\d.eE+-]*+)', re.DOTALL)


class _Number(NamedTuple):
    """A parsed number, and how many numbers precede it in its document."""

    position: int
    is_rounded: bool


def with_quoted_decimals(data: bytes, shape: Shape) -> bytes:
    """Return a document in which the numbers that must reach a ``Decimal`` unrounded are strings.

    The document's whitespace, which may hold marks, is kept. Invalid JSON is returned unchanged.
    """
    if not _MAY_BE_ROUNDED.search(data):
        return data
    parsed = itertools.count()
    try:
        document = json.loads(
            data,
            parse_int=lambda _: _Number(next(parsed), is_rounded=False),
            parse_float=lambda text: _Number(next(parsed), Decimal(repr(float(text))) != Decimal(text)),
        )
    except ValueError, ArithmeticError:
        return data
    positions, written = set(_decimal_positions(document, [shape])), itertools.count()

    def quoted(token: re.Match[bytes]) -> bytes:
        return b'"%b"' % token[0] if token[1] and next(written) in positions else token[0]

    return _STRING_OR_NUMBER.sub(quoted, data) if positions else data


def _decimal_positions(value: Any, shapes: list[Shape]) -> Iterator[int]:
    """Yield the positions of the rounded numbers that all of the candidate types read as a ``Decimal``."""
    members = [member for shape in shapes for member in shape.members]
    for member in members:
        if member.form is Form.RECORD and is_root_model(member.origin):
            members += [root for root in member.fields[0].shape.members if root not in members]
    if isinstance(value, _Number):
        kinds = {member.origin for member in members if member.form in (Form.SCALAR, Form.ANY)}
        if value.is_rounded and kinds - {NoneType, None, int, bool} == {Decimal}:
            yield value.position
    elif isinstance(value, (dict, list)) and members:
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(part, (dict, list)) or (isinstance(part, _Number) and part.is_rounded):
                inner = [shape for member in members for shape in _shapes_at(member, key)]
                yield from _decimal_positions(part, list(dict.fromkeys(inner)))


def _shapes_at(shape: Shape, key: str | int) -> Iterator[Shape]:
    """Yield the types that an array's item or an object's member has, if the whole is of a given type."""
    if shape.form is (Form.MAPPING if isinstance(key, str) else Form.ARRAY):
        yield shape.arguments[-1]
    subclasses = subclasses_of(shape.origin) if shape.form is Form.RECORD else []
    for record in (shape, *map(shape_of, subclasses)):
        with suppress(NameError):
            yield from (
                field.shape
                for field in record.fields
                if str(key) in (field.key, field.name, *_aliases(record.origin, field.name))
            )


def _aliases(kind: Any, name: str) -> list[Any]:
    if not is_pydantic(kind):
        return []
    alias = kind.model_fields[name].validation_alias
    return list(getattr(alias, "choices", [alias]))
