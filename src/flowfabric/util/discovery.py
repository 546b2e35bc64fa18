"""Discovering the modules of a package, so that they do not have to be listed by hand."""

from functools import cache
from importlib import import_module
from pkgutil import iter_modules


def submodule_names(package: str) -> list[str]:
    """Return the sorted names of a package's modules and subpackages, without importing them."""
    return sorted(module.name for module in iter_modules(import_module(package).__path__))


@cache
def import_submodules(package: str) -> None:
    """Import all modules of a package recursively, so that their import-time registrations run."""
    for name in submodule_names(package):
        if hasattr(import_module(f"{package}.{name}"), "__path__"):
            import_submodules(f"{package}.{name}")
