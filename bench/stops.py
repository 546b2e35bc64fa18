"""How long a cancellation takes to stop a streaming step in another process, against a signal."""

from statistics import median

from bench.rig import Rig, StoreSetup, order_all, require
from bench.rounds import Row, Variant, compare
from bench.scene import Figure

MODULE = "stops.flowfabric"
SAMPLES, RATIO_MAX = 40, 2
END_STATES = {"cancel": "cancelled", "signal": "completed"}


def stop_times(rig: Rig, samples: int, seconds: float) -> Row:
    """Stop runs in both ways by turns, and measure until the step's ``finally`` and until the run's end."""
    client, worker = rig.start_processes(2)
    order_all([client, worker], "prepare")
    worker.order("background", "work")
    times: dict[str, list[float]] = {}
    for count, way in enumerate([*END_STATES] * (1 + samples), start=1):
        client.order("start", way)
        rig.wait_for("streaming", count)
        begun, ended, state = client.order("stop", way)
        stopped = rig.wait_for("stopped", count)
        require(len(stopped) == count and stopped[-1].at > begun, "a step stopped early or ran twice")
        require(state == END_STATES[way], f"a {way} left its run {state}")
        times.setdefault(f"{way} ms", []).append(stopped[-1].at - begun)
        times.setdefault(f"{way}, end ms", []).append(ended - begun)
    return {column: median(found[1:]) * 1_000 for column, found in times.items()}  # The first loads modules.


def measure(
    store: StoreSetup, *, rounds: int, samples: int | None = None, baseline: str | None = None
) -> list[Figure]:
    """Print the times, and return the ratio of a cancellation's to a signal's."""
    sources = {"this checkout": None} | ({"baseline": baseline} if baseline else {})
    variants = {label: Variant(MODULE, samples or SAMPLES, source) for label, source in sources.items()}
    row = compare("stops", stop_times, store, variants, rounds=rounds, seconds=0)["this checkout"]
    ratio = row["cancel ms"] / row["signal ms"]
    return [
        Figure(name=f"stops, {store.kind}, cancel against signal", value=ratio, unit="x", ceiling=RATIO_MAX)
    ]
