"""For tests of programs that use FlowFabric, and for those who write a store.

``simulate`` runs an app in virtual time, and ``crash_at_each_step`` kills its worker at every place.
``EngineHarness`` (or ``Bed``) is an engine on any store with a manual clock. ``FaultyStore`` injects faults.
``flowfabric.testing.conformance`` holds the suite that every store has to pass.
"""

from flowfabric.testing.clock import ManualClock
from flowfabric.testing.dump import differences, dump
from flowfabric.testing.harness import Bed, EngineHarness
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
    "crash_at_each_step",
    "differences",
    "dump",
    "simulate",
]
