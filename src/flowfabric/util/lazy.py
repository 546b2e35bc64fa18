"""Packages that load their modules when something of them is asked for first."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


def load_name(package: str, name: str, modules: Iterable[str]) -> Any:
    """What a package offers by this name.

    Args:
        package: the package's own name.
        name: what is asked for, which may also be a module that nobody has imported yet.
        modules: those of the package where it may be, each after the ones that it loads.

    Raises:
        AttributeError: there is no such name.
    """
    for module in modules:
        found = import_module(f"{package}.{module}")
        if hasattr(found, name):
            return getattr(found, name)
    try:
        return import_module(f"{package}.{name}")
    except ModuleNotFoundError as missing:
        if missing.name != f"{package}.{name}":
            raise
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
