"""The stored form of a call's arguments: a JSON object with one member for each argument.

Each argument is encoded and decoded with its own type, exactly as a handler's single input is.
"""

from collections import abc
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from flowfabric.codec import JSON, Undecodable, Unencodable, decode_accepted, decode_value, encode_value
from flowfabric.codec.json_form import has_zone, parse_json, split_array, split_object, write_json
from flowfabric.codec.roundtrip import with_zones
from flowfabric.codec.type_shapes import Form, shape_of
from flowfabric.codec.untyped import with_labelled_classes, with_value_labels
from flowfabric.core.payloads.payload_marks import count_parts, split_labels, without_class_tags


def encode_arguments(values: Mapping[str, Any], type_of: Callable[[str], Any]) -> bytes:
    """Encode arguments, sorted by name so that equal calls have equal bytes.

    Raises:
        Undecodable: an argument does not have its parameter's type.
        Unencodable: an argument is not JSON-serialisable, or part of it would be lost.
    """
    ordered, members = dict(sorted(values.items())), []
    for name, value in ordered.items():
        try:
            members.append(write_json(name) + b":" + _encode_member(value, type_of(name)))
        except (Undecodable, Unencodable) as error:
            raise type(error)(f"argument {name!r}: {error}") from None
    data = b"{" + b",".join(members) + b"}"
    return with_value_labels(with_zones(data, ordered) if has_zone(ordered) else data, ordered)


def _encode_member(value: Any, expected: Any) -> bytes:
    data, encoding = encode_value(value, expected, labels_values=False)
    if encoding == JSON:
        return split_labels(data)[0]
    # Inside JSON, bytes are base64, which only a label or a type that asks for bytes turns back.
    text = write_json(data)
    if any(member.form is Form.ANY for member in shape_of(expected).members):
        return text
    with suppress(Undecodable):
        if decode_value(text, JSON, expected) == data:
            return text
    raise Unencodable("bytes would come back as text; annotate the parameter as bytes")


def split_arguments(data: bytes, positional: Sequence[str]) -> dict[str, bytes]:
    """Return the JSON of each argument in an object, or in an array of the ``positional`` parameters.

    Raises:
        Undecodable: the data is neither an object nor an array, or the array is too long.
    """
    try:
        if not data.lstrip().startswith(b"["):
            return split_object(data)
        items = split_array(data)
    except ValueError, RecursionError:
        raise Undecodable("expected an object of arguments by name, or an array of them in order") from None
    return by_position(items, positional)


def by_position(values: Sequence[Any], positional: Sequence[str]) -> dict[str, Any]:
    """Name each value after the parameter at its position.

    Raises:
        Undecodable: there are more values than parameters.
    """
    if len(values) > len(positional):
        listed = f" ({', '.join(positional)})" if positional else ""
        raise Undecodable(
            f"expected at most {len(positional)} positional arguments{listed}, got {len(values)}"
        )
    return dict(zip(positional, values, strict=False))


def decode_arguments(
    data: bytes, members: Mapping[str, bytes], type_of: Callable[[str], Any], *, is_accepted: bool
) -> dict[str, Any]:
    """Decode the members that ``split_arguments`` found in ``data``.

    With ``is_accepted``, validators that accepted an argument earlier cannot reject it now.

    Raises:
        Undecodable: an argument does not have its parameter's type.
    """
    values, decode = {}, decode_accepted if is_accepted else decode_value
    labels, end = split_labels(data)[1], 1
    for name, member in members.items():
        try:
            kind = type_of(name)
            values[name] = decode(member, JSON, kind)
        except Undecodable as error:
            raise Undecodable(f"argument {name!r}: {error}") from None
        if labels:
            start = end + data.lstrip().startswith(b"{")  # A name has a label too.
            end = start + count_parts(parse_json(without_class_tags(member)))
            values[name] = with_labelled_classes(
                values[name], member, shape_of(kind), labels[start:end], None
            )
    return values


def reusable(value: Any, expected: Any) -> Any:
    """Return the items of an iterator that was given for ``Iterable[T]``, or else the value itself."""
    if isinstance(value, abc.Iterator) and any(
        member.origin is abc.Iterable for member in shape_of(expected).members
    ):
        return list(value)
    return value
