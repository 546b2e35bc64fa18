"""Lazy loading for packages that import their modules on first attribute access."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


def load_name(package: str, name: str, modules: Iterable[str]) -> Any:
    """Import and return an attribute of a lazily loaded package.

    Args:
        package: the package's name.
        name: the attribute, which may also be a submodule that has not been imported yet.
        modules: the submodules to search in order, each listed after the submodules that it imports.

    Raises:
        AttributeError: the package has no such attribute or submodule.
    """
    for module in modules:
        candidate = import_module(f"{package}.{module}")
        if hasattr(candidate, name):
            return getattr(candidate, name)
    try:
        return import_module(f"{package}.{name}")
    except ModuleNotFoundError as missing:
        if missing.name != f"{package}.{name}":
            raise
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
