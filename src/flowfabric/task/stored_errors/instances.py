"""Reading an object's state, and creating an object with that state without calling its constructor."""

import dataclasses
import enum
import sys
import sysconfig
from collections import OrderedDict, deque
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import BuiltinFunctionType, GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any, Final

import msgspec

from flowfabric.task.stored_errors.imports import package_of

BUILTIN_BASES: Final = (OrderedDict, dict, list, tuple, set, frozenset, deque, str, bytes, int, float)
"""The built-in types whose subclasses hold items or a value, in addition to their attributes."""

_NOT_STATE: Final = ("__dict__", "__weakref__", "__class__")


def may_be_instantiated(kind: type, own_package: str) -> bool:
    """Return whether stored data may be turned into an instance of a class that is not an exception.

    An attacker who controls the attributes of library objects could combine those objects to run arbitrary
    code. So only data classes and the application's own classes are allowed, and only if they define neither
    ``__call__`` nor ``__del__``.

    Args:
        kind: the class to check.
        own_package: the package of the step's function, which counts as application code.
    """
    if any(name in vars(base) for base in kind.__mro__ for name in ("__del__", "__call__")):
        return False
    return is_data_class(kind) or _is_application_class(kind, own_package)


def is_data_class(kind: type) -> bool:
    """Return whether a class is a data container, such as a dataclass, a model, an enum or a collection."""
    return (
        issubclass(kind, (*BUILTIN_BASES, enum.Enum, msgspec.Struct, SimpleNamespace))
        or dataclasses.is_dataclass(kind)
        or any(
            "__attrs_attrs__" in vars(base) or "__pydantic_fields__" in vars(base) for base in kind.__mro__
        )
    )


def is_pure_python(kind: type) -> bool:
    """Return whether a class's instances keep all of their state in attributes."""
    return _native_base(kind) is object


def builtin_base(kind: type) -> Any:
    """Return the built-in collection or scalar type that a class extends, or None."""
    return next((base for base in BUILTIN_BASES if issubclass(kind, base)), None)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's slots, C-level fields and ``__dict__`` items, without evaluating properties."""
    attributes = {}
    for name, descriptor in _descriptors(type(value)).items():
        with suppress(Exception):  # a slot may not be set
            item = descriptor.__get__(value)
            # Skip the None fields of built-in exceptions. An unset field also reads as None, but setting it
            # to None explicitly would change the result of `str()`.
            if item is not None or descriptor.__objclass__.__module__ != "builtins":
                attributes[name] = item
    with suppress(AttributeError):
        instance_dict = object.__getattribute__(value, "__dict__")
        attributes |= {name: item for name, item in list(instance_dict.items()) if type(name) is str}
    return attributes


def allocate(kind: type, *arguments: Any) -> Any:
    """Create an instance without running any ``__new__`` or ``__init__`` that is written in Python."""
    base: Any = _native_base(kind)
    return base.__new__(kind, *arguments)


def set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    """Restore the attributes that ``attributes_of`` returned, even on an instance of a frozen class.

    Raises:
        AttributeError: a read-only field has a different value.
    """
    descriptors = _descriptors(type(value))
    for name, item in attributes.items():
        if name not in descriptors:
            object.__getattribute__(value, "__dict__")[name] = item
            continue
        try:
            descriptors[name].__set__(value, item)
        except AttributeError:
            if descriptors[name].__get__(value) != item:
                raise


def _descriptors(kind: type) -> dict[str, Any]:
    descriptor_types = (
        (MemberDescriptorType, GetSetDescriptorType)
        if issubclass(kind, BaseException)
        else (MemberDescriptorType,)
    )
    return {
        name: descriptor
        for base in reversed(kind.__mro__)
        if base not in (object, BaseException, BaseExceptionGroup)
        for name, descriptor in vars(base).items()
        if type(descriptor) in descriptor_types and name not in _NOT_STATE
    }


def _native_base(kind: type) -> type:
    while not isinstance(vars(kind).get("__new__"), BuiltinFunctionType) and kind.__base__ is not None:
        kind = kind.__base__
    return kind


def _is_application_class(kind: type, own_package: str) -> bool:
    package = package_of(str(kind.__module__))
    if package in sys.stdlib_module_names or package == "flowfabric":
        return False
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return package in (own_package, "__main__") or (file is not None and not _is_installed_file(file))


@cache
def _is_installed_file(file: str) -> bool:
    path = Path(file)
    is_library = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_library or path.is_relative_to(sysconfig.get_path("purelib"))
