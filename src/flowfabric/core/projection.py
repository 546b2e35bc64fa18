"""Making what a reader is shown from a record that has most of its fields under the same names."""

from __future__ import annotations

from typing import TypeVar

import msgspec

S = TypeVar("S", bound=msgspec.Struct)


def project(kind: type[S], source: object, /, **fields: object) -> S:
    """A struct with these fields, and the source's attributes for all its others.

    No field falls back to its default, so renaming one on either side cannot go unnoticed.

    >>> Point = msgspec.defstruct("Point", ["real", ("name", str, "")])
    >>> project(Point, 2 + 3j, name="a")
    Point(real=2.0, name='a')
    >>> project(Point, 2 + 3j)
    Traceback (most recent call last):
    AttributeError: 'complex' object has no attribute 'name'
    """
    copied = {name: getattr(source, name) for name in kind.__struct_fields__ if name not in fields}
    return kind(**copied, **fields)
