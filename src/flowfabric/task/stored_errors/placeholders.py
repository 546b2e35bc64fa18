"""Placeholders for the parts of a caught exception that could not be stored.

If a handler uses a placeholder, its execution is held back until its code changes.
"""

import inspect
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, TypeAlias

lazy from flowfabric.task.stored_errors.records import StoredClass

HoldBack: TypeAlias = Callable[[str], NoReturn]

_is_inspecting: Final = ContextVar("flowfabric_is_inspecting", default=False)


class NotStored(Exception):
    """A stored value cannot be rebuilt. The message is the reason for holding the execution back."""


@contextmanager
def inspecting() -> Iterator[None]:
    """Make placeholders raise ``NotStored`` inside the block, instead of holding the execution back.

    This is used while FlowFabric itself reads an exception.
    """
    token = _is_inspecting.set(True)
    try:
        yield
    finally:
        _is_inspecting.reset(token)


def refuse(hold_back: HoldBack, description: str) -> NoReturn:
    """Hold the execution back because the handler uses a value that was not stored."""
    reason = (
        f"the handler uses {description} of a caught exception, which was not stored; read that value "
        "inside the step that raises the exception"
    )
    if _is_inspecting.get():
        raise NotStored(reason)
    hold_back(reason)


@dataclass(kw_only=True)
class Snapshot:
    """The stored data about an object that a placeholder replaces."""

    path: str
    hold_back: HoldBack
    stored_class: StoredClass
    find_class: Callable[[], type | None]
    fields: dict[str, Any] = field(default_factory=dict)
    items: dict[Any, Any] | None = None
    ignores_case: bool = False
    is_true: bool | None = None
    text: str | None = None
    shown: str | None = None


class Placeholder:
    """A substitute for an object that could not be stored in full.

    It provides the object's stored public attributes, ``str()`` and ``repr()``. Any other use holds the
    execution back.
    """

    __slots__ = ("_flowfabric_snapshot",)

    def __init__(self, snapshot: Snapshot) -> None:
        self._flowfabric_snapshot = snapshot

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The original class, for ``isinstance``."""
        try:
            return self._flowfabric_snapshot.find_class() or type(self)
        except NotStored:
            _use(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("__", "_flowfabric")):
            raise AttributeError(name)
        snapshot = self._flowfabric_snapshot
        if name in snapshot.fields:
            return snapshot.fields[name]
        # Python 3.15 reads the attributes of an AttributeError's object to suggest a name in its traceback.
        if (frame := inspect.currentframe()) and frame.f_back and frame.f_back.f_globals is vars(traceback):
            raise AttributeError(name)
        refuse(snapshot.hold_back, f"{snapshot.path}.{name} ({snapshot.stored_class.name})")

    def __repr__(self) -> str:
        snapshot = self._flowfabric_snapshot
        return snapshot.shown or f"<{snapshot.stored_class.name}, not stored>"

    def __str__(self) -> str:
        text = self._flowfabric_snapshot.text
        return _use(self) if text is None else text

    def __format__(self, spec: str) -> str:
        return _use(self) if spec else str(self)

    def __bool__(self) -> bool:
        is_true = self._flowfabric_snapshot.is_true
        return _use(self) if is_true is None else is_true


class MappingPlaceholder(Placeholder):
    """A placeholder for a library's own mapping, such as response headers. Its items can be read."""

    __slots__ = ()

    def __getitem__(self, key: Any) -> Any:
        items = _items(self)
        if self._flowfabric_snapshot.ignores_case and isinstance(key, str):
            key = next((name for name in items if name.lower() == key.lower()), key)
        return items[key]

    def __contains__(self, key: Any) -> bool:
        return self.get(key, self) is not self

    def __iter__(self) -> Iterator[Any]:
        return iter(_items(self))

    def __len__(self) -> int:
        return len(_items(self))

    def __bool__(self) -> bool:
        return bool(_items(self))

    def __getattr__(self, name: str) -> Any:
        if name in ("keys", "values", "items"):
            return getattr(_items(self), name)
        return super().__getattr__(name)

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the item for a key, or ``default`` if there is none."""
        try:
            return self[key]
        except KeyError:
            return default


def snapshot_of(value: Any) -> Snapshot | None:
    """Return a placeholder's snapshot, or None for any other value."""
    return value._flowfabric_snapshot if issubclass(type(value), Placeholder) else None


def _items(placeholder: Placeholder) -> dict[Any, Any]:
    items = placeholder._flowfabric_snapshot.items
    return _use(placeholder) if items is None else items


def _use(placeholder: Placeholder, *_: Any, **__: Any) -> NoReturn:
    snapshot = placeholder._flowfabric_snapshot
    refuse(snapshot.hold_back, f"{snapshot.path} ({snapshot.stored_class.name})")


# Python looks up operator methods on the class, bypassing `__getattr__`, so each is defined explicitly.
_BINARY: Final = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_OTHERS: Final = (
    "eq ne lt le gt ge hash len iter next reversed contains getitem setitem delitem call enter exit aenter "
    "aexit await aiter anext int float complex index round neg pos abs invert bytes buffer fspath"
)
for _name in (*_OTHERS.split(), *_BINARY.split(), *(f"r{name}" for name in _BINARY.split())):
    setattr(Placeholder, f"__{_name}__", _use)
