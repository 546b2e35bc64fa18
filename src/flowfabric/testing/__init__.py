"""Test helpers for programs that use FlowFabric, and for authors of stores.

``simulate`` runs an app in virtual time, and ``crash_at_each_step`` kills its worker at every crash point.
``check_recording`` compares an app with a real run that ``flowfabric debug`` has saved.
``EngineHarness`` (or ``Bed``) is an engine on any store with a manual clock. ``FaultyStore`` injects faults.
``flowfabric.testing.conformance`` holds the suite that every store has to pass.

Names are imported on first use, because pytest loads this package, with the plugin, into every test run.
"""

import sys
from types import ModuleType
from typing import TYPE_CHECKING, Final

from flowfabric.util.lazy import load_name

if TYPE_CHECKING:
    from flowfabric.testing.clock import ManualClock
    from flowfabric.testing.dump import differences, dump
    from flowfabric.testing.harness import Bed, EngineHarness
    from flowfabric.testing.recordings import check_recording
    from flowfabric.testing.simulation.crash_points import Crash, crash_at_each_step
    from flowfabric.testing.simulation.runner import Simulation, Stuck, SyncSimulation, simulate
    from flowfabric.testing.stores import FaultyStore, RecordingStore, StoreAround

__all__ = [
    "Bed",
    "Crash",
    "EngineHarness",
    "FaultyStore",
    "ManualClock",
    "RecordingStore",
    "Simulation",
    "StoreAround",
    "Stuck",
    "SyncSimulation",
    "check_recording",
    "crash_at_each_step",
    "differences",
    "dump",
    "simulate",
]

# Hide the module-level `__getattr__` from type checkers, or they would accept any imported name.
if not TYPE_CHECKING:
    _HOMES: Final = (
        "clock",
        "dump",
        "stores",
        "harness",
        "simulation.runner",
        "simulation.crash_points",
        "recordings",
    )

    def __getattr__(name: str) -> object:
        value = load_name(__name__, name, _HOMES if name in __all__ else ())
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})

    class _Package(ModuleType):
        """A module class that keeps the submodule ``dump`` from shadowing the function ``dump``."""

        def __setattr__(self, name: str, value: object) -> None:
            if name != "dump" or not isinstance(value, ModuleType):
                super().__setattr__(name, value)

    sys.modules[__name__].__class__ = _Package
