"""The structure of a type: its members, items and fields, and whether it can be decoded from JSON at all."""

import dataclasses
import functools
import inspect
import sys
import typing
from collections import Counter, abc, defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from enum import Enum, auto
from functools import cached_property
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

import msgspec

from flowfabric.codec.django_models import django_obstacle
from flowfabric.codec.json_form import field_keys, has_serializers, is_pydantic
from flowfabric.codec.json_scalars import is_scalar
from flowfabric.codec.type_hints import (
    RecursiveAlias,
    VisibleNames,
    annotations_of,
    field_type,
    globals_of,
    name_of,
    names_in_class,
    resolve,
    substitute,
    type_arguments,
    union_members,
)
from flowfabric.util.classes import DICTS

SUBCLASSES_MAX: Final = 50
"""The maximum number of subclasses to try when decoding.

If a class has more subclasses than this, as ``BaseModel`` may, none of them are tried.
"""

UNTYPED: Final = (Any, object, typing.NoReturn, typing.Never)

DEFAULT_FACTORIES: Final = (list, dict, set, frozenset, tuple, deque, Counter, str, int, float, bool, Decimal)
"""The value types that a decoded ``defaultdict`` gets as its factory. Encoding checks that it had it."""

_QUALIFIERS: Final = ("Required", "NotRequired", "ReadOnly", "Final")
_MSGSPEC_COLLECTIONS: Final = (
    list, set, frozenset, tuple, *DICTS, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set,
    abc.MutableSet, abc.Mapping, abc.MutableMapping,
)  # fmt: skip


class Form(Enum):
    """The structural category of a type, which determines how its JSON is split into parts."""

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
    """A field of a dataclass, model, struct, attrs class, typed dict or tuple."""

    name: str
    key: str
    shape: Shape
    is_required: bool


def shape_of(kind: Any) -> Shape:
    """Return the ``Shape`` that describes a type's structure.

    Raises:
        NameError: the type contains a forward reference that cannot be resolved.
    """
    try:
        return _cached_shape(kind)
    # A type with unhashable annotations cannot be cached.
    except TypeError:
        return Shape(kind)


class Shape:
    """The structure of one type. Its parts are inspected lazily, so a type may refer to itself.

    Attributes:
        kind: the type to pass to msgspec and Pydantic: resolved, and without qualifiers such as ``Required``.
        bare: the type without aliases, qualifiers and ``Annotated``.
        origin: the class of ``bare``, such as ``list`` for ``list[int]``.
        metadata: the type's ``Annotated`` metadata.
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
        declared = next(filter(None, map(typing.get_args, (self.bare, *bases))), ())
        return tuple(map(shape_of, (*declared, Any, Any)[:count]))

    @cached_property
    def members(self) -> tuple[Shape, ...]:
        """The members of a union type, with nested unions flattened. For any other type, just that type."""
        shapes = [self]
        for shape in shapes:
            shapes += (
                [member for member in shape.arguments if member not in shapes]
                if shape.form is Form.UNION
                else ()
            )
        return tuple(member for member in shapes if member.form is not Form.UNION)

    @cached_property
    def is_json_key(self) -> bool:
        """Whether a mapping key of this type has no natural string form, and is written as its JSON text."""
        if self.origin is Literal:
            return any(value is None or type(value) is bool for value in typing.get_args(self.bare))
        return self.bare in (bool, None, NoneType) or self.form in (Form.ARRAY, Form.TUPLE, Form.RECORD)

    @cached_property
    def has_times(self) -> bool:
        """Whether this type contains a date or time type, whose values may have a time zone."""
        origins = (
            shape.origin for shape in self.reachable(into_models=True) if inspect.isclass(shape.origin)
        )
        return any(
            issubclass(origin, (date, time)) or origin.__name__.endswith("Datetime") for origin in origins
        )

    @cached_property
    def has_lookalikes(self) -> bool:
        """Whether this type contains a union whose members may be indistinguishable in JSON.

        Members that are dataclasses, models, structs or None are not considered.
        """
        for shape in self.reachable(into_models=True):
            members = [
                member
                for member in shape.members
                if member.form is not Form.RECORD and member.bare is not NoneType
            ]
            if len(members) > 1 or (shape.form is Form.MAPPING and len(shape.arguments[0].members) > 1):
                return True
        return False

    @cached_property
    def has_equal_members(self) -> bool:
        """Whether a union in this type has both a scalar class and its subclass, as in ``int | Priority``."""
        for shape in self.reachable(into_models=True):
            kinds = [member.origin for member in shape.members if member.form is Form.SCALAR]
            if any(base in kinds for kind in kinds for base in getattr(kind, "__mro__", ())[1:]):
                return True
        return False

    @cached_property
    def fields(self) -> tuple[Field, ...]:
        """The fields of a dataclass, model, struct, attrs class, typed dict or tuple.

        Raises:
            NameError: an annotation uses a name that is undefined, although it may be defined later.
        """
        kind = self.origin
        if self.form not in (Form.RECORD, Form.TYPED_DICT, Form.TUPLE):
            return ()
        if kind is tuple:
            items = enumerate(typing.get_args(self.bare))
            return tuple(
                Field(str(index), str(index), shape_of(item), is_required=True) for index, item in items
            )
        keys = field_keys(kind) or {name: name for name in _names_of(kind, self.form)}
        fields = []
        for name, key in keys.items():
            if is_pydantic(kind):
                info = kind.model_fields[name]
                hint = resolve(info.annotation, names_in_class(kind))
                hint = Annotated[hint, *info.metadata] if info.metadata else hint
            else:
                hint = substitute(field_type(kind, name), type_arguments(self.bare))
            fields.append(Field(name, key, shape_of(hint), _is_required(kind, name, hint)))
        return tuple(fields)

    def reachable(self, *, into_models: bool) -> Iterator[Shape]:
        """Yield this shape and all shapes inside it, except fields whose annotations cannot be resolved."""
        shapes, seen = [self], set()
        for shape in shapes:
            yield shape
            if shape.identity not in seen and (into_models or not is_pydantic(shape.origin)):
                seen.add(shape.identity)
                with suppress(NameError):
                    shapes += (*shape.arguments, *(field.shape for field in shape.fields))

    @cached_property
    def identity(self) -> object:
        """A hashable key that is equal for all ``Shape`` objects of the same type.

        The objects themselves cannot be compared, because an unhashable type gets a new ``Shape`` on every
        use.
        """
        try:
            hash(self.bare)
        except TypeError:
            return repr(self.bare)
        return self.bare

    @cached_property
    def records(self) -> frozenset[type[Any]]:
        """The dataclasses, models, structs and attrs classes that occur in this type, at any depth."""
        return frozenset(
            shape.origin for shape in self.reachable(into_models=True) if shape.form is Form.RECORD
        )

    @cached_property
    def literals(self) -> dict[str, tuple[Any, ...]]:
        """The allowed values of each ``Literal`` field, by JSON key.

        These values help to identify a class.
        """
        with suppress(NameError):
            return {
                field.key: typing.get_args(field.shape.bare)
                for field in self.fields
                if field.shape.origin is Literal
            }
        return {}

    def needs_pydantic(self) -> bool:
        """Return whether the type relies on Pydantic anywhere outside a Pydantic model.

        Pydantic AI's dataclasses, for example, have fields with Pydantic annotations.
        """
        return any(
            any(type(item).__module__.startswith("pydantic") for item in shape.metadata)
            or (hasattr(shape.origin, "__pydantic_validator__") and not is_pydantic(shape.origin))
            for shape in self.reachable(into_models=False)
        )

    @cached_property
    def is_beyond_msgspec(self) -> bool:
        """Whether this type has a part that msgspec accepts as a type, but cannot decode."""
        return any(shape._is_beyond_msgspec() for shape in self.reachable(into_models=False))  # noqa: SLF001

    def _is_beyond_msgspec(self) -> bool:
        # A type alias may be recursive, which msgspec cannot decode.
        if self.is_alias:
            return True
        # `msgspec.convert` does not convert mapping keys of a type that msgspec has no built-in support for.
        if self.form is Form.MAPPING and _is_custom(self.arguments[0].bare):
            return True
        if self.form is Form.MAPPING and any(key.is_json_key for key in self.arguments[0].members):
            return True
        is_collection = self.form in (Form.ARRAY, Form.MAPPING)
        return is_collection and self.origin not in _MSGSPEC_COLLECTIONS

    def obstacle(self, ancestors: tuple[object, ...] = ()) -> str:
        """Return the reason why this type can never be decoded from JSON, or an empty string if it can be.

        Raises:
            NameError: an annotation uses a name that is undefined, although it may be defined later.
        """
        if self.identity in ancestors or is_pydantic(self.origin):
            return ""
        ancestors = (*ancestors, self.identity)
        if self.form is Form.SCALAR:
            if not _is_custom(self.bare) or is_scalar(self.origin):
                return ""
            is_enum = inspect.isclass(self.origin) and issubclass(self.origin, Enum)
            reason = ", because an enum's values must be of one type, str or int" if is_enum else ""
            return django_obstacle(self.origin) or f"{name_of(self.origin)} cannot be read from JSON{reason}"
        if self.form is Form.UNION:
            obstacles = [member.obstacle(ancestors) for member in self.arguments]
            return obstacles[0] if all(obstacles) else self._ambiguity()
        parts = (*self.arguments, *(field.shape for field in self.fields if field.is_required))
        return next(filter(None, (part.obstacle(ancestors) for part in parts)), "")

    def unwritten_field(self) -> str:
        """Describe a required Pydantic model field that is never encoded, or return an empty string."""
        if self.form is Form.UNION:
            reasons = [member.unwritten_field() for member in self.arguments if member.bare is not NoneType]
            return reasons[0] if all(reasons) else ""
        if self.form is Form.ARRAY:
            return self.arguments[0].unwritten_field() if not self.arguments[0].is_alias else ""
        kind = self.origin
        if not is_pydantic(kind) or has_serializers(kind):
            return ""
        fields: tuple[Field, ...] = ()
        # Pydantic may resolve names that this module cannot, so an undefined name is not an error.
        with suppress(NameError):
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
        """Describe two union members that have identical JSON forms, or return an empty string.

        A sender in another language, which writes no class tags, could not distinguish such members.
        """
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
    """Return all subclasses of a class, breadth first, or an empty list if there are more than ``limit``."""
    classes = [kind]
    for base in classes:
        classes += [subclass for subclass in base.__subclasses__() if subclass not in classes]
        if len(classes) > limit:
            return []
    return classes[1:]


def _unwrapped(hint: Any) -> Any:
    """Remove one wrapper, such as ``Annotated`` or an alias, that does not affect how a value is encoded."""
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
    return resolve(hint, VisibleNames(globals_of(owner.__module__)))


def _is_alias(hint: Any) -> bool:
    """Return whether a hint is a type alias that may be recursive.

    Such a hint is either a ``RecursiveAlias`` placeholder or an alias made by a ``type`` statement.
    """
    if inspect.isclass(hint):
        return issubclass(hint, RecursiveAlias)
    return type(typing.get_origin(hint) or hint).__name__ == "TypeAliasType"


def _form_of(bare: Any, origin: Any) -> Form:
    if any(bare is untyped for untyped in UNTYPED):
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
    if origin in (*DICTS, abc.Mapping, abc.MutableMapping):
        return Form.MAPPING
    if origin in (*_MSGSPEC_COLLECTIONS, abc.Iterable) or issubclass(origin, (list, set, frozenset, deque)):
        return Form.ARRAY
    return Form.SCALAR


def collection_of(origin: Any, items: Any, factory: Any = None) -> Any:
    """Build a collection of the annotated type from a list or a dict. A defaultdict gets ``factory``."""
    if origin in (abc.Set, abc.MutableSet):
        return set(items)
    if origin.__module__ == abc.Iterable.__module__:
        return items
    return origin(factory, items) if issubclass(origin, defaultdict) else origin(items)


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
        index = kind.__struct_fields__.index(name) - len(kind.__struct_fields__)
        return -index > optional or kind.__struct_defaults__[index] is msgspec.NODEFAULT
    if dataclasses.is_dataclass(kind):
        field = kind.__dataclass_fields__[name]
        return field.init and field.default is field.default_factory is dataclasses.MISSING
    if issubclass(kind, dict):
        # Check the qualifier first, because `__required_keys__` ignores `Required` and `NotRequired` when
        # annotations are postponed.
        qualifier = getattr(typing.get_origin(hint), "_name", None)
        return qualifier == "Required" or (qualifier != "NotRequired" and name in kind.__required_keys__)
    if issubclass(kind, tuple):
        return name not in kind._field_defaults
    return repr(getattr(kind.__attrs_attrs__, name).default) == "NOTHING"


def _is_custom(kind: Any) -> bool:
    """Return whether msgspec has no built-in support for a type."""
    try:
        return isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType)
    except TypeError:
        return True


def _is_standard(kind: Any) -> bool:
    """Return whether a type is from the standard library. Pydantic can encode most such types."""
    return str(getattr(kind, "__module__", "")).partition(".")[0] in sys.stdlib_module_names
