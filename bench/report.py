"""Running benchmarks one after another, and printing their figures beside their goals."""

import platform
import sys
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from bench.scene import Figure, fsync_us, task_us

Benchmark = tuple[str, Callable[[], list[Figure]]]
"""A name, and the function that measures."""


def report(benchmarks: Iterable[Benchmark], json_file: str | None = None) -> int:
    """Run all benchmarks, and return 1 if one has failed or missed a goal."""
    print(f"Python {platform.python_version()}")
    print(f"this machine: one asyncio task {task_us():.1f} us, one fdatasync {fsync_us():.0f} us")
    found: list[Figure] = []
    failed = []
    for name, measure in benchmarks:
        try:
            figures = measure()
        except Exception:  # noqa: BLE001 - a broken benchmark must not cost the figures of the others
            traceback.print_exc(file=sys.stdout)
            failed.append(f"failed: {name}")
        else:
            print(*map(_line, figures), sep="\n", flush=True)
            found += figures
    if json_file:
        Path(json_file).write_bytes(msgspec.json.encode(found))
    problems = [f"missed: {figure.name}" for figure in found if not figure.holds] + failed
    print("", *problems, sep="\n")
    return 1 if problems else 0


def _line(figure: Figure) -> str:
    bound = ""
    if figure.floor is not None:
        bound = f"floor {figure.floor:,g}"
    if figure.ceiling is not None:
        bound = f"ceiling {figure.ceiling:,g}"
    verdict = "" if not bound else ("ok" if figure.holds else "MISSED")
    return f"{figure.name:<44} {figure.value:>10,.2f} {figure.unit:<4} {bound:<16} {verdict:<7} {figure.note}"
