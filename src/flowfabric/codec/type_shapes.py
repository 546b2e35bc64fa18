"""The structure of a type: its members, items and fields, and whether JSON can be read into it at all."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
import typing
from collections import abc, defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time
from enum import Enum, auto
from functools import cached_property
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

import msgspec

from flowfabric.codec.json_form import field_keys, has_serializers, is_pydantic
from flowfabric.codec.json_scalars import is_scalar
from flowfabric.codec.type_hints import (
    RecursiveAlias,
    Scope,
    annotations_of,
    class_scope,
    field_type,
    globals_of,
    name_of,
    resolve,
    substitute,
    type_arguments,
    union_members,
)

SUBCLASSES_MAX: Final = 50
"""Of a class with more descendants than this, such as ``BaseModel``, none is tried."""

UNTYPED: Final = (Any, object, typing.NoReturn, typing.Never)

_QUALIFIERS: Final = ("Required", "NotRequired", "ReadOnly", "Final")
_MSGSPEC_COLLECTIONS: Final = (
    list, set, frozenset, tuple, dict, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set,
    abc.MutableSet, abc.Mapping, abc.MutableMapping,
)  # fmt: skip


class Form(Enum):
    """How the JSON of a type is taken apart."""

    ANY = auto()
    UNION = auto()
    ARRAY = auto()
    TUPLE = auto()
    """An array with a type for each position, such as a named tuple."""
    MAPPING = auto()
    TYPED_DICT = auto()
    RECORD = auto()
    SCALAR = auto()


class Field(NamedTuple):
    """A field of a record, a typed dict or a tuple."""

    name: str
    key: str
    shape: Shape
    is_required: bool


def shape_of(kind: Any) -> Shape:
    """Return the shape of a type.

    Raises:
        NameError: the type contains a forward reference that cannot be resolved.
    """
    try:
        return _cached_shape(kind)
    except TypeError:  # annotations may hold anything, hashable or not
        return Shape(kind)


class Shape:
    """One type. Its parts are examined when they are first needed, so a type may refer to itself.

    Attributes:
        kind: the type as msgspec and Pydantic take it: resolved, and without qualifiers such as ``Required``.
        bare: the type without aliases, qualifiers and ``Annotated``.
        origin: the class of ``bare``, such as ``list`` for ``list[int]``.
        metadata: what ``Annotated`` said.
    """

    def __init__(self, kind: Any) -> None:
        bare = kind = resolve(kind, None)
        self.metadata: tuple[Any, ...] = ()
        self.is_alias = False
        while (inner := _unwrapped(bare)) is not bare:
            self.metadata += getattr(bare, "__metadata__", ())
            self.is_alias |= _is_alias(bare)
            bare = inner
        self.bare = bare
        self.kind = kind if self.is_alias else Annotated[bare, *self.metadata] if self.metadata else bare
        self.origin: Any = typing.get_origin(bare) or bare
        self.form = _form_of(bare, self.origin)

    @cached_property
    def arguments(self) -> tuple[Shape, ...]:
        """The members of a union, the item type of an array, or the key and value types of a mapping."""
        if self.form is Form.UNION:
            return tuple(map(shape_of, union_members(self.bare)))
        count = {Form.ARRAY: 1, Form.MAPPING: 2}.get(self.form, 0)
        bases = getattr(self.origin, "__orig_bases__", ()) if count else ()
        given = next(filter(None, map(typing.get_args, (self.bare, *bases))), ())
        return tuple(map(shape_of, (*given, Any, Any)[:count]))

    @cached_property
    def members(self) -> tuple[Shape, ...]:
        """The members of a union and of the unions in it; for any other type, the type itself."""
        found = [self]
        for shape in found:
            found += [one for one in shape.arguments if one not in found] if shape.form is Form.UNION else ()
        return tuple(one for one in found if one.form is not Form.UNION)

    @cached_property
    def is_json_key(self) -> bool:
        """Whether a key of this type has no text of its own, so that its JSON is its text."""
        if self.origin is Literal:
            return any(one is None or type(one) is bool for one in typing.get_args(self.bare))
        return self.bare in (bool, None, NoneType) or self.form in (Form.ARRAY, Form.TUPLE, Form.RECORD)

    @cached_property
    def has_times(self) -> bool:
        """Whether a part of this type is a date or a time, whose value may have a zone."""
        origins = (one.origin for one in self.reachable(into_models=True) if inspect.isclass(one.origin))
        return any(issubclass(one, (date, time)) or one.__name__.endswith("Datetime") for one in origins)

    @cached_property
    def has_lookalikes(self) -> bool:
        """Whether JSON may confuse the members of a union in this type, other than records."""
        for shape in self.reachable(into_models=True):
            members = [
                one for one in shape.members if one.form is not Form.RECORD and one.bare is not NoneType
            ]
            if len(members) > 1 or (shape.form is Form.MAPPING and len(shape.arguments[0].members) > 1):
                return True
        return False

    @cached_property
    def has_equal_members(self) -> bool:
        """Whether a union in this type names a scalar class and its base, such as ``int | Priority``."""
        for shape in self.reachable(into_models=True):
            kinds = [one.origin for one in shape.members if one.form is Form.SCALAR]
            if any(base in kinds for kind in kinds for base in getattr(kind, "__mro__", ())[1:]):
                return True
        return False

    @cached_property
    def fields(self) -> tuple[Field, ...]:
        """The fields of a record, a typed dict or a tuple.

        Raises:
            NameError: an annotation uses a name that is not defined, or not yet.
        """
        kind = self.origin
        if self.form not in (Form.RECORD, Form.TYPED_DICT, Form.TUPLE):
            return ()
        if kind is tuple:
            items = enumerate(typing.get_args(self.bare))
            return tuple(Field(str(at), str(at), shape_of(item), is_required=True) for at, item in items)
        keys = field_keys(kind) or {name: name for name in _names_of(kind, self.form)}
        found = []
        for name, key in keys.items():
            if is_pydantic(kind):
                info = kind.model_fields[name]
                hint = resolve(info.annotation, class_scope(kind))
                hint = Annotated[hint, *info.metadata] if info.metadata else hint
            else:
                hint = substitute(field_type(kind, name), type_arguments(self.bare))
            found.append(Field(name, key, shape_of(hint), _is_required(kind, name, hint)))
        return tuple(found)

    def reachable(self, *, into_models: bool) -> Iterator[Shape]:
        """Yield this shape and all shapes inside it, except fields whose annotations cannot be resolved."""
        found, seen = [self], set()
        for shape in found:
            yield shape
            if shape.identity not in seen and (into_models or not is_pydantic(shape.origin)):
                seen.add(shape.identity)
                with suppress(NameError):
                    found += (*shape.arguments, *(field.shape for field in shape.fields))

    @cached_property
    def identity(self) -> object:
        """Equal for shapes with the same parts. Shapes of unhashable types are not cached, but made anew."""
        try:
            hash(self.bare)
        except TypeError:
            return repr(self.bare)
        return self.bare

    @cached_property
    def records(self) -> frozenset[type[Any]]:
        """The record classes that this type names, at any depth."""
        return frozenset(one.origin for one in self.reachable(into_models=True) if one.form is Form.RECORD)

    @cached_property
    def literals(self) -> dict[str, tuple[Any, ...]]:
        """The values that each field with a ``Literal`` type allows, by key. They identify a class."""
        with suppress(NameError):
            return {
                one.key: typing.get_args(one.shape.bare) for one in self.fields if one.shape.origin is Literal
            }
        return {}

    def needs_pydantic(self) -> bool:
        """Whether a part other than a model is annotated for Pydantic, like Pydantic AI's dataclasses."""
        return any(
            any(type(one).__module__.startswith("pydantic") for one in shape.metadata)
            or (hasattr(shape.origin, "__pydantic_validator__") and not is_pydantic(shape.origin))
            for shape in self.reachable(into_models=False)
        )

    @cached_property
    def is_beyond_msgspec(self) -> bool:
        """Whether it has a part that msgspec accepts as a type, but cannot read."""
        return any(shape._is_beyond_msgspec() for shape in self.reachable(into_models=False))  # noqa: SLF001

    def _is_beyond_msgspec(self) -> bool:
        if self.is_alias:  # it may be recursive
            return True
        if self.form is Form.MAPPING and _is_custom(self.arguments[0].bare):  # `convert` skips such keys
            return True
        if self.form is Form.MAPPING and any(one.is_json_key for one in self.arguments[0].members):
            return True
        is_collection = self.form in (Form.ARRAY, Form.MAPPING)
        return is_collection and self.origin not in _MSGSPEC_COLLECTIONS

    def obstacle(self, above: tuple[object, ...] = ()) -> str:
        """Say why JSON can never be read into this type; empty if it can.

        Raises:
            NameError: an annotation uses a name that is not defined, or not yet.
        """
        if self.identity in above or is_pydantic(self.origin):
            return ""
        above = (*above, self.identity)
        if self.form is Form.SCALAR:
            is_readable = not _is_custom(self.bare) or is_scalar(self.origin)
            return "" if is_readable else f"{name_of(self.origin)} cannot be read from JSON"
        if self.form is Form.UNION:
            obstacles = [member.obstacle(above) for member in self.arguments]
            return obstacles[0] if all(obstacles) else self._ambiguity()
        parts = (*self.arguments, *(field.shape for field in self.fields if field.is_required))
        return next(filter(None, (part.obstacle(above) for part in parts)), "")

    def unwritten_field(self) -> str:
        """Name a required field of a Pydantic model that is never written; empty if there is none."""
        if self.form is Form.UNION:
            found = [member.unwritten_field() for member in self.arguments if member.bare is not NoneType]
            return found[0] if all(found) else ""
        if self.form is Form.ARRAY:
            return self.arguments[0].unwritten_field() if not self.arguments[0].is_alias else ""
        kind = self.origin
        if not is_pydantic(kind) or has_serializers(kind):
            return ""
        fields: tuple[Field, ...] = ()
        with suppress(NameError):  # Pydantic has its own ways to resolve names
            fields = self.fields
        for field in fields:
            info = kind.model_fields[field.name]
            if not field.is_required or (info.metadata and not info.exclude):
                continue
            if info.exclude or hasattr(info.annotation, "get_secret_value"):
                return f"its field {field.name!r} is a secret or is excluded, so it is never written"
            is_arbitrary = (
                kind.model_config.get("arbitrary_types_allowed") and field.shape.form is Form.SCALAR
            )
            if is_arbitrary and not _is_standard(field.shape.origin) and field.shape.obstacle():
                return field.shape.obstacle()
        return ""

    def _ambiguity(self) -> str:
        """Name two members of a union that a sender in another language could not tell apart."""
        seen: list[tuple[object, Any]] = []
        for member in self.arguments:
            if member.form is Form.RECORD:
                tag = getattr(getattr(member.origin, "__struct_config__", None), "tag", None)
                layout = tag, {field.name: field.shape.bare for field in member.fields}
                for other, kind in seen:
                    if other == layout:
                        return f"{name_of(kind)} and {name_of(member.origin)} have the same fields"
                seen.append((layout, member.origin))
        return ""


_cached_shape: Final = functools.lru_cache(4_096)(Shape)


def subclasses_of(kind: type[Any], limit: float = SUBCLASSES_MAX) -> list[type[Any]]:
    """Return all descendants of a class, the nearest first; none if there are more than the limit."""
    found = [kind]
    for one in found:
        found += [below for below in one.__subclasses__() if below not in found]
        if len(found) > limit:
            return []
    return found[1:]


def _unwrapped(hint: Any) -> Any:
    """Remove one layer that does not change how a value is written."""
    origin = typing.get_origin(hint)
    if origin is Annotated or getattr(origin, "_name", None) in _QUALIFIERS:
        return typing.get_args(hint)[0]
    if isinstance(hint, typing.NewType):
        return hint.__supertype__
    if isinstance(hint, TypeVar):
        return Any if hint.__bound__ is None else _in_module(hint.__bound__, hint)
    if not _is_alias(hint):
        return hint
    if isinstance(hint, type) and issubclass(hint, RecursiveAlias):
        return hint.target
    alias = origin or hint
    return substitute(_in_module(alias.__value__, alias), type_arguments(hint))


def _in_module(hint: Any, owner: Any) -> Any:
    return resolve(hint, Scope(globals_of(owner.__module__)))


def _is_alias(hint: Any) -> bool:
    """Whether this is an alias that may refer to itself: a placeholder, or one of a ``type`` statement."""
    if inspect.isclass(hint):
        return issubclass(hint, RecursiveAlias)
    return type(typing.get_origin(hint) or hint).__name__ == "TypeAliasType"


def _form_of(bare: Any, origin: Any) -> Form:
    if any(bare is one for one in UNTYPED):
        return Form.ANY
    if len(union_members(bare)) > 1:
        return Form.UNION
    if not issubclass(type(origin), type):
        return Form.SCALAR
    if field_keys(origin) is not None:
        return Form.RECORD
    if issubclass(origin, dict):
        return Form.TYPED_DICT if hasattr(origin, "__required_keys__") else Form.MAPPING
    if origin is tuple:
        arguments = typing.get_args(bare)
        return Form.TUPLE if arguments and arguments[-1] is not ... else Form.ARRAY
    if issubclass(origin, tuple) and hasattr(origin, "_fields"):
        return Form.TUPLE
    if origin in (abc.Mapping, abc.MutableMapping):
        return Form.MAPPING
    if origin in (*_MSGSPEC_COLLECTIONS, abc.Iterable) or issubclass(origin, (list, set, frozenset, deque)):
        return Form.ARRAY
    return Form.SCALAR


def collection_of(origin: Any, items: Any) -> Any:
    """Make the collection that an annotation names from a list of items, or from a dict."""
    if origin in (abc.Set, abc.MutableSet):
        return set(items)
    if origin.__module__ == abc.Iterable.__module__:
        return items
    return origin(None, items) if issubclass(origin, defaultdict) else origin(items)


def _names_of(kind: Any, form: Form) -> abc.Iterable[str]:
    names: abc.Iterable[str] = (
        annotations_of(kind) if form is Form.TYPED_DICT else getattr(kind, "_fields", ())
    )
    return names


def _is_required(kind: Any, name: str, hint: Any) -> bool:
    if is_pydantic(kind):
        return bool(kind.model_fields[name].is_required())
    if issubclass(kind, msgspec.Struct):
        optional = len(kind.__struct_defaults__)
        at = kind.__struct_fields__.index(name) - len(kind.__struct_fields__)
        return -at > optional or kind.__struct_defaults__[at] is msgspec.NODEFAULT
    if dataclasses.is_dataclass(kind):
        field = kind.__dataclass_fields__[name]
        return field.init and field.default is field.default_factory is dataclasses.MISSING
    if issubclass(kind, dict):
        # With postponed annotations, `__required_keys__` does not see `Required` and `NotRequired`.
        qualifier = getattr(typing.get_origin(hint), "_name", None)
        return qualifier == "Required" or (qualifier != "NotRequired" and name in kind.__required_keys__)
    if issubclass(kind, tuple):
        return name not in kind._field_defaults
    return repr(getattr(kind.__attrs_attrs__, name).default) == "NOTHING"


def _is_custom(kind: Any) -> bool:
    """Whether msgspec does not know a type."""
    try:
        return isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType)
    except TypeError:
        return True


def _is_standard(kind: Any) -> bool:
    """Whether a type is from the standard library, most of which Pydantic can write."""
    return str(getattr(kind, "__module__", "")).partition(".")[0] in sys.stdlib_module_names
