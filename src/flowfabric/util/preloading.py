"""Loading FlowFabric's lazily imported modules when a worker or a process of its pool starts.

A deployment may replace the package's files under a running worker. A module that the worker imported only
afterwards would belong to another version than the rest.
"""

import sys
from contextlib import suppress
from importlib import import_module
from typing import Final

OPTIONAL: Final = {
    "flowfabric.codec.model_schemas": "pydantic",
    "flowfabric.observability.exporter": "flowfabric.observability.metrics",
    "flowfabric.observability.metrics": "flowfabric.observability.metrics",
    "flowfabric.observability.tracing": "flowfabric.observability.tracing",
    "flowfabric.remote": "flowfabric.remote",
    "flowfabric.server": "flowfabric.server",
    "flowfabric.stores.postgres": "flowfabric.stores.postgres",
    "flowfabric.stores.sqlite": "flowfabric.stores.sqlite",
    "flowfabric.stores.valkey": "flowfabric.stores.valkey",
    "flowfabric.testing": "flowfabric.testing",
    "flowfabric.worker.health": "flowfabric.worker.health",
}
"""The packages that only some programs use, each with the module whose presence shows that it is in use."""


def preload_modules(packages: tuple[str, ...] = ("flowfabric.",)) -> None:
    """Import each module of FlowFabric that a loaded one imports lazily, except unused optional packages.

    Args:
        packages: the prefixes of the modules that this process may use.
    """
    seen: set[str] = set()
    while names := {name for name in sys.lazy_modules.copy() if name.startswith(packages)} - seen:
        seen |= names
        unused = tuple(f"{package}." for package, sign in OPTIONAL.items() if sign not in sys.modules)
        for name in sorted(names):
            if f"{name}.".startswith(unused):
                continue
            # `lazy from parent import child` lists both names, and the child may or may not be a module.
            parent, _, child = name.rpartition(".")
            with suppress(Exception):  # The first use of a module that cannot be imported reports the error.
                if not hasattr(import_module(parent), child):
                    import_module(name)
