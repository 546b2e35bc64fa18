"""Giving a value its class back where the reader's type names none, as under ``Any`` or ``dict``.

The writer labels each ``Decimal``, ``UUID``, date, time, duration, bytes value, enum member and integer key;
see ``VALUE_LABEL``. The reader applies a label only to a part that has no type, so a label overrules neither
an annotation nor a validator. A part whose label cannot be applied stays plain data.

Validators and ``__post_init__`` see a field without a type as plain data; it gets its classes afterwards.
"""

import functools
import gc
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import chain, repeat
from types import NoneType
from typing import Any, Final

import msgspec

from flowfabric.codec.json_form import field_getter, field_keys, is_model, is_root_model, parse_json
from flowfabric.codec.roundtrip import Part, replace_parts, restored
from flowfabric.codec.type_shapes import Form, Shape, shape_of, subclasses_of
from flowfabric.codec.value_labels import label_of, reader_for
from flowfabric.core.payloads.payload_marks import (
    VALUE_LABEL,
    split_labels,
    with_labels,
    without_class_tags,
)

reads_plain_values: Final = ContextVar("flowfabric_reads_plain_values", default=False)
"""Whether parts without a type stay plain JSON data, as the code of a run with earlier rules expects."""

_ATOMS: Final = frozenset({str, int, float, bool, NoneType})
_PLAIN: Final = _ATOMS | {dict, list, tuple}
_TEXT: Final = frozenset({str})


@contextmanager
def plain_values(*, is_wanted: bool = True) -> Generator[None]:
    """Set ``reads_plain_values`` inside a block."""
    token = reads_plain_values.set(is_wanted)
    try:
        yield
    finally:
        reads_plain_values.reset(token)


def with_value_labels(data: bytes, value: Any) -> bytes:
    """Add a label to a value's JSON for each part that a reader without a type would get as another value."""
    if is_plain_data(value, len(data), into_records=True):
        return data
    document, others = split_labels(data)
    own: list[str] = []
    try:
        _label_parts(value, parse_json(without_class_tags(document)), own)
    except RecursionError:
        return data
    if not any(own):
        return data
    if len(others) == len(own):
        # A class name stays alone, because earlier releases compare all that precedes a time zone with it.
        own = [
            new.partition(" ")[0] + old if old.startswith("@") else old or new
            for new, old in zip(own, others, strict=True)
        ]
    return with_labels(document, own)


def is_plain_data(value: Any, parts_max: int, *, into_records: bool = False) -> bool:
    """Return whether a value has only JSON's scalars, lists, tuples and dicts whose keys are strings.

    Every encoded value is checked, so all parts at one depth are examined together, without a loop in Python.

    Args:
        value: the value.
        parts_max: the number of parts beyond which the answer is False. It ends the search in a cycle.
        into_records: whether dataclasses, models and structs count as plain if their fields do.
    """
    level = [value]
    while level:
        kinds: set[Any] = set(map(type, level))
        if kinds <= _ATOMS:
            return True
        if dict in kinds:
            keys = chain.from_iterable(filter(dict.__instancecheck__, level))
            if not _TEXT.issuperset(map(type, keys)):
                return False
        parts_max -= len(level)
        if parts_max < 0:
            return False
        if kinds <= _PLAIN:
            level = gc.get_referents(*level)
            continue
        inner: list[Any] = []
        for kind in kinds - _ATOMS:
            read_fields = gc.get_referents if kind in _PLAIN else into_records and field_getter(kind)
            if not read_fields:
                return False
            parts = level if len(kinds) == 1 else [part for part in level if type(part) is kind]
            inner += chain.from_iterable(map(read_fields, parts))
            inner += [part.model_extra for part in parts] if _has_extras(kind) else ()
        level = inner
    return True


def has_use_for_labels(shape: Shape, *, has_other_readers: bool = False) -> bool:
    """Return whether a value of a type may have a part that needs a label.

    Only a part without a type does, unless ``has_other_readers`` says that some readers lack the whole type.
    """
    if _has_use_for_labels(shape, has_other_readers):
        return True
    for base in filter(type.__subclasses__, shape.records):
        if any(_has_use_for_labels(shape_of(kind), has_other_readers) for kind in subclasses_of(base)):
            return True
    return False


def with_labelled_classes(
    value: Any,
    document: bytes,
    shape: Shape,
    labels: list[str],
    read: Callable[[Shape, Part], Any] | None,
) -> Any:
    """Apply all labels of a document to its decoded value. See ``restored`` for the arguments."""
    distinct = set(labels) - {""}
    own = {label for label in distinct if label.startswith(VALUE_LABEL)}
    has_others = len(own) < len(distinct) or any("@" in label for label in own)
    is_wanted = own and not reads_plain_values.get() and has_use_for_labels(shape)
    if not (has_others or is_wanted):
        return value
    parsed = parse_json(without_class_tags(document))
    if has_others:
        value = restored(value, parsed, shape, labels, read)
    if is_wanted:
        readers = {label: reader_for(label) for label in own}
        restorer = _Restorer(chain(map(readers.get, labels), repeat(None)))
        # Restoring copies objects, which some classes do not support. The value is then returned as it is.
        with suppress(Exception):
            return replace_parts(Part(value, parsed, shape.members), restorer.part, restorer.whole)
    return value


def _label_parts(value: Any, parsed: Any, labels: list[str]) -> None:
    """Append a label for each value and key of a parsed document, in the document's order."""
    kind: Any = type(value)
    if kind in _PLAIN:
        labels.append("")
    elif is_root_model(kind):
        _label_parts(value.root, parsed, labels)
        return
    else:
        labels.append(label_of(value, parsed))
    if type(parsed) is dict:
        for (key, item), (name, member) in zip(_members(value, parsed), parsed.items(), strict=True):
            labels.append("" if type(key) is str else label_of(key, name, is_key=True))
            if type(item) in _ATOMS and type(member) in _ATOMS:
                labels.append("")
            else:
                _label_parts(item, member, labels)
    elif type(parsed) is list:
        if isinstance(value, msgspec.Struct):
            value = (None,) * (value.__struct_config__.tag is not None) + msgspec.structs.astuple(value)
        is_matched = isinstance(value, Collection) and len(value) == len(parsed)
        for item, member in zip(value if is_matched else repeat(None), parsed, strict=False):
            _label_parts(item, member, labels)


def _members(value: Any, parsed: dict[str, Any]) -> Iterable[tuple[Any, Any]]:
    """Return the key and the value that each member of a JSON object was written from, as far as is known."""
    kind: Any = type(value)
    if kind is dict or isinstance(value, Mapping):
        if len(value) == len(parsed) and not (_TEXT.issuperset(map(type, value)) and [*value] != [*parsed]):
            items: Iterable[tuple[Any, Any]] = value.items()
            return items
        return [(key, value.get(key)) for key in parsed]
    if field_keys(kind) is None:
        return zip(parsed, repeat(None))
    names = _names_by_key(kind)
    if is_model(value):
        stored = vars(value) | (value.model_extra or {})
        return [(key, stored.get(names.get(key, key))) for key in parsed]
    return [(key, getattr(value, names[key], None) if key in names else None) for key in parsed]


@functools.lru_cache(1_024)
def _names_by_key(kind: Any) -> dict[str, str]:
    return {key: name for name, key in (field_keys(kind) or {}).items()}


@functools.lru_cache(1_024)
def _has_extras(kind: Any) -> bool:
    """Return whether a class is a Pydantic model that keeps undeclared fields."""
    return hasattr(kind, "model_extra") and kind.model_config.get("extra") == "allow"


@functools.lru_cache(4_096)
def _has_use_for_labels(whole: Shape, has_other_readers: bool) -> bool:  # noqa: FBT001 - cheaper to cache
    for shape in whole.reachable(into_models=True):
        if shape.form is Form.ANY or (shape.form is Form.RECORD and _has_extras(shape.origin)):
            return True
        if has_other_readers and (
            (shape.form is Form.SCALAR and shape.origin not in (*_ATOMS, None))
            or (shape.form is Form.MAPPING and shape.arguments[0].bare is not str)
        ):
            return True
    return False


class _Restorer:
    """The state of applying one document's labels, which it consumes in the document's order."""

    def __init__(self, readers: Iterator[Callable[[Any], Any] | None]) -> None:
        self._readers = readers

    def part(self, part: Part) -> Any:
        """Return a part with the class of its label, if it has no type and no validator has changed it."""
        read = next(self._readers)
        if read is None or type(part.value) is not type(part.parsed) or part.value != part.parsed:
            return part.value
        is_untyped = not part.shapes or any(shape.form is Form.ANY for shape in part.shapes)
        return read(part.parsed) if is_untyped else part.value

    def whole(self, part: Part) -> Any:
        """Restore a list or dict without typed values at once, or return ``NotImplemented``.

        This is many times faster than going through ``part``.
        """
        levels = _typed_levels(part.shapes)
        if levels is None or type(part.value) is not type(part.parsed) or part.value != part.parsed:
            return NotImplemented
        return self._plain(part.parsed, levels)

    def _plain(self, parsed: Any, levels: tuple[bool, ...]) -> Any:
        readers, value = self._readers, parsed
        read, inner = next(readers), levels[1:]
        if type(parsed) is dict:
            value, has_text_keys = {}, levels and levels[0]
            for name, item in parsed.items():
                read_key = next(readers)
                value[name if read_key is None or has_text_keys else read_key(name)] = self._plain(
                    item, inner
                )
        elif type(parsed) is list:
            value = [self._plain(item, inner) for item in parsed]
        return value if read is None or levels else read(parsed)


@functools.lru_cache(4_096)
def _typed_levels(shapes: tuple[Shape, ...]) -> tuple[bool, ...] | None:
    """Describe a type that only nests lists and dicts around ``Any``; return None for any other type.

    Each of those containers, from the outermost, has one item: whether its keys must be strings.
    """
    levels: list[bool] = []
    seen: set[object] = set()
    while shapes and all(shape.form is not Form.ANY for shape in shapes):
        shape, *others = [shape for shape in shapes if shape.bare is not NoneType] or shapes
        if others or shape.origin not in (list, dict) or shape.identity in seen:
            return None
        if shape.origin is dict and not (
            shape.arguments[0].bare is str or shape.arguments[0].form is Form.ANY
        ):
            return None
        seen.add(shape.identity)
        levels.append(shape.origin is dict and shape.arguments[0].bare is str)
        shapes = shape.arguments[-1].members
    return tuple(levels)
