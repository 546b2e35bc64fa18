"""Reading JSON into a type.

msgspec or Pydantic reads the whole document whenever one of them can. The document is taken apart here for
what they cannot do:

- A union of several classes, or a class with subclasses. JSON names no classes, so each candidate is tried
  and the one that keeps most of what was written wins. A class tag, where there is one, decides instead.
- Types that msgspec does not support, such as recursive aliases and ``Iterable``.
- Reading a result without running validators again.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from enum import Enum, auto
from functools import cached_property
from types import GenericAlias
from typing import Annotated, Any, Final, Literal, TypeAlias, get_origin

import msgspec

from flowfabric.codec.json_form import (
    expanded,
    fields_of,
    is_pydantic,
    is_root_model,
    parse_constants,
    parse_json,
    records_in,
    split_array,
    split_object,
    why,
    write_fieldwise,
    write_json,
)
from flowfabric.codec.json_marks import restore_unset
from flowfabric.codec.json_scalars import is_scalar, read_scalar
from flowfabric.codec.type_hints import name_of, signature_of
from flowfabric.codec.type_shapes import Form, Shape, collection_of, shape_of, subclasses_of
from flowfabric.core.payload_marks import CLASS_KEY, CLASS_TAG, FIELDWISE, UNSET, without_class_tags

Read: TypeAlias = "Callable[[bytes], Any]"

_MISFIT: Final = (TypeError, ValueError)
_CLOCK_BOUND: Final = {
    "FutureDate": date,
    "PastDate": date,
    "FutureDatetime": datetime,
    "PastDatetime": datetime,
}
"""Pydantic's types that are validators themselves, with the plain types of their values."""


class Checks(Enum):
    """What a value must pass when it is read."""

    ALL = auto()
    TYPES = auto()
    """Its types, but no validators or constraints: it passed them once, and they may depend on the time."""
    NONE = auto()
    """Nothing: every record in it has a class tag, and a part of another type stays plain data."""


_ALL: Final = Checks.ALL


class Reader:
    """Reads JSON into one type."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape

    def __call__(self, data: bytes, checks: Checks = Checks.ALL) -> Any:
        """Read a document.

        Raises:
            TypeError, ValueError, RecursionError: it does not fit.
            NameError: an annotation uses an undefined name.
        """
        direct = self.direct if checks is _ALL and data.find(CLASS_KEY) < 0 else None
        if direct and not self.shape.records:
            return direct(data)
        if direct and not self.has_subclasses():
            value = direct(data)
        elif self.obstacle:
            raise TypeError(self.obstacle)
        else:
            is_fieldwise = checks is Checks.NONE and data.endswith(FIELDWISE)
            value = _Reading(self.shape, checks, is_fieldwise=is_fieldwise).read(
                self.shape, data.strip(), "$"
            )
        if data.find(UNSET) > 0:
            restore_unset(value, data)
        return value

    @cached_property
    def obstacle(self) -> str:
        """Why nothing can ever be read into this type; empty if something can.

        Raises:
            NameError: an annotation uses a name that is not defined, or not yet. Nothing is cached then.
        """
        try:
            obstacle = self.shape.obstacle()
        except NameError:
            if self.shape.needs_pydantic() and self.adapter:
                return ""
            raise
        return "" if obstacle and self.adapter else obstacle

    @cached_property
    def result_obstacle(self) -> str:
        """Why no value of this type can be written whole and read back; empty if one may be."""
        return self.obstacle or self.shape.unwritten_field()

    @cached_property
    def direct(self) -> Read | None:
        """Reads the type with one call of msgspec or Pydantic; None if neither can."""
        if is_pydantic(self.shape.bare) and not self.shape.metadata:
            # Models are written with the names of their fields, so these are read besides the aliases.
            validate = self.shape.bare.model_validate_json
            names = inspect.signature(validate).parameters.keys() & {"by_alias", "by_name"}
            return functools.partial(validate, **dict.fromkeys(names, True))
        return self._msgspec_reader or (self.adapter.read if self.adapter else None)

    @cached_property
    def adapter(self) -> Adapter | None:
        """Reads and writes a type that is annotated for Pydantic, if msgspec cannot read it."""
        shape = self.shape
        if shape.form is Form.UNION and not shape.metadata:
            is_wanted = any(_reader(member).adapter for member in shape.arguments)
        else:
            is_wanted = shape.needs_pydantic() and self._msgspec_reader is None
        return self.any_adapter if is_wanted else None

    @cached_property
    def any_adapter(self) -> Adapter | None:
        """Reads and writes the type with Pydantic; None if Pydantic cannot."""
        with suppress(Exception):  # whatever a type's own schema raises, it is then read without Pydantic
            return Adapter(self.shape.kind)
        return None

    @cached_property
    def _msgspec_reader(self) -> Read | None:
        kind = Any if self.shape.form is Form.ANY else self.shape.kind
        try:
            if self.shape.is_beyond_msgspec or self.shape.obstacle():
                return None
            decode = msgspec.json.Decoder(kind, dec_hook=_read_inner).decode
        except (TypeError, NameError):
            return None
        defaults = {one: found for one in self.shape.records if (found := _class_defaults(one))}

        def read(data: bytes) -> Any:
            try:
                value = decode(data)
            except msgspec.DecodeError as error:
                plain = parse_constants(data, error)
                value = msgspec.convert(plain, kind, str_keys=True, dec_hook=_read_inner)
            # msgspec leaves the defaults of a dataclass on the class, and writes only what the instance has.
            for record in records_in(value) if defaults else ():
                for name, default in defaults.get(type(record), ()):
                    record.__dict__.setdefault(name, default)
            return value

        return read

    @cached_property
    def union_classes(self) -> tuple[type[Any], ...]:
        """The members of those unions in this type that are read by trying each member."""
        shapes = () if self.direct else self.shape.reachable(into_models=False)
        unions = (one for one in shapes if one.form is Form.UNION and _reader(one).direct is None)
        members = (one for union in unions for one in union.arguments)
        forms = (Form.ANY, Form.TYPED_DICT)  # `isinstance` does not take these
        readable = (one for one in members if one.form not in forms and not _reader(one).obstacle)
        return tuple(one.origin for one in readable if isinstance(one.origin, type))

    def has_subclasses(self) -> bool:
        """Whether a record in a value of this type may be an instance of a subclass."""
        for record in self.shape.records:
            if type.__subclasses__(record):
                return self.adapter is None
        return False

    def may_have_times(self) -> bool:
        """Whether a value of this type may contain a time. A subclass may have fields of any type."""
        return self.shape.has_times or self.has_subclasses()


class Adapter:
    """A Pydantic ``TypeAdapter`` that writes bytes as base64, as msgspec does.

    It is made for a list of the type, because Pydantic takes no settings for a bare dataclass.
    """

    def __init__(self, kind: Any) -> None:
        settings = {"ser_json_bytes": "base64", "val_json_bytes": "base64", "ser_json_inf_nan": "constants"}
        self._adapter = sys.modules["pydantic"].TypeAdapter(list[kind], config=settings)
        self._adapter.rebuild()

    def read(self, data: bytes) -> Any:
        """Validate a document."""
        [value] = self._adapter.validate_json(b"[" + data + b"]")
        return value

    def write(self, value: Any) -> bytes:
        """Write a value."""
        data: bytes = self._adapter.dump_json([value], warnings=False)
        return data[1:-1]


def reader_of(kind: Any) -> Reader:
    """Return the reader of a type.

    Raises:
        NameError: the type contains a forward reference that cannot be resolved.
    """
    try:
        return _cached_reader(kind)
    except TypeError:  # annotations may hold anything, hashable or not
        return _reader(shape_of(kind))


_reader: Final = functools.lru_cache(4_096)(Reader)
_cached_reader: Final = functools.lru_cache(4_096)(lambda kind: _reader(shape_of(kind)))


def read_key(shape: Shape, name: str) -> Any:
    """Read the key of a JSON object as this type.

    Raises:
        TypeError, ValueError: it does not fit.
    """
    refusals = []
    for one in dict.fromkeys((shape, *shape.members)):
        try:
            if one.is_json_key and (one.origin is not Literal or name in ("true", "false", "null")):
                key = _reader(one)(name.encode())
            else:
                keyed = GenericAlias(dict, (Any if one.form is Form.ANY else one.bare, int))
                [key] = msgspec.json.decode(write_json({name: 0}), type=keyed, dec_hook=_read_inner)
            hash(key)
        except _MISFIT as error:
            refusals.append(error)
        else:
            return key
    raise refusals[0]


def _read_inner(kind: Any, value: Any) -> Any:
    """Read what msgspec does not know, inside what it does."""
    if kind is object:
        return value
    try:
        if is_pydantic(kind):
            return reader_of(kind)(write_json(value))
        if is_scalar(origin := get_origin(kind) or kind):
            return read_scalar(origin, value)
    except ValueError as error:
        raise ValueError(why(error)) from None
    raise TypeError(f"{name_of(kind)} cannot be read from JSON")


class _Reading:
    """One document that is being read. ``path`` is the position of a part, such as ``$.items[0]``."""

    def __init__(self, root: Shape, checks: Checks, *, is_fieldwise: bool = False) -> None:
        self._checks = checks
        self._is_fieldwise = is_fieldwise
        self._keeps_keys = root.is_beyond_msgspec
        """Whether typed dicts keep undeclared keys, such as a provider's own in openai's messages."""
        self._classes = set(root.records)
        """The classes whose descendants a tag may name."""
        self._done: dict[tuple[Shape, str], Any] = {}
        """Candidates share their parts; otherwise each level of a tree would multiply the work."""

    def read(self, shape: Shape, data: bytes, path: str) -> Any:
        """Read a part as this type, or as the subclass that fits it best."""
        if (shape, path) not in self._done:
            try:
                self._done[shape, path] = self._read(shape, data, path), None
            except Exception as error:  # noqa: BLE001 - it is raised below
                self._done[shape, path] = None, error
        value, refusal = self._done[shape, path]
        if refusal is not None:
            raise refusal
        return value

    def _read(self, shape: Shape, data: bytes, path: str) -> Any:
        reader, tag = _reader(shape), CLASS_TAG.match(data)
        if shape.form is Form.ANY:
            return parse_json(without_class_tags(data))
        if tag is not None:
            return self._best(self._tagged(shape, parse_json(tag[1])), data, path, self._record)
        if self._checks is Checks.NONE:
            try:
                return self._unvalidated(shape, data, path)
            except _MISFIT:
                if CLASS_KEY not in data:
                    return parse_json(data)
                return self._parts(shape_of(list if data.startswith(b"[") else dict), data, path)
        if self._checks is Checks.TYPES:
            return self._unvalidated(shape, data, path)
        if reader.direct is None or CLASS_KEY in data or (self._keeps_keys and shape.form is Form.TYPED_DICT):
            return self._parts(shape, data, path)
        if not reader.has_subclasses():
            return reader.direct(data)
        try:
            value = reader.direct(data)
        except _MISFIT as error:
            with suppress(*_MISFIT):
                return self._parts(shape, data, path)
            raise error from None
        if self._write(value) != data.replace(UNSET, b"") or any(map(_has_narrower_subclass, shape.records)):
            with suppress(*_MISFIT):
                if _has_subclass(closer := self._parts(shape, data, path), shape):
                    return closer
        return value

    def _unvalidated(self, shape: Shape, data: bytes, path: str) -> Any:
        """Use the validated value if it is what was written: validators also decode, as in ``Base64Str``."""
        reader = _reader(shape)
        is_annotated = shape.metadata and "pydantic" in sys.modules and not self._is_fieldwise
        adapter = reader.any_adapter if is_annotated else None
        if CLASS_KEY not in data and (not shape.records or not data.startswith((b"{", b"["))):
            with suppress(Exception):
                value = adapter.read(data) if adapter else reader(data)
                if parse_json(adapter.write(value) if adapter else write_json(value)) == parse_json(data):
                    return value
        if self._checks is Checks.NONE and shape.form is Form.RECORD and not is_root_model(shape.origin):
            return reader(data) if not data.startswith(b"{") else parse_json(without_class_tags(data))
        if shape.form is not Form.SCALAR:
            return self._parts(shape, data, path)
        is_pydantics = getattr(shape.bare, "__module__", "").startswith("pydantic")
        return reader_of((is_pydantics and _CLOCK_BOUND.get(name_of(shape.bare))) or shape.bare)(data)

    def _parts(self, shape: Shape, data: bytes, path: str) -> Any:
        """Take a document apart, and read each part."""
        match shape.form:
            case Form.UNION:
                return self._best(list(shape.arguments), data, path, self.read)
            case Form.RECORD:
                below = map(shape_of, subclasses_of(shape.origin))
                return self._best([shape, *below], data, path, self._record)
            case Form.TYPED_DICT:
                members = split_object(data)
                values = self._fields(shape, members, path)
                return {
                    key: values[key] if key in values else self.read(shape_of(Any), part, f"{path}.{key}")
                    for key, part in members.items()
                }
            case Form.TUPLE:
                items = split_array(data)
                if len(items) > len(shape.fields):
                    raise ValueError(f"{path}: expected {len(shape.fields)} items, got {len(items)}")
                members = {field.key: item for field, item in zip(shape.fields, items, strict=False)}
                found = self._fields(shape, members, path).values()
                return tuple(found) if shape.origin is tuple else shape.origin(*found)
            case Form.ARRAY:
                [item] = shape.arguments
                parts: Any = [
                    self.read(item, one, f"{path}[{at}]") for at, one in enumerate(split_array(data))
                ]
            case Form.MAPPING:
                key, item = shape.arguments
                members = split_object(data)
                parts = {
                    self._key(key, name): self.read(item, part, f"{path}[{name!r}]")
                    for name, part in members.items()
                }
            case _:
                raise TypeError(f"{path}: expected {name_of(shape.bare)}")
        limits = [one for one in shape.metadata if isinstance(one, msgspec.Meta)]
        if limits and self._checks is Checks.ALL:
            msgspec.convert(parts, Annotated[type(parts), *limits])
        return collection_of(shape.origin, parts)

    def _key(self, shape: Shape, name: str) -> Any:
        try:
            return read_key(shape, name)
        except _MISFIT:
            if self._checks is not Checks.NONE:
                raise
            return name

    def _fields(self, shape: Shape, members: dict[str, bytes], path: str) -> dict[str, Any]:
        """Read the members that are fields, by field name."""
        values = {}
        for field in shape.fields:
            if field.key in members:
                values[field.name] = self.read(field.shape, members[field.key], f"{path}.{field.key}")
            elif field.is_required and not (self._checks is Checks.NONE and is_pydantic(shape.origin)):
                raise ValueError(f"{path}: the required field {field.key!r} is missing")
        return values

    def _tagged(self, shape: Shape, name: str) -> list[Shape]:
        """The classes of this name that may stand here. A stored name never selects any other class."""
        records = [member for member in shape.members if member.form is Form.RECORD]
        if found := [one for one in records if one.origin.__qualname__ == name]:
            return found
        bases = [one.origin for one in records]
        if self._checks is Checks.NONE:
            below = [one for base in self._classes for one in (base, *subclasses_of(base, math.inf))]
        else:
            below = [one for base in bases for one in subclasses_of(base)]
        if found := [shape_of(one) for one in dict.fromkeys(below) if one.__qualname__ == name]:
            return found
        raise _UnknownClass(f"expected {name_of(shape.bare)}, got the class {name!r}")

    def _best(self, shapes: list[Shape], data: bytes, path: str, read: Callable[..., Any]) -> Any:
        """Choose the candidate that loses least, then has most literals, then adds least, then is first."""
        if len(shapes) == 1:
            return read(shapes[0], data, path)
        written = parse_json(without_class_tags(data))
        best: tuple[tuple[int, ...], Any] | None = None
        refusals = []
        members = written if isinstance(written, dict) else {}
        unlikely = [
            one
            for one in shapes
            if any(members.get(key, valid[0]) not in valid for key, valid in one.literals.items())
        ]
        for shape in sorted(shapes, key=unlikely.__contains__):
            if best is not None and not best[0][0] and shape in unlikely:
                break
            try:
                if _reader(shape).obstacle:
                    continue
                value = read(shape, data, path)
                again = parse_json(self._write(value, with_subclasses=CLASS_KEY in data))
            except (_UnknownClass, RecursionError):
                raise
            except Exception as error:  # noqa: BLE001 - a validator may raise anything at another class's data
                refusals.append(why(error))
                continue
            fields, lost, added, literals = fields_of(value), 0, 0, 0
            if isinstance(written, dict) and isinstance(again, dict):
                kept = [one.key for one in shape.fields] if shape.form is Form.TYPED_DICT else again
                lost, added = len(written.keys() - kept), max(0, len(fields or ()) - len(written))
                literals = sum(key in written for key in _literals(value))
            is_changed = again != written or type(again) is not type(written)
            tags_used = len(list(records_in(value))) if self._checks is Checks.NONE else 0
            score = (lost, -tags_used, -literals, added, is_changed)
            if best is None or score < best[0]:
                best = score, value
        if best is None:
            raise ValueError("; or ".join(dict.fromkeys(refusals)))
        return best[1]

    def _write(self, value: Any, *, with_subclasses: bool = False) -> bytes:
        """Write a value that was read, to compare it with the document."""
        write: Callable[[Any], bytes] = functools.partial(write_json, with_subclasses=with_subclasses)
        write = write_fieldwise if self._is_fieldwise else write
        try:
            return write(value)
        except _MISFIT:
            return write(expanded(value))

    def _record(self, shape: Shape, data: bytes, path: str) -> Any:
        """Read a record as exactly this class."""
        kind, direct = shape.origin, _reader(shape_of(shape.bare)).direct
        self._classes |= shape.records
        if not (is_root_model(kind) or data.startswith(b"{")) and direct:
            return direct(data)  # it has a form of its own
        members = {"root": data} if is_root_model(kind) else split_object(_without_own_tag(data))
        if self._checks is not Checks.ALL:
            return self._unvalidated_record(shape, members, data, path)
        if direct is None:
            return _constructed(shape, self._fields(shape, members, path), members)
        subclassed = {}
        for field in shape.fields:
            part = members.get(field.key)
            if part is not None and CLASS_KEY in part:
                subclassed[field.key] = self.read(field.shape, part, f"{path}.{field.key}")
            elif part is not None and _reader(field.shape).has_subclasses():
                with suppress(*_MISFIT):  # a validator of the record may accept it
                    if _has_subclass(
                        value := self.read(field.shape, part, f"{path}.{field.key}"), field.shape
                    ):
                        subclassed[field.key] = value
        if not subclassed:
            return direct(without_class_tags(data))
        if not is_pydantic(kind):
            return _constructed(shape, self._fields(shape, members, path), members)
        values = {key: subclassed[key] if key in subclassed else parse_json(members[key]) for key in members}
        given = values["root"] if is_root_model(kind) else values
        return kind.model_validate(given, strict=False, by_alias=True, by_name=True)

    def _unvalidated_record(self, shape: Shape, members: dict[str, bytes], data: bytes, path: str) -> Any:
        """Start from the validated record if there is one, and restore the fields that validation changed."""
        kind, record, kept = shape.origin, None, set()
        with suppress(Exception):  # a validator may raise anything
            record = _Reading(shape, Checks.ALL)._record(shape, without_class_tags(data), path)  # noqa: SLF001
            written = self._write(record)
            again = {"root": written} if is_root_model(kind) else split_object(written)
            kept = {key for key, part in members.items() if again.get(key) == part}
        if record is None:
            values = self._fields(shape, members, path)
            record = _constructed(shape, values, members, is_validated=False)
        else:
            changed = [field for field in shape.fields if field.key in members.keys() - kept]
            values = {
                one.name: self.read(one.shape, members[one.key], f"{path}.{one.key}") for one in changed
            }
        setter = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
        for name, value in values.items():
            setter(record, name, value)
        return record


class _UnknownClass(LookupError):
    """A tag names a class that is not there. No other candidate may take its place."""


def _without_own_tag(data: bytes) -> bytes:
    return b"{" + data[tag.end() :] if (tag := CLASS_TAG.match(data)) else data


def _constructed(
    shape: Shape, values: dict[str, Any], members: dict[str, bytes], *, is_validated: bool = True
) -> Any:
    """Make a record from the values of its fields."""
    kind = shape.origin
    unknown = members.keys() - {field.key for field in shape.fields}
    if is_pydantic(kind):
        keys = (key for key in members if key in unknown and key not in kind.model_computed_fields)
        extra = {key: parse_json(without_class_tags(members[key])) for key in keys}
        return kind.model_construct(**values, **(extra if kind.model_config.get("extra") == "allow" else {}))
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        if config.tag_field in members and parse_json(members[config.tag_field]) != config.tag:
            raise ValueError(f"expected the tag {config.tag!r}")
        if config.forbid_unknown_fields and unknown - {config.tag_field}:
            raise ValueError(f"{name_of(kind)} has no field {min(unknown - {config.tag_field})!r}")
        return kind(**values)
    if dataclasses.is_dataclass(kind):
        parameters = {name: name for name in signature_of(shape.origin).parameters}
    else:
        fields = (one for one in kind.__attrs_attrs__ if one.init)
        parameters = {one.name: getattr(one, "alias", None) or one.name.lstrip("_") for one in fields}
    try:
        record = kind(**{parameters[name]: value for name, value in values.items() if name in parameters})
    except Exception:
        if is_validated:
            raise
        return object.__new__(kind)
    for name in values.keys() - parameters:
        object.__setattr__(record, name, values[name])
    return record


def _class_defaults(kind: type[Any]) -> list[tuple[str, Any]]:
    """The defaults that an instance of a dataclass can leave to its class."""
    if not dataclasses.is_dataclass(kind) or not kind.__dictoffset__:
        return []
    fields = (one for one in dataclasses.fields(kind) if one.default is not dataclasses.MISSING)
    return [(one.name, one.default) for one in fields if getattr(kind, one.name, None) is one.default]


def _literals(value: Any) -> dict[str, tuple[Any, ...]]:
    return {} if fields_of(value) is None else shape_of(type(value)).literals


def _has_narrower_subclass(kind: type[Any]) -> bool:
    """Whether a subclass adds a ``Literal`` field, as LangChain's ``HumanMessage`` does."""
    below = subclasses_of(kind) if kind.__subclasses__() else ()
    return any(len(shape_of(one).literals) > len(shape_of(kind).literals) for one in below)


def _has_subclass(value: Any, shape: Shape) -> bool:
    return any(type(record) not in shape.records for record in records_in(value))
