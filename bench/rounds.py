"""Comparisons in rounds: the variants take turns, so that all meet the same machine, and medians count."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.rig import Rig, StoreSetup, open_rig

Row = dict[str, float]
"""The figures of a measurement by column. Ratios compare the first column."""
Workload = Callable[[Rig, int, float], Row]
"""A measurement, given a rig, a size and the seconds to measure for."""

FOREIGN_CORES_MAX = 0.2


class Variant(NamedTuple):
    """One side of a comparison."""

    module: str
    size: int
    source: str | None = None


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of every comparison."""
    parser.add_argument("--rounds", type=_positive, default=3, help="runs of each side of a comparison (3)")
    parser.add_argument(
        "--count", type=_positive, help="a comparison's size: jobs, turns, processes and so on"
    )
    parser.add_argument("--seconds", type=_positive, default=3, help="how long a rate is measured (3)")
    parser.add_argument(
        "--baseline", metavar="SRC", type=_source, help="the src folder of another checkout, to compare with"
    )


def compare(
    name: str,
    workload: Workload,
    store: StoreSetup,
    variants: Mapping[str, Variant],
    *,
    rounds: int,
    seconds: float,
) -> dict[str, Row]:
    """Measure each variant on a new store in every round, then print the medians and return them."""
    print(f"\n{name}: {store}; medians of {rounds}", flush=True)
    rows: dict[str, list[Row]] = {label: [] for label in variants}
    settings, foreign_cores = {}, 0.0
    for _ in range(rounds):
        for label, variant in variants.items():
            begun, begun_foreign_s = time.monotonic(), _foreign_s()
            with open_rig(variant.module, store, variant.source) as rig:
                rows[label].append(workload(rig, variant.size, seconds))
            settings[label] = rig.settings
            foreign_s = _foreign_s() - begun_foreign_s - rig.orphans_s
            foreign_cores = max(foreign_cores, foreign_s / (time.monotonic() - begun))

    medians = {
        label: {column: median(row[column] for row in found) for column in found[0]}
        for label, found in rows.items()
    }
    columns = list(next(iter(medians.values())))
    print(f"{'':<32}{''.join(f'{column:>16}' for column in columns)}   range of {columns[0]}")
    for label, row in medians.items():
        cells = "".join(f"{row[column]:>16,.1f}" if column in row else " " * 16 for column in columns)
        values = [first(one) for one in rows[label]]
        print(f"{label:<32}{cells}   {f'{min(values):,.1f} to {max(values):,.1f}':<22}{settings[label]}")
    if foreign_cores > FOREIGN_CORES_MAX:
        print(f"warning: other processes used up to {foreign_cores:.1f} cores, so the times are unreliable")
    return medians


def first(row: Row) -> float:
    """Return the figure that ratios compare."""
    return next(iter(row.values()))


def _foreign_s() -> float:
    """Return the machine's processor time so far, less that of this process and its ended children."""
    totals = Path("/proc/stat").read_text(encoding="ascii").split()[1:9]
    user, nice, system, _idle, _iowait, _irq, _softirq, stolen = map(int, totals)
    return (user + nice + system + stolen) / os.sysconf("SC_CLK_TCK") - sum(os.times()[:4])


def _positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def _source(text: str) -> str:
    # Python would silently fall back to the installed package, and compare it with itself.
    if not Path(text, "flowfabric/__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} does not contain the package flowfabric")
    return str(Path(text).resolve())
