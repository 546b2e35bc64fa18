"""``python -m bench [NAME ...]``: run benchmarks and print their figures.

Exits with 1 if a figure is on the wrong side of its bound.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import platform
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path

import msgspec

from bench import scale
from bench.rig import StoreSetup
from bench.rounds import add_options
from bench.scene import Figure, fresh_place, fresh_postgres, fresh_sqlite, fresh_valkey, fsync_us, task_us

NAMES = (
    "startup",
    "calls",
    "core",
    "throughput",
    "latency",
    "steps",
    "flows",
    "locks",
    "offload",
    "server",
    "page",
    "crowd",
    "retention",
    "growth",
)
VALKEY_NAMES = ("memory", "client")
"""Those that only make sense on a Valkey server, and are only run when asked for."""


def main() -> int:
    """Run what was asked for, and say how it went."""
    arguments = _parse()
    print(f"Python {platform.python_version()}")
    print(f"this machine: one asyncio task {task_us():.1f} us, one fdatasync {fsync_us():.0f} us")
    found: list[Figure] = []
    for figure in chain(_measure_alone(arguments), _measure_at_scale(arguments)):
        print(_line(figure), flush=True)
        found.append(figure)
    if arguments.json:
        Path(arguments.json).write_bytes(json.dumps([msgspec.to_builtins(f) for f in found]).encode())
    missed = [figure.name for figure in found if not figure.holds]
    if missed:
        print(f"missed: {', '.join(missed)}")
    return 1 if missed else 0


def _measure_alone(arguments: argparse.Namespace) -> Iterator[Figure]:
    """Run the chosen benchmarks that this process drives through a store's URL."""
    names = [name for name in arguments.names if name not in scale.COMPARISONS]
    if not names:
        return
    with _places(arguments) as fresh:
        for name in names:
            with fresh() as url:
                figures = _run(name, url, uvloop=arguments.uvloop)
            if arguments.url is not None:  # the bounds are those of a store on this machine's disk
                figures = [msgspec.structs.replace(figure, floor=None, ceiling=None) for figure in figures]
            yield from figures


def _measure_at_scale(arguments: argparse.Namespace) -> Iterator[Figure]:
    """Run the chosen comparisons, each of which starts its own servers."""
    for name in arguments.names:
        for store in _stores_of(name, arguments) if name in scale.COMPARISONS else ():
            yield from scale.measure(
                name,
                store,
                rounds=arguments.rounds,
                seconds=arguments.seconds,
                size=arguments.count,
                baseline=arguments.baseline,
            )


def _stores_of(name: str, arguments: argparse.Namespace) -> list[StoreSetup]:
    """Return the stores of a comparison, or none if it cannot run on the store that was asked for."""
    if arguments.url is not None or (arguments.valkey and name == "open-transaction"):
        return []
    if arguments.valkey:
        return [StoreSetup("valkey", appendfsync=arguments.valkey)]
    return [
        StoreSetup(kind) for kind in (["postgres"] if arguments.postgres else scale.COMPARISONS[name].stores)
    ]


@contextlib.contextmanager
def _places(arguments: argparse.Namespace) -> Iterator[Callable[[], AbstractContextManager[str]]]:
    """What makes a fresh place in the store that was asked for."""
    if arguments.url is not None:
        print(arguments.url.partition("://")[0])
        yield partial(fresh_place, arguments.url)
    elif arguments.postgres:
        print("PostgreSQL on this machine, synchronous_commit=on")
        with fresh_postgres() as url:
            yield partial(fresh_place, url)
    elif arguments.valkey:
        print(f"Valkey on this machine, appendonly=yes, appendfsync={arguments.valkey}")
        with fresh_valkey(arguments.valkey) as url:
            yield partial(fresh_place, url)
    else:
        print("SQLite, synchronous=FULL")
        yield fresh_sqlite


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"of {', '.join(NAMES)} and the comparisons {', '.join(scale.COMPARISONS)}; all when absent; "
        f"with --valkey also {', '.join(VALKEY_NAMES)}",
    )
    parser.add_argument("--uvloop", action="store_true", help="use uvloop")
    place = parser.add_mutually_exclusive_group()
    place.add_argument(
        "--url",
        help="a PostgreSQL database or Valkey server to measure, in new schemas or below new prefixes that "
        "stay; a new SQLite file when absent",
    )
    place.add_argument(
        "--postgres", action="store_true", help="start a PostgreSQL server that waits for the disk"
    )
    place.add_argument(
        "--valkey",
        nargs="?",
        const="always",
        choices=("always", "everysec"),
        help="start a Valkey server that waits for the disk, always unless everysec is said",
    )
    parser.add_argument("--json", metavar="FILE", help="write the figures to a file")
    add_options(parser)
    arguments = parser.parse_args()
    for name in arguments.names:
        if name not in (*NAMES, *VALKEY_NAMES, *scale.COMPARISONS):
            parser.error(f"unknown name {name!r}")
        if name in scale.COMPARISONS and not _stores_of(name, arguments):
            parser.error(f"{name} cannot run on this store")
    arguments.names = arguments.names or [*NAMES, *scale.COMPARISONS]
    return arguments


def _run(name: str, url: str, *, uvloop: bool) -> list[Figure]:
    measure = import_module(f"bench.{name}").measure
    factory = import_module("uvloop").new_event_loop if uvloop else None
    with asyncio.Runner(loop_factory=factory) as runner:
        figures: list[Figure] = runner.run(measure(url))
    return figures


def _line(figure: Figure) -> str:
    bound = ""
    if figure.floor is not None:
        bound = f"floor {figure.floor:,.{0 if figure.floor >= 100 else 1}f}"
    if figure.ceiling is not None:
        bound = f"ceiling {figure.ceiling:,g}"
    verdict = "" if not bound else ("ok" if figure.holds else "MISSED")
    return f"{figure.name:<44} {figure.value:>10,.2f} {figure.unit:<4} {bound:<16} {verdict:<7} {figure.note}"


if __name__ == "__main__":
    sys.exit(main())
