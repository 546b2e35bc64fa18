"""Importing the modules that register the rules and operations.

An engine normally imports them all. The engine of a command such as ``flowfabric show`` begins with those
that inspect runs, which shortens its start, and imports the others when it first needs one.
"""

from collections.abc import Iterable
from importlib import import_module
from typing import Any, Final

from flowfabric.contracts.base import Command
from flowfabric.core.registry import RULES
from flowfabric.engine.operations.registry import OPERATIONS
from flowfabric.util.discovery import import_submodules

_INSPECTING: Final = {
    "core.rules": "budgets.costs executions.history executions.read notes suspensions.waitpoints",
    "engine.operations": "children events explain journal steps",
}


def register_all() -> None:
    """Register every rule and operation."""
    import_submodules("flowfabric.core.rules")
    import_submodules("flowfabric.engine.operations")


def register_inspection() -> None:
    """Register the queries that inspect a run."""
    for package, names in _INSPECTING.items():
        for name in names.split():
            import_module(f"flowfabric.{package}.{name}")


def register_for(commands: Iterable[Command[Any]]) -> None:
    """Register everything, unless each command is a query or an operation that is registered already.

    A registered rule that writes is not enough: an operation may replace it, and its commit needs to know
    which other commands are idempotent.
    """
    for kind in map(type, commands):
        if not (RULES[kind].is_query if kind in RULES else kind in OPERATIONS):
            register_all()
