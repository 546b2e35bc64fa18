"""Converting an exception to its stored form, within a size budget and without credentials.

Objects are written breadth first, so the exception's own attributes come before those of its causes. An
attribute may use at most half of the remaining budget, so a large attribute cannot displace small ones.
"""

import base64
import enum
import math
import re
import sys
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.contracts.limits import NAME_CHARS_MAX, SAFE_INTEGER_MAX, TEXT_CHARS_MAX
from flowfabric.task.stored_errors import instances
from flowfabric.task.stored_errors.adapters import (
    Withheld,
    adapter_for,
    simplified,
    without_request_data,
)
from flowfabric.task.stored_errors.classes import describe
from flowfabric.task.stored_errors.imports import package_of
from flowfabric.task.stored_errors.lazy_texts import LAZY_TEXT, is_lazy, lazy_call
from flowfabric.task.stored_errors.placeholders import snapshot_of
from flowfabric.task.stored_errors.records import TAG, StoredClass, StoredObject, printable, tagged
from flowfabric.task.stored_errors.scalars import SCALARS
from flowfabric.util.redaction import MASK, Redactor

BUDGET_BYTES: Final = 256 * 1024
OBJECT_BYTES: Final = 40
"""The number of bytes that an empty entry in the object table counts towards the size budget."""
DEPTH_MAX: Final = 50
"""The maximum nesting depth of objects, collections and causes. Deeper values are not stored."""
SNAPSHOT_DEPTH_MAX: Final = 3
LOST_MAX: Final = 20
NOTES_MAX: Final = 100

_SEQUENCES: Final = (tuple, set, frozenset)
_OPAQUE_TYPES: Final = (type, ModuleType, FunctionType, MethodType, FrameType)
_OPAQUE_NAME: Final = re.compile(
    r"(Client|Session|Connection|Engine|Config|Settings|Credentials?|Auth|Environ)$"
)
"""A pattern for the names of classes that may hold credentials in any attribute.

No attribute of such an object is stored.
"""


class _TooLarge(Exception):
    """An attribute exceeds its share of the size budget or the maximum depth."""


class _Position(NamedTuple):
    """The location of a value within the exception."""

    path: str
    depth: int = 0
    snapshots: int = 0
    is_reported: bool = True
    """Whether to log a warning if the value at this location cannot be stored."""

    def at(self, name: str) -> _Position:
        return self._replace(path=f"{self.path}.{name}".removeprefix("."), depth=self.depth + 1)


class Writer:
    """An encoder for one exception. The exception becomes the first entry of the ``objects`` table.

    Attributes:
        lost: the attributes that a re-run cannot use, or can use only in part.
    """

    def __init__(self, error: BaseException, redactor: Redactor) -> None:
        self.classes: list[StoredClass] = []
        self.objects: list[StoredObject] = []
        self.lost: list[str] = []
        self._redactor = redactor
        self._own_package = _package_of_step(error)
        self._remaining = BUDGET_BYTES
        self._floor = 0
        """The number of bytes of the size budget that the current attribute must leave unused.

        If writing the attribute would leave fewer bytes, the attribute is not stored.
        """
        self._sources: list[tuple[Any, _Position]] = []
        self._indexes: dict[int, int] = {}
        self._class_indexes: dict[int, tuple[int, object]] = {}
        self._reference(error, _Position(""))
        # `objects` and `_sources` both grow during the loop, as references to new objects are found.
        for stored, (value, position) in zip(self.objects, self._sources, strict=False):
            try:
                self._write_object(stored, value, position)
            except Exception:  # noqa: BLE001 - the object's own code failed, or it is too large
                stored.form, stored.content, stored.fields, stored.members = "omitted", None, {}, ()
                self._report(position, value)

    def _write_object(self, stored: StoredObject, value: Any, position: _Position) -> None:
        kind, snapshot = type(value), snapshot_of(value)
        self._floor = 0
        if issubclass(kind, BaseException):
            self._write_exception(stored, value, position)
        elif snapshot is not None:
            # The value is a placeholder in a rebuilt exception, which an enclosing step is storing again.
            stored.form, stored.text, stored.shown = "snapshot", snapshot.text, snapshot.shown
            content = [snapshot.is_true, snapshot.items, snapshot.ignores_case]
            stored.content = self._attribute(content, position)
            stored.fields = self._fields(snapshot.fields, position)
        elif issubclass(kind, enum.Enum):
            stored.form = "instance"
            stored.content = value.value if issubclass(kind, enum.Flag) else value.name
        elif adapter := adapter_for(kind):
            stored.form = "instance"
            stored.fields = self._fields(adapter.fields(value, self._redactor), position)
        elif instances.is_data_class(kind) or (
            instances.is_pure_python(kind)
            and instances.may_be_instantiated(kind, self._own_package)
            and not _OPAQUE_NAME.search(kind.__name__)
        ):
            stored.form = "instance"
            if base := instances.builtin_base(kind):
                stored.content = self._value(_content_of(value, base), position)
            stored.fields = self._fields(self._attributes(value), position)
        else:
            self._write_snapshot(stored, value, position)

    def _write_exception(self, stored: StoredObject, error: BaseException, position: _Position) -> None:
        stored.text = self._text(str, error)
        adapter = adapter_for(type(error))
        fields = adapter.fields(error, self._redactor) if adapter else instances.attributes_of(error)
        arguments = error.args
        if isinstance(error, BaseExceptionGroup):
            at = position.at("exceptions")
            stored.members = tuple(self._reference(member, at) for member in error.exceptions)
            arguments = (self._redactor.mask(error.message, end=TEXT_CHARS_MAX),)
        if "__notes__" in fields:
            # Tracebacks print `__notes__`, so truncate the notes instead of replacing them with a
            # placeholder.
            notes = fields["__notes__"][:NOTES_MAX]
            fields["__notes__"] = [
                self._redactor.mask(note, end=TEXT_CHARS_MAX) if type(note) is str else str(note)
                for note in notes
            ]
        if position.depth >= DEPTH_MAX and error.__cause__ is not None:
            self._report(position.at("__cause__"), error.__cause__)
        elif error.__cause__ is not None:
            stored.cause = self._reference(error.__cause__, position.at("__cause__"))
        stored.suppress_context = error.__suppress_context__
        stored.content = [self._attribute(argument, position.at("args")) for argument in arguments]
        stored.fields = self._fields(fields, position)
        stored.form = "exception"
        if error.__context__ is not None and position.depth < DEPTH_MAX:
            with suppress(_TooLarge):
                at = position.at("__context__")._replace(is_reported=False)
                stored.context = self._reference(error.__context__, at)

    def _write_snapshot(self, stored: StoredObject, value: Any, position: _Position) -> None:
        """Store only the public data of an object whose class may not be instantiated in a re-run."""
        kind = type(value)
        self._report(position, value)
        if position.snapshots >= SNAPSHOT_DEPTH_MAX or _OPAQUE_NAME.search(kind.__name__):
            return
        inside = position._replace(snapshots=position.snapshots + 1, is_reported=False)
        items, ignores_case = None, False
        if issubclass(kind, Mapping):
            items = {str.__str__(key) if isinstance(key, str) else key: value[key] for key in value}
            names = [key.swapcase() for key in items if type(key) is str and key.swapcase() not in items]
            ignores_case = bool(names) and names[0] in value
        elif not hasattr(kind, "__iter__"):
            # Iterables are excluded, because calling `str` or `repr` on a lazy collection would run its
            # query.
            stored.text, stored.shown = self._text(str, value), self._text(repr, value)
        is_true = None if hasattr(kind, "__bool__") or hasattr(kind, "__len__") else True
        stored.content = self._attribute([is_true, items, ignores_case], inside)
        if not issubclass(kind, _OPAQUE_TYPES):
            public = {name: item for name, item in self._attributes(value).items() if name[:1] != "_"}
            stored.fields = self._fields(public, inside)
        stored.form = "snapshot"

    def _attributes(self, value: Any) -> dict[str, Any]:
        fields = instances.attributes_of(value)
        is_request = "Request" in type(value).__name__ and "headers" in {
            *fields,
            *getattr(type(value), "_fields", ()),
        }
        if is_request or {"method", "url", "headers"} <= fields.keys():
            return without_request_data(fields, self._redactor)
        return fields

    def _fields(self, fields: dict[str, Any], position: _Position) -> dict[str, Any]:
        written = {}
        for name, value in fields.items():
            self._floor = 0
            self._spend(_size(name) + 2)
            if type(value) is not Withheld and self._redactor.is_secret_attribute(name, value):
                written[name] = self._lose(value, position.at(name))
            else:
                written[name] = self._attribute(value, position.at(name))
        return written

    def _attribute(self, value: Any, position: _Position) -> Any:
        """Return an attribute's stored form.

        If the attribute exceeds its share of the size budget, return a marker that is rebuilt as a
        placeholder.
        """
        remaining, count, lost = self._remaining, len(self.objects), len(self.lost)
        self._floor = remaining // 2
        try:
            return self._value(value, position)
        except Exception:  # noqa: BLE001 - the value is too large, or its own code failed
            for source, _ in self._sources[count:]:
                del self._indexes[id(source)]
            del self.objects[count:], self._sources[count:], self.lost[lost:]
            self._remaining, self._floor = remaining, 0
            return self._lose(value, position)
        finally:
            self._floor = 0

    def _value(self, value: Any, position: _Position) -> Any:
        kind = type(value)
        if position.depth > DEPTH_MAX:
            raise _TooLarge
        if kind is Withheld:
            return self._lose(value.value, position._replace(is_reported=False))
        if kind in (str, bytes, bytearray):
            return self._string(value, position)
        if kind in (list, dict, *_SEQUENCES):
            self._spend(20)
            return self._collection(value, position._replace(depth=position.depth + 1))
        is_number = (kind is int and abs(value) <= SAFE_INTEGER_MAX) or (
            kind is float and math.isfinite(value)
        )
        if value is None or kind is bool or is_number:
            form = value
        elif kind in SCALARS:
            form = tagged(kind.__name__, SCALARS[kind][0](value))
        elif issubclass(kind, type) and (issubclass(value, BaseException) or instances.is_data_class(value)):
            form = tagged("class", self._class_index(value))
        elif is_lazy(value) and (call := lazy_call(value)):
            self._spend(OBJECT_BYTES)
            return tagged(LAZY_TEXT, self._value(call, position))
        elif (simple := simplified(value)) is not value:
            return self._value(simple, position)
        else:
            form = tagged("object", self._reference(value, position))
        self._spend(_size(form) + 1)
        return form

    def _string(self, value: str | bytes | bytearray, position: _Position) -> Any:
        if len(value) > self._remaining - self._floor:
            return self._lose(value, position)
        text = self._redactor.mask(
            value if isinstance(value, str) else value.decode(errors="surrogateescape")
        )
        tag = type(value).__name__
        try:
            form = text if tag == "str" else tagged(tag, text)
            size = _size(form)
        except UnicodeEncodeError:
            data = text.encode(errors="surrogatepass" if tag == "str" else "surrogateescape")
            form = tagged(f"{tag}64", base64.b64encode(data).decode())
            size = _size(form)
        if size > self._remaining - self._floor:
            return self._lose(value, position)
        self._spend(size + 1)
        return form

    def _collection(self, value: Any, position: _Position) -> Any:
        if type(value) is not dict:
            forms = [self._value(item, position) for item in self._without_secrets(value)]
            return forms if type(value) is list else tagged(type(value).__name__, forms)
        pairs = []
        for key, item in value.items():
            is_secret = self._redactor.is_secret_item(key, item)
            form = self._lose(item, position) if is_secret else self._value(item, position)
            pairs.append([self._value(key, position), form])
        if all(type(key) is str and key != TAG and MASK not in key for key, _ in pairs):
            return dict(pairs)
        return tagged("dict", pairs)

    def _without_secrets(self, items: Any) -> Iterable[Any]:
        previous = None
        for item in items:
            is_secret = self._redactor.is_secret_after(previous, item)
            yield (MASK.encode() if type(item) is bytes else MASK) if is_secret else item
            previous = item

    def _reference(self, value: Any, position: _Position) -> int:
        """Return an object's index in the table, queueing the object to be written if it is new."""
        if id(value) not in self._indexes:
            self._spend(OBJECT_BYTES)
            stored = StoredObject(cls=self._class_index_of(value), form="omitted")
            self._indexes[id(value)] = len(self.objects)
            self.objects.append(stored)
            self._sources.append((value, position))
        return self._indexes[id(value)]

    def _lose(self, value: Any, position: _Position) -> Any:
        self._spend(OBJECT_BYTES // 2)
        self._report(position, value)
        return tagged("lost", self._class_index_of(value))

    def _report(self, position: _Position, value: Any) -> None:
        snapshot = snapshot_of(value)
        name = snapshot.stored_class.mro[0][1] if snapshot else type(value).__name__
        entry = printable(f"{position.path or 'all attributes'} ({name})")[-NAME_CHARS_MAX:]
        if position.is_reported and entry not in self.lost and len(self.lost) < LOST_MAX:
            self.lost.append(entry)

    def _class_index_of(self, value: Any) -> int:
        snapshot = snapshot_of(value)
        return self._class_index(snapshot.stored_class if snapshot else type(value))

    def _class_index(self, kind: type | StoredClass) -> int:
        if id(kind) not in self._class_indexes:
            stored = kind if isinstance(kind, StoredClass) else describe(kind)
            self._remaining -= _size(stored)
            self._class_indexes[id(kind)] = len(self.classes), kind
            self.classes.append(stored)
        return self._class_indexes[id(kind)][0]

    def _text(self, show: Callable[[Any], str], value: Any) -> str | None:
        try:
            text = stored_text(show(value), self._redactor)
        except Exception:  # noqa: BLE001 - the object can be stored without its text
            return None
        self._spend(_size(text))
        return text

    def _spend(self, size: int) -> None:
        if self._remaining - size < self._floor:
            raise _TooLarge
        self._remaining -= size


def stored_text(text: str, redactor: Redactor) -> str:
    """Mask the credentials in a message and truncate it for storage.

    Masking comes first, so that truncating cannot leave part of a credential visible.
    """
    return printable(redactor.mask(text, end=TEXT_CHARS_MAX))[:TEXT_CHARS_MAX]


def _package_of_step(error: BaseException) -> str:
    """Return the package of the step's function.

    This is the first package in the traceback that belongs to neither FlowFabric nor the standard library.
    """
    frames = traceback.walk_tb(error.__traceback__)
    packages = (package_of(str(frame.f_globals.get("__name__"))) for frame, _ in frames)
    return next(
        (name for name in packages if name != "flowfabric" and name not in sys.stdlib_module_names), ""
    )


def _content_of(value: Any, base: Any) -> Any:
    """Return the plain value held by an object whose class extends a built-in type, such as ``list``."""
    if issubclass(base, dict):
        return dict(base.items(value))
    if base in (str, bytes, int, float):
        return base.__getnewargs__(value)[0]
    items = list(base.__iter__(value))
    if "headers" in getattr(type(value), "_fields", ()) and "Request" in type(value).__name__:
        return list(without_request_data(value._asdict(), Redactor()).values())
    return [items, value.maxlen] if base is deque else items


def _size(form: Any) -> int:
    return len(msgspec.json.encode(form))
