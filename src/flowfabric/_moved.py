"""Import paths of earlier releases, and the import hook that keeps them working.

Journals store the module of a caught exception, so stored class names are resolved through this table too.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import ModuleType

MOVED: Final = {
    "flowfabric.approvals": "flowfabric.client.approvals",
    "flowfabric.branching.branches": "flowfabric.reruns.branches",  # for `ExitInBranch`
    "flowfabric.budgeting": "flowfabric.client.budgets",
    "flowfabric.dependencies": "flowfabric.handlers.dependencies",
    "flowfabric.engine.feeds": "flowfabric.engine.operations.events",
    "flowfabric.engine.notifier": "flowfabric.engine.notifications.notifier",
    "flowfabric.flows": "flowfabric.client.flows",
    "flowfabric.following": "flowfabric.client.updates",
    "flowfabric.handlers.branches": "flowfabric.reruns.branches",  # for `ExitInBranch`
    "flowfabric.handlers.interrupts": "flowfabric.reruns.interrupts",
    "flowfabric.interrupts": "flowfabric.reruns.interrupts",
    "flowfabric.minting": "flowfabric.engine.ids",
    "flowfabric.observability.readings": "flowfabric.observability.gauges",
    "flowfabric.outcomes": "flowfabric.handlers.exceptions",
    "flowfabric.run": "flowfabric.client.runs",
    "flowfabric.runs": "flowfabric.client.bulk",
    "flowfabric.schedules": "flowfabric.client.schedules",
    "flowfabric.server.access": "flowfabric.server.auth",
    "flowfabric.submissions": "flowfabric.client.submissions",
    "flowfabric.task.children": "flowfabric.task.calls.children",  # for `FailedChildren`
    "flowfabric.task.journal.exceptions": "flowfabric.task.stored_errors.exceptions",  # for `RemoteTraceback`
    "flowfabric.task.signals": "flowfabric.task.journal.signals",  # for `SignalTimeout`
    "flowfabric.testing.bed": "flowfabric.testing.harness",
    "flowfabric.timing": "flowfabric.client.cron",
    "flowfabric.transactions": "flowfabric.client.transactions",
    "flowfabric.urls": "flowfabric.stores.urls",
}
"""The current module of each old import path."""


class _AliasFinder:
    """Builds the module of an old path on demand, from the names of the current module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        # Subclassing `importlib.abc.Loader` would add its imports to every start.
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(MOVED[module.__name__])
        names = {name: value for name, value in vars(current).items() if not name.startswith("__")}
        vars(module).update(names, __all__=[name for name in names if not name.startswith("_")])
        module.__doc__ = f"An alias of ``{current.__name__}``."


def install_aliases() -> None:
    """Make the old paths importable."""
    sys.meta_path.append(_AliasFinder())
