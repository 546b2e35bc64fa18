"""Building the structs that queries return by copying fields of the same name from stored records."""

import msgspec


def project[S: msgspec.Struct](kind: type[S], source: object, /, **fields: object) -> S:
    """Build a struct of type ``kind`` from ``fields``, and copy its remaining fields from ``source``.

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
