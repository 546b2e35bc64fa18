"""The simulation, which runs handlers in virtual time and can crash their worker at chosen points."""

from flowfabric.util.lazy import load_name


def __getattr__(name: str) -> object:
    # In earlier releases, this package was a single module with the names of `runner`.
    is_released = name in ("Simulation", "Stuck", "SyncSimulation", "simulate")
    return load_name(__name__, name, ("runner",) if is_released else ())
