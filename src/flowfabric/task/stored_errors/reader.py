"""Rebuilding an exception from its stored form.

If the exception itself, a member of an exception group or a cause cannot be rebuilt, the execution is held
back immediately. Any other object that cannot be rebuilt becomes a placeholder.
"""

import base64
import enum
import re
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.task.stored_errors import instances
from flowfabric.task.stored_errors.adapters import adapter_for
from flowfabric.task.stored_errors.classes import ClassFinder
from flowfabric.task.stored_errors.imports import package_of
from flowfabric.task.stored_errors.lazy_texts import LAZY_TEXT, build_lazy_text
from flowfabric.task.stored_errors.placeholders import (
    HoldBack,
    MappingPlaceholder,
    NotStored,
    Placeholder,
    Snapshot,
)
from flowfabric.task.stored_errors.records import TAG, StoredClass, StoredObject, printable
from flowfabric.task.stored_errors.scalars import SCALAR_READERS
from flowfabric.task.stored_errors.stand_ins import with_fixed_text, without_attributes
from flowfabric.util.redaction import MASK

_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")
_COLLECTIONS: Final[dict[str, type]] = {"tuple": tuple, "set": set, "frozenset": frozenset, "dict": dict}
_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    **SCALAR_READERS,
    "bytes": str.encode,
    "bytearray": lambda text: bytearray(text.encode()),
    "bytes64": base64.b64decode,
    "bytearray64": lambda text: bytearray(base64.b64decode(text)),
    "str64": lambda text: base64.b64decode(text).decode(errors="surrogatepass"),
}


class Reader:
    """A decoder that rebuilds the objects of one stored exception."""

    def __init__(
        self,
        classes: Sequence[StoredClass],
        objects: Sequence[StoredObject],
        function: Any,
        hold_back: HoldBack,
    ) -> None:
        self._classes, self._objects, self._hold_back = classes, objects, hold_back
        self._finder = ClassFinder(function, hold_back)
        self._own_package = package_of(str(getattr(function, "__module__", "")))
        self._built: dict[int, Any] = {}
        self._exception_classes: dict[int, type[BaseException]] = {}

    def exception(self, index: int, path: str = "", *, is_raised: bool = False) -> BaseException:
        """Rebuild the exception at an index of the object table.

        Raises:
            NotStored: the exception cannot be rebuilt.
        """
        if issubclass(type(built := self._built.get(index)), BaseException):
            return built  # type: ignore[return-value]
        stored = self._objects[index]
        described = self._classes[stored.cls]
        if stored.cls not in self._exception_classes:
            self._exception_classes[stored.cls] = self._finder.find_exception(described, is_raised=is_raised)
        kind = self._exception_classes[stored.cls]
        try:
            if stored.form == "omitted":
                error = self._built[index] = instances.allocate(
                    without_attributes(kind, described, self._hold_back)
                )
                return error  # type: ignore[no-any-return]
            error = self._build_exception(index, kind, path, is_raised=is_raised)
            if not _shows_as(error, stored.text):
                kind = with_fixed_text(kind, described, stored.text or "")
                error = self._build_exception(index, kind, path, is_raised=is_raised)
        except Exception as problem:
            self._built.pop(index, None)
            if isinstance(problem, NotStored):
                raise
            raise NotStored(
                f"the caught exception {described.name} cannot be rebuilt from its stored form"
            ) from problem
        return error

    def _build_exception(self, index: int, kind: type, path: str, *, is_raised: bool) -> BaseException:
        stored, adapter = self._objects[index], adapter_for(kind)
        members = [self.exception(member, path, is_raised=is_raised) for member in stored.members]
        if members:
            error = instances.allocate(kind, str(stored.content[0]), members)
        elif adapter and adapter.build:
            error = adapter.build(kind, self._fields(stored, path))
        else:
            try:
                error = instances.allocate(kind)
            except TypeError:
                # A class implemented in C may require its state as arguments to `__new__`.
                error = instances.allocate(kind, *self._value(stored.content, path))
        self._built[index] = error
        arguments = self._value(stored.content, _at(path, "args"))
        BaseException.args.__set__(error, (*arguments, members) if members else arguments)  # type: ignore[attr-defined]
        if not (adapter and adapter.build):
            instances.set_attributes(error, self._fields(stored, path))
        links: dict[str, Any] = {}
        if stored.cause is not None:
            links["__cause__"] = self.exception(stored.cause, _at(path, "__cause__"))
        if stored.context is not None:
            with suppress(NotStored):  # `__context__` is only informative, so losing it is harmless
                links["__context__"] = self.exception(stored.context, _at(path, "__context__"))
        for name, value in (*links.items(), ("__suppress_context__", stored.suppress_context)):
            # Setting the attribute through its descriptor works even for a frozen dataclass.
            vars(BaseException)[name].__set__(error, value)
        assert isinstance(error, BaseException)
        return error

    def _value(self, form: Any, path: str) -> Any:
        if type(form) is list:
            return [self._value(item, path) for item in form]
        if type(form) is not dict:
            return form
        if TAG not in form:
            return {key: self._value(item, path) for key, item in form.items()}
        tag, data = form[TAG], form["v"]
        if tag == "object":
            return self._object(data, path)
        if tag == "lost":
            return Placeholder(self._snapshot(self._classes[data], path))
        # Fall back to a placeholder if decoding fails. That happens if a dict key is a placeholder, a class
        # is missing, or a time zone or tag is unknown.
        with suppress(Exception):
            if tag == "class":
                kind = self._finder.find(self._classes[data])
                if kind is not None and (issubclass(kind, BaseException) or instances.is_data_class(kind)):
                    return kind
            elif tag == LAZY_TEXT:
                return build_lazy_text(*self._value(data, path))
            elif tag in _COLLECTIONS:
                return _COLLECTIONS[tag](self._value(data, path))
            else:
                return _READERS[tag](data)
        name = "type" if tag == "class" else str(tag)
        return Placeholder(self._snapshot(StoredClass(mro=(("builtins", name, "name"),)), path))

    def _object(self, index: int, path: str) -> Any:
        if index in self._built:
            return self._built[index]
        stored = self._objects[index]
        described = self._classes[stored.cls]
        # Use a placeholder if the class is gone, has changed or may not be instantiated.
        with suppress(Exception):
            if described.mro[-1][:2] == ("builtins", "BaseException") or stored.form == "exception":
                return self.exception(index, path)
            if stored.form == "instance" and (kind := self._finder.find(described)) is not None:
                built = self._built[index] = self._build_instance(index, kind, path)
                return built
        snapshot = self._snapshot(described, path)
        is_mapping = (
            stored.form == "snapshot" and type(stored.content) is list and stored.content[1] is not None
        )
        placeholder = self._built[index] = (MappingPlaceholder if is_mapping else Placeholder)(snapshot)
        if stored.form == "snapshot":
            snapshot.text, snapshot.shown = stored.text, stored.shown
            if type(content := self._value(stored.content, path)) is list:
                snapshot.is_true, snapshot.items, snapshot.ignores_case = content
        snapshot.fields = self._fields(stored, path)
        return placeholder

    def _build_instance(self, index: int, kind: type, path: str) -> Any:
        stored, adapter = self._objects[index], adapter_for(kind)
        if issubclass(kind, enum.Enum):
            return kind(stored.content) if issubclass(kind, enum.Flag) else kind[stored.content]
        if adapter and adapter.build:
            return adapter.build(kind, self._fields(stored, path))
        if not adapter and not instances.may_be_instantiated(kind, self._own_package):
            raise NotStored(kind.__name__)
        if issubclass(kind, msgspec.Struct):
            # A `msgspec.Struct` cannot be created without its fields, so call its constructor.
            fields = self._fields(stored, path)
            return kind(**{name: fields[name] for name in kind.__struct_fields__ if name in fields})
        base = instances.builtin_base(kind)
        is_immutable = base in (tuple, frozenset, str, bytes, int, float)
        value = instances.allocate(kind, *([self._value(stored.content, path)] if is_immutable else []))
        self._built[index] = value
        if base is deque:
            deque.__init__(value, *self._value(stored.content, path))
        elif base in (list, set):
            base.__init__(value, self._value(stored.content, path))
        elif base is not None and not is_immutable:
            for key, item in self._value(stored.content, path).items():
                base.__setitem__(value, key, item)
        instances.set_attributes(value, self._fields(stored, path))
        return value

    def _fields(self, stored: StoredObject, path: str) -> dict[str, Any]:
        return {name: self._value(form, _at(path, name)) for name, form in stored.fields.items()}

    def _snapshot(self, described: StoredClass, path: str) -> Snapshot:
        return Snapshot(
            path=path,
            hold_back=self._hold_back,
            stored_class=described,
            find_class=lambda: self._finder.find(described),
        )


def _shows_as(error: BaseException, text: str | None) -> bool:
    """Return whether a rebuilt exception can be displayed like the original.

    ``str(error)`` must give the stored text, and neither ``str`` nor ``repr`` may use a value that was not
    stored.
    """
    if isinstance(error, (UnicodeDecodeError, UnicodeEncodeError, UnicodeTranslateError)):
        object_type = bytes if isinstance(error, UnicodeDecodeError) else str
        # The `__str__` of Unicode errors uses `object` and `start` without validating them, so check them
        # first.
        if type(error.object) is not object_type or error.start < 0:
            return False
    try:
        repr(error)
        actual = printable(str(error)[:TEXT_CHARS_MAX])[:TEXT_CHARS_MAX]
    except NotStored:
        return False
    except Exception:  # noqa: BLE001 - `str` may have failed in the first run too
        return text is None
    return text is None or MASK in text or _ADDRESS.sub("", actual) == _ADDRESS.sub("", text)


def _at(path: str, name: str) -> str:
    return f"{path}.{name}".removeprefix(".")
