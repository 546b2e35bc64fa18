"""Decoding JSON into a given type.

msgspec or Pydantic decodes the whole document whenever it can. This module splits the document into parts for
the cases that they cannot handle:

- A union of several classes, or a class with subclasses. JSON has no class names, so each candidate is tried,
  and the candidate that preserves most of the document wins. A class tag, if present, decides instead.
- Types that msgspec does not support, such as recursive aliases and ``Iterable``.
- Decoding a result without running its validators again.
"""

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
from typing import Annotated, Any, Final, Literal, get_origin

import msgspec

from flowfabric.codec.dataclass_fields import completed, described_fields, with_field_names
from flowfabric.codec.json_form import (
    expanded,
    fields_of,
    is_pydantic,
    is_root_model,
    is_table_model,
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
from flowfabric.codec.long_decimals import with_quoted_decimals
from flowfabric.codec.type_hints import name_of, signature_of
from flowfabric.codec.type_shapes import (
    DEFAULT_FACTORIES,
    Form,
    Shape,
    collection_of,
    shape_of,
    subclasses_of,
)
from flowfabric.core.payloads.payload_marks import CLASS_KEY, CLASS_TAG, FIELDWISE, UNSET, without_class_tags

type Read = Callable[[bytes], Any]

_DECODE_ERRORS: Final = (TypeError, ValueError)
_CLOCK_BOUND: Final = {
    "FutureDate": date,
    "PastDate": date,
    "FutureDatetime": datetime,
    "PastDatetime": datetime,
}
"""Pydantic's types that validate against the current time, mapped to the plain types of their values."""


class Checks(Enum):
    """The level of validation to apply when decoding a value."""

    ALL = auto()
    TYPES = auto()
    """Check types, but skip validators and constraints.

    The value has already passed those checks once, and their result may depend on the current time.
    """
    NONE = auto()
    """Do not validate at all.

    Dataclasses, models and structs are identified by the class names stored in the JSON. A part that does not
    match its type is returned as plain data.
    """


_ALL: Final = Checks.ALL


class Reader:
    """A decoder of JSON into one type."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape

    def __call__(self, data: bytes, checks: Checks = Checks.ALL) -> Any:
        """Decode a JSON document.

        Raises:
            TypeError, ValueError, RecursionError: the document does not match the type.
            NameError: an annotation uses an undefined name.
        """
        if self._rounds_decimals:
            data = with_quoted_decimals(data, self.shape)
        direct = self.direct if checks is _ALL and data.find(CLASS_KEY) < 0 else None
        if direct and not self.shape.records:
            return direct(data)
        if direct and not self.has_subclasses():
            value = direct(data)
        elif self.obstacle:
            raise TypeError(self.obstacle)
        else:
            is_fieldwise = checks is Checks.NONE and data.endswith(FIELDWISE)
            value = _DocumentReader(self.shape, checks, is_fieldwise=is_fieldwise).read(
                self.shape, data.strip(), "$"
            )
        if self._has_table_models or self.has_subclasses():
            _convert_table_models(value)
        if data.find(UNSET) > 0:
            restore_unset(value, data)
        return value

    @cached_property
    def _has_table_models(self) -> bool:
        return any(map(is_table_model, self.shape.records))

    @cached_property
    def _rounds_decimals(self) -> bool:
        """Whether Pydantic takes part in decoding this type, and so could round a ``Decimal``."""
        return self.shape.needs_pydantic() or any(map(is_pydantic, self.shape.records))

    @cached_property
    def obstacle(self) -> str:
        """The reason why this type can never be decoded, or an empty string if it can be.

        Raises:
            NameError: an annotation uses a name that is undefined. The error is not cached, because the name
                may be defined later.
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
        """The reason why no value of this type can survive a round trip through JSON.

        Empty if there is no such reason.
        """
        return self.obstacle or self.shape.unwritten_field()

    @cached_property
    def direct(self) -> Read | None:
        """A function that decodes the type in one msgspec or Pydantic call, or None if there is none."""
        if is_pydantic(self.shape.bare) and not self.shape.metadata:
            # Models are encoded with their field names, so accept the names as well as the aliases.
            validate = self.shape.bare.model_validate_json
            names = inspect.signature(validate).parameters.keys() & {"by_alias", "by_name"}
            return functools.partial(validate, **dict.fromkeys(names, True))
        if self.adapter:
            return self._msgspec_reader or self.adapter.read
        is_described = any(described_fields(part.origin) for part in self.shape.reachable(into_models=False))
        return None if is_described else self._msgspec_reader

    @cached_property
    def adapter(self) -> Adapter | None:
        """The adapter for a type that has Pydantic annotations and that msgspec cannot decode, if any."""
        shape = self.shape
        if shape.form is Form.UNION and not shape.metadata:
            is_wanted = any(_reader(member).adapter for member in shape.arguments)
        else:
            is_wanted = shape.needs_pydantic() and self._msgspec_reader is None
        return self.any_adapter if is_wanted else None

    @cached_property
    def any_adapter(self) -> Adapter | None:
        """The Pydantic adapter for this type, or None if Pydantic does not support the type."""
        # Building the type's Pydantic schema may raise any error. The type is then decoded without Pydantic.
        with suppress(Exception):
            return Adapter(self.shape.kind)
        return None

    @cached_property
    def _msgspec_reader(self) -> Read | None:
        kind = Any if self.shape.form is Form.ANY else self.shape.kind
        try:
            if self.shape.is_beyond_msgspec or self.shape.obstacle():
                return None
            decode = msgspec.json.Decoder(kind, dec_hook=_read_inner).decode
        except TypeError, NameError:
            return None
        defaults = {record: values for record in self.shape.records if (values := _class_defaults(record))}

        def read(data: bytes) -> Any:
            try:
                value = decode(data)
            except msgspec.DecodeError as error:
                plain = parse_constants(data, error)
                value = msgspec.convert(plain, kind, str_keys=True, dec_hook=_read_inner)
            # Copy a dataclass's default values onto each decoded instance. msgspec leaves them on the class,
            # and would omit them when encoding the instance again.
            for record in records_in(value) if defaults else ():
                for name, default in defaults.get(type(record), ()):
                    record.__dict__.setdefault(name, default)
            return value

        return read

    @cached_property
    def union_classes(self) -> tuple[type[Any], ...]:
        """The classes that are members of this type's unions.

        Only unions that must be decoded by trying each member in turn are considered.
        """
        shapes = () if self.direct else self.shape.reachable(into_models=False)
        unions = (shape for shape in shapes if shape.form is Form.UNION and _reader(shape).direct is None)
        members = (member for union in unions for member in union.arguments)
        # `Any` and typed dicts are left out, because `isinstance` does not accept them.
        forms = (Form.ANY, Form.TYPED_DICT)
        readable = (member for member in members if member.form not in forms and not _reader(member).obstacle)
        return tuple(member.origin for member in readable if isinstance(member.origin, type))

    @cached_property
    def is_plain(self) -> bool:
        """Whether this type has neither records nor ``Annotated`` metadata, and so has no validators."""
        return not (
            self.shape.records or any(part.metadata for part in self.shape.reachable(into_models=False))
        )

    def has_subclasses(self) -> bool:
        """Return whether a dataclass, model or struct in this type has subclasses that decoding must try."""
        for record in self.shape.records:
            if type.__subclasses__(record):
                return self.adapter is None
        return False

    def may_have_times(self) -> bool:
        """Return whether a value of this type may contain a date or time.

        This is assumed for any type with subclasses, because a subclass may add fields of any type.
        """
        return self.shape.has_times or self.has_subclasses()


class Adapter:
    """A Pydantic ``TypeAdapter`` that encodes bytes as base64, as msgspec does.

    The adapter wraps the type in a list, because Pydantic accepts no configuration for a bare dataclass.
    """

    def __init__(self, kind: Any) -> None:
        settings = {"ser_json_bytes": "base64", "val_json_bytes": "base64", "ser_json_inf_nan": "constants"}
        self._adapter = sys.modules["pydantic"].TypeAdapter(list[kind], config=settings)
        self._adapter.rebuild()

    def read(self, data: bytes) -> Any:
        """Decode and validate a JSON document."""
        [value] = self._adapter.validate_json(b"[" + data + b"]")
        return value

    def write(self, value: Any) -> bytes:
        """Encode a value as JSON."""
        data: bytes = self._adapter.dump_json([value], warnings=False)
        return data[1:-1]


def reader_of(kind: Any) -> Reader:
    """Return the cached ``Reader`` for a type.

    Raises:
        NameError: the type contains a forward reference that cannot be resolved.
    """
    try:
        return _cached_reader(kind)
    # A type with unhashable annotations cannot be cached.
    except TypeError:
        return _reader(shape_of(kind))


_reader: Final = functools.lru_cache(4_096)(Reader)
_cached_reader: Final = functools.lru_cache(4_096)(lambda kind: _reader(shape_of(kind)))


def read_key(shape: Shape, name: str) -> Any:
    """Decode the key of a JSON object as the given type.

    Raises:
        TypeError, ValueError: the key does not match the type.
    """
    errors = []
    for member in dict.fromkeys((shape, *shape.members)):
        try:
            if member.is_json_key and (member.origin is not Literal or name in ("true", "false", "null")):
                key = _reader(member)(name.encode())
            else:
                keyed = GenericAlias(dict, (Any if member.form is Form.ANY else member.bare, int))
                [key] = msgspec.json.decode(write_json({name: 0}), type=keyed, dec_hook=_read_inner)
            hash(key)
        except _DECODE_ERRORS as error:
            errors.append(error)
        else:
            return key
    raise errors[0]


def _read_inner(kind: Any, value: Any) -> Any:
    """Decode a nested value of a type that msgspec does not support. This is msgspec's ``dec_hook``."""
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


def _convert_table_models(value: Any) -> None:
    """Convert the fields of the SQLModel rows in a decoded value, which Pydantic leaves as plain JSON data.

    A field that does not match its annotation stays as it is, because a table class accepts any value.
    """
    for row in records_in(value):
        kind: Any = type(row)
        for name, convert in _field_converters(kind).items() if is_table_model(kind) else ():
            with suppress(Exception):  # Validators can raise any exception.
                object.__setattr__(row, name, convert(vars(row)[name]))


@functools.lru_cache(1_024)
def _field_converters(kind: Any) -> dict[str, Callable[[Any], Any]]:
    converters = {}
    for name, field in kind.model_fields.items():
        with suppress(Exception):  # Pydantic has no schema for an arbitrary class.
            converters[name] = sys.modules["pydantic"].TypeAdapter(field.annotation).validate_python
    return converters


class _DocumentReader:
    """The state of decoding one document. In its methods, ``path`` locates a part, such as ``$.items[0]``."""

    def __init__(self, root: Shape, checks: Checks, *, is_fieldwise: bool = False) -> None:
        self._checks = checks
        self._is_fieldwise = is_fieldwise
        self._keeps_keys = root.is_beyond_msgspec
        """Whether decoded typed dicts preserve keys that their type does not declare.

        An example is the provider-specific keys in the messages of the ``openai`` package.
        """
        self._classes = set(root.records)
        """The classes that a class name stored in the document may refer to, along with their subclasses."""
        self._results: dict[tuple[Shape, str], Any] = {}
        """The decoded parts, by type and path.

        All candidate types share this cache, so that nested unions do not decode the same part many times.
        """

    def read(self, shape: Shape, data: bytes, path: str) -> Any:
        """Decode part of the document as ``shape``, or as the subclass that matches the part best."""
        if (shape, path) not in self._results:
            try:
                self._results[shape, path] = self._read(shape, data, path), None
            except Exception as error:  # noqa: BLE001 - cached, and raised below
                self._results[shape, path] = None, error
        value, failure = self._results[shape, path]
        if failure is not None:
            raise failure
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
            except _DECODE_ERRORS:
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
        except _DECODE_ERRORS as error:
            with suppress(*_DECODE_ERRORS):
                return self._parts(shape, data, path)
            raise error from None
        if self._write(value) != data.replace(UNSET, b"") or any(map(_has_narrower_subclass, shape.records)):
            with suppress(*_DECODE_ERRORS):
                if _has_subclass(closer := self._parts(shape, data, path), shape):
                    return closer
        return value

    def _unvalidated(self, shape: Shape, data: bytes, path: str) -> Any:
        """Decode part of a document without requiring it to pass validation.

        Validation is still tried first, and its value is used if that value encodes back to the same JSON.
        This matters because some validators, such as those of ``Base64Str``, also decode the value.
        """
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
        """Split a document into its parts, and decode each part."""
        match shape.form:
            case Form.UNION:
                return self._best(list(shape.arguments), data, path, self.read)
            case Form.RECORD:
                subclasses = map(shape_of, subclasses_of(shape.origin))
                return self._best([shape, *subclasses], data, path, self._record)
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
                item_values = self._fields(shape, members, path).values()
                return tuple(item_values) if shape.origin is tuple else shape.origin(*item_values)
            case Form.ARRAY:
                [item] = shape.arguments
                parts: Any = [
                    self.read(item, element, f"{path}[{index}]")
                    for index, element in enumerate(split_array(data))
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
        limits = [meta for meta in shape.metadata if isinstance(meta, msgspec.Meta)]
        if limits and self._checks is Checks.ALL:
            msgspec.convert(parts, Annotated[type(parts), *limits])
        factory = shape.arguments[-1].origin
        return collection_of(shape.origin, parts, factory if factory in DEFAULT_FACTORIES else None)

    def _key(self, shape: Shape, name: str) -> Any:
        try:
            return read_key(shape, name)
        except _DECODE_ERRORS:
            if self._checks is not Checks.NONE:
                raise
            return name

    def _fields(self, shape: Shape, members: dict[str, bytes], path: str) -> dict[str, Any]:
        """Decode the members of an object that are declared fields, and return them by field name."""
        values = {}
        for field in shape.fields:
            if field.key in members:
                values[field.name] = self.read(field.shape, members[field.key], f"{path}.{field.key}")
            elif field.is_required and not (self._checks is Checks.NONE and is_pydantic(shape.origin)):
                raise ValueError(f"{path}: the required field {field.key!r} is missing")
        return values

    def _tagged(self, shape: Shape, name: str) -> list[Shape]:
        """Return the classes called ``name`` that the expected type allows at this position in the document.

        A class name stored in the document can therefore never select an arbitrary class.
        """
        records = [member for member in shape.members if member.form is Form.RECORD]
        if matches := [record for record in records if record.origin.__qualname__ == name]:
            return matches
        bases = [record.origin for record in records]
        if self._checks is Checks.NONE:
            candidates = [kind for base in self._classes for kind in (base, *subclasses_of(base, math.inf))]
        else:
            candidates = [kind for base in bases for kind in subclasses_of(base)]
        if matches := [shape_of(kind) for kind in dict.fromkeys(candidates) if kind.__qualname__ == name]:
            return matches
        raise _UnknownClass(f"expected {name_of(shape.bare)}, got the class {name!r}")

    def _best(self, shapes: list[Shape], data: bytes, path: str, read: Callable[..., Any]) -> Any:
        """Decode part of a document with each candidate type, and return the best match.

        The best candidate is the one that drops the fewest keys of the JSON object. Ties go to the candidate
        with the most matching ``Literal`` fields, then to the one that adds the fewest fields, and then to
        the first.
        """
        if len(shapes) == 1:
            return read(shapes[0], data, path)
        written = parse_json(without_class_tags(data))
        best: tuple[tuple[int, ...], Any] | None = None
        errors = []
        members = written if isinstance(written, dict) else {}
        unlikely = [
            candidate
            for candidate in shapes
            if any(members.get(key, valid[0]) not in valid for key, valid in candidate.literals.items())
        ]
        for shape in sorted(shapes, key=unlikely.__contains__):
            if best is not None and not best[0][0] and shape in unlikely:
                break
            try:
                if _reader(shape).obstacle:
                    continue
                value = read(shape, data, path)
                rewritten = parse_json(self._write(value, with_subclasses=CLASS_KEY in data))
            except _UnknownClass, RecursionError:
                raise
            except Exception as error:  # noqa: BLE001 - a validator may raise any error on foreign data
                errors.append(why(error))
                continue
            fields, lost, added, literals = fields_of(value), 0, 0, 0
            if isinstance(written, dict) and isinstance(rewritten, dict):
                kept = [field.key for field in shape.fields] if shape.form is Form.TYPED_DICT else rewritten
                lost, added = len(written.keys() - kept), max(0, len(fields or ()) - len(written))
                literals = sum(key in written for key in _literals(value))
            is_changed = rewritten != written or type(rewritten) is not type(written)
            tags_used = len(list(records_in(value))) if self._checks is Checks.NONE else 0
            score = (lost, -tags_used, -literals, added, is_changed)
            if best is None or score < best[0]:
                best = score, value
        if best is None:
            raise ValueError("; or ".join(dict.fromkeys(errors)))
        return best[1]

    def _write(self, value: Any, *, with_subclasses: bool = False) -> bytes:
        """Re-encode a decoded value, for comparison with the original document."""
        write: Callable[[Any], bytes] = functools.partial(write_json, with_subclasses=with_subclasses)
        write = write_fieldwise if self._is_fieldwise else write
        try:
            return write(value)
        except _DECODE_ERRORS:
            return write(expanded(value))

    def _record(self, shape: Shape, data: bytes, path: str) -> Any:
        """Decode a dataclass, model or struct as exactly the given class, without trying its subclasses."""
        kind, direct = shape.origin, _reader(shape_of(shape.bare)).direct
        self._classes |= shape.records
        if not (is_root_model(kind) or data.startswith(b"{")) and direct:
            # The data is not a JSON object, so the class must have a custom JSON form.
            return direct(data)
        members = {"root": data} if is_root_model(kind) else split_object(_without_own_tag(data))
        members = with_field_names(kind, members)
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
                # Ignore errors in this field, because a validator of the enclosing class may still accept it.
                with suppress(*_DECODE_ERRORS):
                    if _has_subclass(
                        value := self.read(field.shape, part, f"{path}.{field.key}"), field.shape
                    ):
                        subclassed[field.key] = value
        if not subclassed:
            return direct(without_class_tags(data))
        if not is_pydantic(kind):
            return _constructed(shape, self._fields(shape, members, path), members)
        values = {key: subclassed[key] if key in subclassed else parse_json(members[key]) for key in members}
        content = values["root"] if is_root_model(kind) else values
        return kind.model_validate(content, strict=False, by_alias=True, by_name=True)

    def _unvalidated_record(self, shape: Shape, members: dict[str, bytes], data: bytes, path: str) -> Any:
        """Decode a dataclass, model or struct so that its fields have exactly the stored values.

        If the class's validators reject the data, they are bypassed. If they change a field, the stored value
        is put back.
        """
        kind, record, kept = shape.origin, None, set()
        with suppress(Exception):  # Validators can raise any exception.
            record = _DocumentReader(shape, Checks.ALL)._record(shape, without_class_tags(data), path)  # noqa: SLF001
            written = self._write(record)
            rewritten = {"root": written} if is_root_model(kind) else split_object(written)
            kept = {key for key, part in members.items() if rewritten.get(key) == part}
        if record is None:
            values = self._fields(shape, members, path)
            record = _constructed(shape, values, members, is_validated=False)
        else:
            changed = [field for field in shape.fields if field.key in members.keys() - kept]
            values = {
                field.name: self.read(field.shape, members[field.key], f"{path}.{field.key}")
                for field in changed
            }
        setter = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
        for name, value in values.items():
            setter(record, name, value)
        return record


class _UnknownClass(LookupError):
    """Raised when the class name stored in a document matches no allowed class.

    The decoder must not fall back to another candidate type.
    """


def _without_own_tag(data: bytes) -> bytes:
    return b"{" + data[tag.end() :] if (tag := CLASS_TAG.match(data)) else data


def _constructed(
    shape: Shape, values: dict[str, Any], members: dict[str, bytes], *, is_validated: bool = True
) -> Any:
    """Construct a dataclass, model or similar object from its decoded field values."""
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
    if described_fields(kind):
        return _built(kind, completed(kind, values, is_validated=is_validated), is_validated=is_validated)
    if dataclasses.is_dataclass(kind):
        parameters = {name: name for name in signature_of(shape.origin).parameters}
    else:
        fields = (field for field in kind.__attrs_attrs__ if field.init)
        parameters = {field.name: getattr(field, "alias", None) or field.name.lstrip("_") for field in fields}
    try:
        record = kind(**{parameters[name]: value for name, value in values.items() if name in parameters})
    except Exception:
        if is_validated:
            raise
        return object.__new__(kind)
    for name in values.keys() - parameters:
        object.__setattr__(record, name, values[name])
    return record


def _built(kind: Any, values: dict[str, Any], *, is_validated: bool) -> Any:
    """Build a dataclass as msgspec does: without its constructor, but with its ``__post_init__``."""
    record = object.__new__(kind)
    for field in dataclasses.fields(kind):
        if field.name in values or field.default is not dataclasses.MISSING:
            object.__setattr__(record, field.name, values.get(field.name, field.default))
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(record, field.name, field.default_factory())
    if hasattr(kind, "__post_init__"):
        with suppress(*(() if is_validated else (Exception,))):
            record.__post_init__()
    return record


def _class_defaults(kind: type[Any]) -> list[tuple[str, Any]]:
    """Return the defaults that a dataclass instance may inherit from its class instead of storing them."""
    if not dataclasses.is_dataclass(kind) or not kind.__dictoffset__:
        return []
    fields = (field for field in dataclasses.fields(kind) if field.default is not dataclasses.MISSING)
    return [
        (field.name, field.default) for field in fields if getattr(kind, field.name, None) is field.default
    ]


def _literals(value: Any) -> dict[str, tuple[Any, ...]]:
    return {} if fields_of(value) is None else shape_of(type(value)).literals


def _has_narrower_subclass(kind: type[Any]) -> bool:
    """Return whether any subclass of this class adds a ``Literal`` field.

    LangChain's ``HumanMessage`` is an example of such a subclass.
    """
    subclasses = subclasses_of(kind) if kind.__subclasses__() else ()
    return any(len(shape_of(subclass).literals) > len(shape_of(kind).literals) for subclass in subclasses)


def _has_subclass(value: Any, shape: Shape) -> bool:
    return any(type(record) not in shape.records for record in records_in(value))
