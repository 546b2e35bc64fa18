"""The constraints and validators in the ``Annotated`` metadata of a parameter's type.

An argument is encoded and decoded with its type without the metadata, so the stored bytes do not depend on
it. The metadata is then applied to the decoded value. Only Pydantic's metadata that chooses how JSON is read,
such as a ``BeforeValidator``, lets Pydantic read the JSON itself. Descriptive metadata is ignored.
"""

import math
import operator
import re
import sys
import typing
from collections import abc
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from pathlib import PurePath
from types import NoneType
from typing import Annotated, Any, Final, NamedTuple
from uuid import UUID

import msgspec

from flowfabric.codec.errors import Undecodable
from flowfabric.codec.json_form import fields_of, parse_json, why, with_fields
from flowfabric.codec.json_marks import restore_unset
from flowfabric.codec.roundtrip import is_equal
from flowfabric.codec.type_hints import map_arguments, parts_of, union_members, without_metadata
from flowfabric.codec.type_shapes import Form, collection_of, shape_of
from flowfabric.codec.untyped import with_labelled_classes, with_value_labels
from flowfabric.core.payloads.payload_marks import UNSET, split_labels, without_class_tags


def _is_multiple(value: Any, step: Any) -> bool:
    """Compare numbers as they were written, and allow for a float's rounding, as in ``0.1 + 0.2``."""
    if isinstance(value, float) and abs(math.remainder(value, step)) <= abs(step) * 1e-9:
        return True
    value, step = (Fraction(str(one)) if isinstance(one, (float, Decimal)) else one for one in (value, step))
    return not value % step


_LIMITS: Final[dict[str, tuple[Callable[[Any, Any], object], str]]] = {
    "gt": (operator.gt, "more than {}"),
    "ge": (operator.ge, "at least {}"),
    "lt": (operator.lt, "less than {}"),
    "le": (operator.le, "at most {}"),
    "multiple_of": (_is_multiple, "a multiple of {}"),
    "min_length": (lambda value, length: _length_of(value) >= length, "a length of at least {}"),
    "max_length": (lambda value, length: _length_of(value) <= length, "a length of at most {}"),
    "pattern": (lambda value, pattern: re.search(pattern, value), "a match of {!r}"),
}
"""The limits that ``msgspec.Meta`` and ``annotated_types`` name alike, each with its test and description."""

_READS_JSON: Final = ("BeforeValidator", "WrapValidator", "PlainValidator", "Json", "Discriminator")
_WITHOUT_EFFECT: Final = (
    "WithJsonSchema", "SkipJsonSchema", "Examples", "PlainSerializer", "WrapSerializer", "SerializeAsAny",
    "SkipValidation", "EncodedBytes", "InstanceOf",
)  # fmt: skip
"""Pydantic's metadata that checks no input. Bytes in JSON have already been decoded from base64."""
_STANDS_FOR: Final = {
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), datetime),
    **dict.fromkeys(("PastDate", "FutureDate"), date),
    "EmailStr": str,
}
"""Pydantic's classes that have no instances, but constrain the values of another class."""
_ONLY_CHECKS: Final = (
    "Strict",
    "AllowInfNan",
    "UuidVersion",
    "FailFast",
    "Tag",
    *_STANDS_FOR.keys() - {"EmailStr"},
)
_GENERAL: Final = "_PydanticGeneralMetadata"
"""The class of the options of ``Field`` that have no class of their own, such as ``pattern``."""
_REJECTIONS: Final = (ValueError, TypeError, ArithmeticError)


class Converter(NamedTuple):
    """Metadata with a function that checks a value and returns the value to use."""

    function: Callable[[Any], Any]


class _Limits:
    """Metadata with limits that have the names in ``_LIMITS``."""

    def __init__(self, **limits: Any) -> None:
        vars(self).update(limits)


class Constraints:
    """The checks of one type.

    Attributes:
        hint: the type, with only the metadata that has an effect.
        bare: the type without metadata.
        reads_json: whether a validator or a discriminator needs the JSON itself.
        runs_code: whether a validator may change the value.
    """

    def __init__(self, hint: Any) -> None:
        self.hint = _filtered(hint, _has_effect)
        self.bare = without_metadata(self.hint)
        self._items = _metadata_in(self.hint)
        self.reads_json = any(map(_reads_json, self._items))
        self.runs_code = any(map(_may_change, self._items))
        self._adapters: dict[tuple[int, Any], Any] = {}

    def __bool__(self) -> bool:
        return bool(self._items)

    @property
    def accepts_other_forms(self) -> bool:
        """Whether a validator may accept JSON that is not of the type ``bare``."""
        return self.reads_json and self.runs_code and bool(self._json_adapters)

    @property
    def max_length(self) -> int | None:
        """The greatest length that the value itself may have, or None if there is no limit."""
        items = (one for part in _outer_parts(self.hint) for one in part.__metadata__)
        return min(filter(None, (getattr(item, "max_length", None) for item in items)), default=None)

    def apply(self, value: Any, data: bytes | None = None, *, is_accepted: bool = False) -> Any:
        """Validate a decoded value, and return it with the changes of its validators.

        Args:
            value: the value, decoded as ``bare`` if its JSON has that type.
            data: the JSON from which the value was decoded, if any.
            is_accepted: whether the value was accepted before, so that checks that reject it are skipped.

        Raises:
            Undecodable: the value violates a constraint.
        """
        try:
            for adapter in self._json_adapters if self.reads_json and data is not None else ():
                with suppress(*((Exception,) if is_accepted else ())):
                    return self._read(adapter, value, data or b"")
            return self._applied(value, self.hint, is_accepted=is_accepted)
        except _REJECTIONS as error:
            # Pydantic validates the value as the item of a list or a tuple.
            raise Undecodable(re.sub(r"(^|; )0(: |\.)", r"\1", why(error))) from None

    @cached_property
    def published(self) -> Any:
        """The type with those limits, as ``msgspec.Meta``, that hold for the JSON of every valid value."""
        return self.bare if self.reads_json else _published(self.hint)

    @cached_property
    def _json_adapters(self) -> list[Any]:
        """Pydantic's adapters with all checks and with only the conversions; none if it lacks the type."""
        settings = {"val_json_bytes": "base64"}
        # Building a schema may raise any error. The validators then get the decoded value.
        with suppress(Exception):
            hints = self.hint, _filtered(self.hint, _may_change)
            return [sys.modules["pydantic"].TypeAdapter(list[hint], config=settings) for hint in hints]  # type: ignore[valid-type]
        return []

    def _read(self, adapter: Any, decoded: Any, data: bytes) -> Any:
        plain = without_class_tags(data)
        try:
            [value] = adapter.validate_json(b"[" + plain + b"]", by_alias=True, by_name=True)
        except _REJECTIONS:
            # A validator that parses a form of its own may not know the JSON of a value that Python has sent.
            if not self.runs_code or is_equal(decoded, parse_json(plain)):
                raise
            [value] = adapter.validate_python([decoded])
        if adapter is self._json_adapters[0]:
            self._applied(value, _filtered(self.hint, _is_meta), is_accepted=False)
        # Pydantic knows nothing of the marks that record subclasses, time zones and unset fields.
        if not self.runs_code or (type(decoded) is type(value) and is_equal(decoded, value)):
            return decoded
        if UNSET in data:
            with suppress(*_REJECTIONS):
                restore_unset(value, data)
        document, labels = split_labels(with_value_labels(split_labels(data)[0], decoded))
        return with_labelled_classes(value, document, shape_of(self.bare), labels, None) if labels else value

    def _applied(self, value: Any, hint: Any, *, is_accepted: bool) -> Any:
        if typing.get_origin(hint) is not Annotated:
            return self._applied_inside(value, hint, is_accepted=is_accepted)
        value = self._applied(value, hint.__origin__, is_accepted=is_accepted)
        for item in hint.__metadata__:
            try:
                value = self._validated(value, item)
            except Exception:
                if not is_accepted:
                    raise
        return value

    def _applied_inside(self, value: Any, hint: Any, *, is_accepted: bool) -> Any:
        """Apply the metadata of a union's members, a collection's items or a generic class's arguments."""
        if not _metadata_in(hint):
            return value

        def applied(part: Any, kind: Any) -> Any:
            return self._applied(part, kind, is_accepted=is_accepted)

        shape, arguments = shape_of(without_metadata(hint)), typing.get_args(hint)
        if len(union_members(hint)) > 1:
            members = [member for member in arguments if _is_instance(value, member)]
            for member in members[:-1]:
                with suppress(*_REJECTIONS):
                    return self._applied(value, member, is_accepted=False)
            return applied(value, members[-1]) if members else value
        if shape.form is Form.ARRAY and isinstance(value, abc.Collection):
            return collection_of(shape.origin, [applied(item, arguments[0]) for item in value])
        if shape.form is Form.MAPPING and isinstance(value, abc.Mapping):
            keys, items = (*arguments, Any)[:2]
            pairs = {applied(key, keys): applied(item, items) for key, item in value.items()}
            return collection_of(shape.origin, pairs, getattr(value, "default_factory", None))
        if shape.origin is tuple and isinstance(value, tuple):
            return tuple(applied(item, kind) for item, kind in zip(value, arguments, strict=True))
        if shape.form in (Form.RECORD, Form.TYPED_DICT):
            values = value if isinstance(value, dict) else fields_of(value) or {}
            changed = {
                own.name: applied(values[own.name], own.shape.kind)
                for own, plain in zip(shape_of(hint).fields, shape.fields, strict=True)
                if own.shape.kind != plain.shape.kind and own.name in values
            }
            return value | changed if isinstance(value, dict) else with_fields(value, changed)
        return value

    def _validated(self, value: Any, item: Any) -> Any:
        if isinstance(item, Converter):
            return item.function(value)
        if value is None and not (_is_pydantics(item) and hasattr(item, "func")):
            return value
        if not _is_pydantics(item) and not _needs_conversion(value, item):
            _require_limits(value, item)
            return value
        if type(item).__name__ in ("Strict", "Discriminator", "Tag", "FailFast"):
            return value  # Decoding is strict already, and has chosen the member of a union.
        # A scalar's own type selects Pydantic's native checks. Any other value must stay as it was decoded.
        is_native = not hasattr(item, "func") and shape_of(type(value)).form is Form.SCALAR
        kind = type(value) if is_native else Any
        if (id(item), kind) not in self._adapters:
            self._adapters[id(item), kind] = _adapter_for(kind, item)
        [validated] = self._adapters[id(item), kind].validate_python((value,))
        return validated if _may_change(item) else value  # A mere check turns an enum's member into a string.


def _adapter_for(kind: Any, item: Any) -> Any:
    """Return Pydantic's adapter for a tuple of one value, because a bare class takes no configuration."""
    hint, reason = tuple[Annotated[kind, item]], ""
    for engine in ("rust-regex", "python-re"):  # Only the second knows patterns that look ahead or behind.
        try:
            settings = {"arbitrary_types_allowed": True, "regex_engine": engine}
            return sys.modules["pydantic"].TypeAdapter(hint, config=settings)
        except Exception as error:  # noqa: BLE001 - building a schema may raise any error
            reason = str(error).partition("\n")[0]
    raise ValueError(f"Pydantic cannot apply the parameter's annotation ({reason}); correct the annotation")


def is_pydantic_field(item: object) -> bool:
    """Return whether a value is the result of Pydantic's ``Field``, FastAPI's ``Query`` or the like."""
    module = sys.modules.get("pydantic.fields")
    return module is not None and isinstance(item, module.FieldInfo) and hasattr(item, "metadata")


def is_old_pydantic_field(item: object) -> bool:
    """Return whether a value is the result of ``Field`` in Pydantic 1."""
    return type(item).__module__.startswith("pydantic") and hasattr(type(item), "__field_constraints__")


def expanded_metadata(items: Iterable[Any]) -> tuple[Any, ...]:
    """Replace each ``Field``, and each group such as ``Interval``, by the metadata that it contains."""
    expanded: list[Any] = []
    for item in items:
        if is_pydantic_field(item):
            if isinstance(chooser := item.discriminator, str):
                chooser = sys.modules["pydantic"].Discriminator(chooser)
            expanded += [*filter(None, [chooser]), *expanded_metadata(item.metadata)]
        elif is_old_pydantic_field(item):
            lengths = {"min_length": item.min_items, "max_length": item.max_items, "pattern": item.regex}
            expanded.append(_Limits(**{name: one for name, one in lengths.items() if one} | _limits_of(item)))
        elif hasattr(type(item), "__is_annotated_types_grouped_metadata__") and not _is_pydantics(item):
            expanded += expanded_metadata(item)
        else:
            expanded.append(item)
    return tuple(expanded)


def _filtered(hint: Any, is_kept: Callable[[Any], bool]) -> Any:
    """Return a type with only some of its metadata, at any depth."""
    if isinstance(hint, type) and hint.__name__ in _STANDS_FOR and hint.__module__.startswith("pydantic."):
        return Annotated[_STANDS_FOR[hint.__name__], hint]
    if typing.get_origin(hint) is not Annotated:
        return map_arguments(hint, lambda part: _filtered(part, is_kept))
    inner, kept = (
        _filtered(hint.__origin__, is_kept),
        [*filter(is_kept, expanded_metadata(hint.__metadata__))],
    )
    return Annotated[inner, *kept] if kept else inner


def _metadata_in(hint: Any) -> list[Any]:
    annotated = (part for part in parts_of(hint) if typing.get_origin(part) is Annotated)
    return [item for part in annotated for item in part.__metadata__]


def _outer_parts(hint: Any) -> list[Any]:
    """Return the ``Annotated`` types that describe a value itself, and not its items."""
    if typing.get_origin(hint) is Annotated:
        return [hint, *_outer_parts(hint.__origin__)]
    members = typing.get_args(hint) if len(union_members(hint)) > 1 else ()
    return [part for member in members for part in _outer_parts(member)]


def _is_meta(item: object) -> bool:
    return isinstance(item, msgspec.Meta)


def _is_pydantics(item: object) -> bool:
    is_own = type(item).__module__.startswith("pydantic") or hasattr(item, "__get_pydantic_core_schema__")
    return is_own and "pydantic_core" in sys.modules and not hasattr(item, "__pydantic_validator__")


def _name_of(item: object) -> str:
    return item.__name__ if isinstance(item, type) else type(item).__name__


def _is_annotated_type(item: object) -> bool:
    return any(base.__module__ == "annotated_types" for base in type(item).__mro__)


def _has_effect(item: Any) -> bool:
    if _is_pydantics(item):
        if _name_of(item) == _GENERAL:
            return not vars(item).keys() <= {"union_mode", "coerce_numbers_to_str"}
        return _name_of(item) not in _WITHOUT_EFFECT
    if isinstance(item, (msgspec.Meta, _Limits)) or _is_annotated_type(item):
        has_zone = hasattr(item, "tz") and not (_is_meta(item) and item.tz is None)
        return bool(_limits_of(item)) or has_zone or hasattr(item, "func")
    return isinstance(item, Converter)


def _reads_json(item: Any) -> bool:
    return _is_pydantics(item) and _name_of(item) in _READS_JSON


def _may_change(item: Any) -> bool:
    if not _is_pydantics(item):
        return isinstance(item, Converter)
    name = _name_of(item)
    if name in ("StringConstraints", _GENERAL):
        return any(getattr(item, option, None) for option in ("strip_whitespace", "to_lower", "to_upper"))
    return callable(item.discriminator) if name == "Discriminator" else name not in _ONLY_CHECKS


def _limits_of(item: Any) -> dict[str, Any]:
    return {name: limit for name in _LIMITS if (limit := getattr(item, name, None)) is not None}


def _require_limits(value: Any, item: Any) -> None:
    """Raise ``ValueError`` if a value violates metadata of msgspec or ``annotated_types``."""
    for name, limit in _limits_of(item).items():
        is_met, expected = _LIMITS[name]
        try:
            if not is_met(*_comparable(value, limit)):
                raise ValueError(f"expected {expected.format(limit)}")
        except TypeError:
            raise ValueError(f"{name}={limit!r} cannot be applied to a {type(value).__name__}") from None
    if hasattr(item, "func") and not item.func(value):
        raise ValueError(
            f"expected a value that satisfies {getattr(item.func, '__qualname__', 'its predicate')}"
        )
    if hasattr(item, "tz") and not (_is_meta(item) and item.tz is None):
        is_aware = getattr(value, "tzinfo", None) is not None
        if is_aware != bool(item.tz):
            raise ValueError(f"expected a time {'without' if is_aware else 'with'} a time zone")
        if item.tz not in (True, False, None, ...) and str(item.tz) != str(value.tzinfo):
            raise ValueError(f"expected a time in the zone {item.tz}")


def _needs_conversion(value: Any, item: Any) -> bool:
    """Return whether a time's limit has a form that only Pydantic can compare with it, such as a string."""
    if not isinstance(value, (date, time, timedelta)) or not _is_annotated_type(item):
        return False
    try:
        for limit in _limits_of(item).values():
            operator.lt(value, limit)
    except TypeError:
        return "pydantic" in sys.modules
    return False


def _comparable(value: Any, limit: Any) -> tuple[Any, Any]:
    """Return a float that meets a ``Decimal`` as it was written, so that 0.01 equals ``Decimal("0.01")``."""
    if isinstance(value, Decimal) and isinstance(limit, float):
        return value, Decimal(str(limit))
    return (Decimal(str(value)) if isinstance(value, float) and isinstance(limit, Decimal) else value), limit


def _length_of(value: Any) -> int:
    return len(str(value) if isinstance(value, (PurePath, UUID)) else value)


def _is_instance(value: Any, hint: Any) -> bool:
    """Return whether a decoded value may belong to one member of a union."""
    for member in shape_of(without_metadata(hint)).members:
        if member.origin is typing.Literal:
            is_member = value in typing.get_args(member.bare)
        elif member.form is Form.TYPED_DICT:
            is_member = isinstance(value, dict)
        else:
            is_class = member.form is not Form.ANY and isinstance(member.origin, type)
            is_member = not is_class or isinstance(value, member.origin)
        if is_member:
            return True
    return False


def _published(hint: Any) -> Any:
    if typing.get_origin(hint) is not Annotated:
        return map_arguments(hint, _published)
    items, bare = hint.__metadata__, without_metadata(hint.__origin__)
    members = [member for member in union_members(hint.__origin__) if member is not NoneType]
    if any(map(_may_change, _metadata_in(hint))) or len(members) != 1:
        return bare
    kind = _published(members[0])
    # The length of a set or of bytes is not the length of its JSON.
    if shape_of(kind).origin in (int, float, str, list, abc.Sequence):
        for name, limit in (pair for item in items for pair in _limits_of(item).items()):
            with suppress(TypeError, ValueError, re.error):
                limited = Annotated[kind, msgspec.Meta(**{name: limit})]  # type: ignore[valid-type]
                msgspec.json.Decoder(limited)
                kind = limited
    return kind | None if len(members) < len(union_members(bare)) else kind
