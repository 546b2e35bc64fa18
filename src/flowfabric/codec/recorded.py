"""Giving a decoded value its recorded fields back, after the code of its classes has changed them.

Decoding runs ``__post_init__``, converters, validators and default factories, which may read a clock, a file
or a database. They still run, because they also set attributes that are not stored. The value is then encoded
again, and each part that differs from the recorded JSON is decoded from that JSON without validators.

A part stays as decoded if the recorded JSON does not have its type, as when a validator converts an older
form, or if it would not encode to that JSON again, as with a custom serializer.
"""

import functools
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.codec.dataclass_fields import described_fields
from flowfabric.codec.json_form import (
    expanded,
    fields_of,
    is_pydantic,
    is_root_model,
    parse_json,
    split_array,
    split_object,
    with_fields,
    write_json,
)
from flowfabric.codec.json_readers import Checks, Reader, reader_of
from flowfabric.codec.type_shapes import Form, Shape, shape_of, subclasses_of
from flowfabric.core.payloads.payload_marks import without_class_tags

SECRET_MASK: Final = b"**********"
"""The placeholder that Pydantic writes instead of a secret."""

_ABSENT = sentinel("_ABSENT")
EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple, bytearray)


class _Part(NamedTuple):
    """A part of a decoded value, with its parsed JSON ``now`` and its recorded JSON ``then``."""

    value: Any
    now: Any
    then: bytes
    shape: Shape
    path: tuple[str, ...] = ()
    is_computed: bool = False
    """Whether the part is, or is inside, a field with ``init=False``."""


def runs_own_code(reader: Reader, *, with_defaults: bool = True) -> bool:
    """Return whether decoding a type may run code of its classes, or of their subclasses.

    Args:
        reader: the type's reader.
        with_defaults: whether default factories count, which run only for fields that the JSON omits.
    """
    if _has_own_code(reader.shape, with_defaults=with_defaults):
        return True
    bases = (record for record in reader.shape.records if type.__subclasses__(record))
    kinds = (kind for base in bases for kind in subclasses_of(base))
    return any(_has_own_code(shape_of(kind), with_defaults=with_defaults) for kind in kinds)


@functools.lru_cache(4_096)
def _has_own_code(whole: Shape, *, with_defaults: bool) -> bool:
    for shape in whole.reachable(into_models=True):
        if any(hasattr(item, "__get_pydantic_core_schema__") for item in shape.metadata):
            return True
        if shape.form is Form.RECORD and (
            _has_hooks(shape.origin) or (with_defaults and _has_computed_defaults(shape.origin))
        ):
            return True
    return False


def _has_computed_defaults(kind: Any) -> bool:
    """Return whether a class has a default factory, such as ``uuid4``, that makes no empty container."""
    own = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", {})
    fields = kind.model_fields if is_pydantic(kind) else own
    defaults = [field.default for field in getattr(kind, "__attrs_attrs__", ())]
    defaults += getattr(kind, "__struct_defaults__", ())
    factories = [field.default_factory for field in (*fields.values(), *described_fields(kind).values())]
    factories += [getattr(default, "factory", None) for default in defaults]
    return any(callable(factory) and factory not in EMPTY_FACTORIES for factory in factories)


def _has_hooks(kind: Any) -> bool:
    if (methods := getattr(kind, "__pydantic_decorators__", None)) and (
        methods.model_validators or methods.field_validators or methods.root_validators or methods.validators
    ):
        return True
    if is_pydantic(kind):
        return bool(kind.__pydantic_post_init__ or kind.__pydantic_custom_init__)
    if hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__"):
        return True
    return any(field.converter or field.validator for field in getattr(kind, "__attrs_attrs__", ()))


def written(value: Any, reader: Reader) -> bytes:
    """Encode a decoded value in the form that its type prefers, without marks."""
    return reader.adapter.write(value) if reader.adapter else write_json(expanded(value))


def with_recorded_fields(value: Any, recorded: bytes, reader: Reader, *, only_computed: bool) -> Any:
    """Return a value with the fields of its recorded JSON. If none differs, return the value itself.

    With ``only_computed``, validators keep their effect on all fields that a constructor takes.
    """
    replaced: set[tuple[str, ...]] = set()
    unfit: set[tuple[str, ...]] = set()

    def read(part: _Part) -> Any:
        if (
            part.path not in unfit
            and SECRET_MASK not in part.then
            and (part.is_computed or not only_computed)
        ):
            with suppress(Exception):  # Validators can raise any exception.
                stored = reader_of(part.shape.kind)(part.then, Checks.TYPES)
                replaced.add(part.path)
                return stored
        return part.value

    def note_unfit(part: _Part) -> Any:
        if part.path in replaced and not isinstance(part.value, AbstractSet):  # A set has no order.
            unfit.add(part.path)
        return part.value

    def compare(whole: Any, replace: Callable[[_Part], Any]) -> Any:
        now = parse_json(written(whole, reader))
        return _replace_changed(_Part(whole, now, recorded.strip(), reader.shape), replace)

    try:
        if (restored := compare(value, read)) is not value:
            compare(restored, note_unfit)
        return compare(value, read) if unfit else restored
    except TypeError, ValueError, ArithmeticError, RecursionError, NameError:
        return value  # It has no JSON form to compare.


def _replace_changed(part: _Part, replace: Callable[[_Part], Any]) -> Any:
    """Return a part's value after calling ``replace`` for the innermost parts of it that have changed."""
    value = part.value
    if part.now == parse_json(without_class_tags(part.then)):
        return value
    is_record = fields_of(value) is not None
    if (inner := _fields_in(part) if is_record else _items_in(part)) is None:
        return replace(part)
    new = {key: _replace_changed(item, replace) for key, item in inner.items()}
    changed = {key: item for key, item in new.items() if item is not inner[key].value}
    if not changed:
        return value
    if is_record:
        return with_fields(value, changed)
    return value | changed if type(value) is dict else type(value)(new.values())


def _fields_in(part: _Part) -> dict[Any, _Part] | None:
    """Return the recorded fields of a record by name, or None if the record has a JSON form of its own."""
    value, now, then, shape, path, _ = part
    kind: Any = type(value)
    declared = next((member for member in shape.members if member.origin is kind), shape_of(kind)).fields
    if is_root_model(kind):
        now, members = {"root": now}, {"root": then}
    elif isinstance(now, dict) and then.startswith(b"{"):
        members = split_object(then)
    elif isinstance(now, list) and then.startswith(b"[") and isinstance(value, msgspec.Struct):
        keys = [""] * (value.__struct_config__.tag is not None) + [field.key for field in declared]
        now, members = dict(zip(keys, now, strict=False)), dict(zip(keys, split_array(then), strict=False))
    else:
        return None
    values = fields_of(value) or {}
    options = (*getattr(kind, "__dataclass_fields__", {}).values(), *getattr(kind, "__attrs_attrs__", ()))
    computed = {field.name for field in options if not field.init}
    return {
        name: _Part(
            values[name],
            now.get(key, _ABSENT),
            members[key],
            inner,
            (*path, name),
            part.is_computed or name in computed,
        )
        for name, key, inner, _ in declared
        if key in members
    }


def _items_in(part: _Part) -> dict[Any, _Part] | None:
    """Return the items of a dict, list or tuple by key or position, or None if they cannot be matched."""
    value, now, then, shape, path, is_computed = part
    if type(value) is dict and isinstance(now, dict) and then.startswith(b"{"):
        forms, old, recorded = (Form.MAPPING, Form.TYPED_DICT), value, split_object(then)
    elif type(value) in (list, tuple) and isinstance(now, list) and then.startswith(b"["):
        forms, old = (Form.ARRAY, Form.TUPLE), dict(enumerate(value))
        now = {str(index): item for index, item in enumerate(now)}
        recorded = {str(index): item for index, item in enumerate(split_array(then))}
    else:
        return None
    containers = [member for member in shape.members if member.form in forms]
    if len(containers) != 1 or len(old) != len(now) or now.keys() != recorded.keys():
        return None
    shapes = {field.key: field.shape for field in containers[0].fields}
    common = (containers[0].arguments or (shape_of(Any),))[-1]
    return {
        key: _Part(item, now[name], recorded[name], shapes.get(name, common), (*path, name), is_computed)
        for (key, item), name in zip(old.items(), now, strict=True)
    }
