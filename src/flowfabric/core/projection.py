"""Building read models from records whose fields mostly have the same names."""

from __future__ import annotations

from typing import TypeVar

import msgspec

S = TypeVar("S", bound=msgspec.Struct)


def project(kind: type[S], source: object, /, **fields: object) -> S:
    """Build a ``kind`` struct from ``fields``, copying all its other fields from ``source``.

    Defaults are never used, so renaming a field on either side raises an error.

    >>> Point = msgspec.defstruct("Point", ["real", ("name", str, "")])
    >>> project(Point, 2 + 3j, name="a")
    Point(real=2.0, name='a')
    >>> project(Point, 2 + 3j)
    Traceback (most recent call last):
    AttributeError: 'complex' object has no attribute 'name'
    """
    copied = {name: getattr(source, name) for name in kind.__struct_fields__ if name not in fields}
    return kind(**copied, **fields)
