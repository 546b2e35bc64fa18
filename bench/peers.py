"""``python -m bench.peers``: FlowFabric beside other systems, on the same kind of store and in the same run.

Two worker processes with 16 handlers each drain a queue that was filled before. Then a third process submits
and signals one at a time, while they are idle. Systems take turns, each on a new server; figures are medians.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

from bench.scene import (
    descendants,
    fresh_postgres,
    fresh_sqlite,
    fresh_valkey,
    fsync_us,
    processor_s,
    task_us,
)
from bench.systems import SAMPLE

ROOT = Path(__file__).parents[1]
PEERS_PYTHON = ROOT / ".bench-venv/bin/python"
STORES = {
    "valkey": (partial(fresh_valkey, "everysec"), "appendfsync everysec", ("dramatiq", "taskiq")),
    "postgres": (fresh_postgres, "synchronous_commit on", ("pgqueuer", "dbos")),
    "sqlite": (fresh_sqlite, "synchronous FULL", ("dbos",)),
}
COLUMNS = ("drained/s", "workers us", "server us", "submit ms", "signal ms")
PATIENCE_S = 120
LATENCY_S = 1.5
"""For how long each latency is sampled."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stores", nargs="*", metavar="STORE", help=f"of {', '.join(STORES)}; all when absent")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--count", type=int, default=8_000, help="how many are drained; by dbos a tenth")
    parser.add_argument("--alone", action="store_true", help="without the peers")
    parser.add_argument(
        "--baseline", metavar="SRC", help="the src folder of another checkout, to compare with"
    )
    options = parser.parse_args()
    print(f"this machine: one asyncio task {task_us():.1f} us, one fdatasync {fsync_us():.0f} us")
    for store in options.stores or STORES:
        fresh, durability, peers = STORES[store]
        systems = {"flowfabric": ("flowfabric", "")}
        if options.baseline:
            systems["baseline"] = ("flowfabric", options.baseline)
        systems |= {peer: (peer, "") for peer in peers if not options.alone}
        rounds, settings = {label: [] for label in systems}, {}
        for _ in range(options.rounds):
            for label, (name, source) in systems.items():
                with fresh() as url:
                    count = options.count // 10 if name == "dbos" else options.count
                    settings[label], figures = measure(name, url, count, source)
                rounds[label].append(figures)
        print(f"\n{f'{store}, {durability}':<32}{''.join(f'{column:>12}' for column in COLUMNS)}   we drain")
        ours = median(figures[0] for figures in rounds["flowfabric"])
        for label, found in rounds.items():
            medians = [median(column) for column in zip(*found, strict=True)]
            cells = "".join(f"{value:>12,.1f}" for value in medians)
            print(f"{label:<32}{cells:<60}{ours / medians[0]:>9.2f} x  {settings[label]}", flush=True)


def measure(name: str, url: str, count: int, source: str = "") -> tuple[str, list[float]]:
    """The settings of a system, and its figures in the order of ``COLUMNS``."""
    with contextlib.ExitStack() as stack:
        samples = Path(stack.enter_context(tempfile.NamedTemporaryFile()).name)
        command = [sys.executable if name == "flowfabric" else PEERS_PYTHON, "-m", "bench.systems", name, url]
        environment = {**os.environ, "PYTHONPATH": source}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        client, *workers = processes = [
            stack.enter_context(subprocess.Popen([*command, samples], env=environment, cwd=ROOT, **pipes))
            for _ in range(3)
        ]
        for process in processes:
            settings = process.stdout.readline().strip()
            _order("prepare", process)
        _order(f"fill {count}", client)
        _order("work", *workers)

        warm = len(_wait_for(samples, count // 10))
        groups = [worker.pid for worker in workers], descendants(os.getpid()) - {one.pid for one in processes}
        before = [sum(map(processor_s, pids)) for pids in groups]
        begun = sorted(at for _, at in _wait_for(samples, count))[count // 10 :]
        figures = [len(begun) / (begun[-1] - begun[0])]
        for pids, used in zip(groups, before, strict=True):
            figures.append((sum(map(processor_s, pids)) - used) / max(count - warm, 1) * 1e6)

        for order in ("submit", "signal") if name in ("flowfabric", "dbos") else ("submit",):
            samples.write_bytes(b"")
            found, end = [], time.monotonic() + LATENCY_S
            while time.monotonic() < end or len(found) < 5:
                _order(order, client)
                found = _wait_for(samples, len(found) + 1)
            figures.append(median(at - sent for sent, at in found) * 1_000)
        return settings, figures


def _order(order: str, *processes: subprocess.Popen) -> None:
    for process in processes:
        print(order, file=process.stdin, flush=True)
    for process in processes:
        if "done\n" not in process.stdout:
            raise RuntimeError(f"{process.args[3]} ended with {process.wait()} when it was to {order}")


def _wait_for(samples: Path, count: int) -> list[tuple[float, float]]:
    end = time.monotonic() + PATIENCE_S
    while samples.stat().st_size < count * SAMPLE.size:
        if time.monotonic() > end:
            raise TimeoutError(f"fewer than {count} handlers have run in {PATIENCE_S} s")
        time.sleep(0.01)
    return list(SAMPLE.iter_unpack(samples.read_bytes()))


if __name__ == "__main__":
    main()
