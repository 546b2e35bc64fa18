"""``python -m bench [NAME ...]``: run benchmarks and print their figures.

Runs all of them, and then exits with 1 if one has failed or missed a goal.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
from collections.abc import Iterator
from functools import partial
from importlib import import_module

import msgspec

from bench import fleet, peers, provider_limits, scale, stops, strict_provider, tenant_turns
from bench.report import Benchmark, report
from bench.rig import StoreSetup
from bench.rounds import add_options
from bench.scene import Figure, fresh_place

NAMES = (
    "startup",
    "calls",
    "records",
    "core",
    "throughput",
    "latency",
    "stops",
    "steps",
    "loops",
    "flows",
    "locks",
    "tenants",
    "offload",
    "server",
    "page",
    "crowd",
    "retention",
    "growth",
    "breadth",
    "tokens",  # last, because its imports would lengthen the garbage collections of the others
)
VALKEY_NAMES = ("memory", "client")
"""The benchmarks that need a Valkey server. They start one unless a store is chosen."""
SHARING = {
    "tenant-turns": tenant_turns,
    "provider-limits": provider_limits,
    "strict-provider": strict_provider,
}
"""The benchmarks in which two worker processes share a PostgreSQL or Valkey server of their own."""


def main() -> int:
    """Run the chosen benchmarks, and return the exit status."""
    arguments = _parse()
    return report(_benchmarks(arguments), arguments.json)


def _benchmarks(arguments: argparse.Namespace) -> Iterator[Benchmark]:
    for name in peers.COMPARISONS if arguments.peers else ():
        yield name, partial(peers.measure, name, arguments)
    compare = partial(
        scale.measure,
        rounds=arguments.rounds,
        seconds=arguments.seconds,
        size=arguments.count,
        baseline=arguments.baseline,
    )
    for name in arguments.names:
        if name in scale.COMPARISONS:
            yield from ((name, partial(compare, name, store)) for store in _stores_of(name, arguments))
        elif name in fleet.SCENES:
            yield name, partial(fleet.measure, name, size=arguments.count, baseline=arguments.baseline)
        elif name in SHARING:
            measure = partial(SHARING[name].measure, rounds=arguments.rounds, jobs=arguments.count)
            yield from ((name, partial(measure, store)) for store in _stores_of(name, arguments))
        elif name == "stops":
            measure = partial(
                stops.measure, rounds=arguments.rounds, samples=arguments.count, baseline=arguments.baseline
            )
            yield from ((name, partial(measure, store)) for store in _stores_of(name, arguments))
        else:
            yield name, partial(_measure_alone, name, arguments)
        if name == "tokens":
            paced = partial(
                import_module("bench.tokens").measure_paced, tokens=arguments.count, rounds=arguments.rounds
            )
            for store in _stores_of(name, arguments):
                for source in dict.fromkeys((None, arguments.baseline)):
                    yield name, partial(paced, store, source=source)


def _measure_alone(name: str, arguments: argparse.Namespace) -> list[Figure]:
    """Run a benchmark that this process drives through a store's URL."""
    measure = import_module(f"bench.{name}").measure
    factory = import_module("uvloop").new_event_loop if arguments.uvloop else None
    with _fresh_store(name, arguments) as url, asyncio.Runner(loop_factory=factory) as runner:
        figures: list[Figure] = runner.run(measure(url))
    if arguments.url is not None:  # the goals are those of a store on this machine's disk
        return [msgspec.structs.replace(figure, floor=None, ceiling=None) for figure in figures]
    return figures


def _stores_of(name: str, arguments: argparse.Namespace) -> list[StoreSetup]:
    """Return the stores of a comparison, or none if it cannot run on the store that was asked for."""
    if arguments.url is not None or (arguments.valkey and name == "open-transaction"):
        return []
    if arguments.valkey:
        return [StoreSetup("valkey", appendfsync=arguments.valkey)]
    usual = (
        ("postgres", "valkey") if name in (*SHARING, "stops", "tokens") else scale.COMPARISONS[name].stores
    )
    return [StoreSetup(kind) for kind in (["postgres"] if arguments.postgres else usual)]


@contextlib.contextmanager
def _fresh_store(name: str, arguments: argparse.Namespace) -> Iterator[str]:
    """Print a benchmark's heading, and yield the URL of an empty store of the chosen kind."""
    if arguments.url is not None:
        label, server = arguments.url.partition("://")[0], contextlib.nullcontext(arguments.url)
    else:
        is_valkey = arguments.valkey or name in VALKEY_NAMES
        kind = "postgres" if arguments.postgres else "valkey" if is_valkey else "sqlite"
        setup = StoreSetup(kind, appendfsync=arguments.valkey or "everysec")
        label, server = str(setup), setup.start()
    print(f"\n{name}: {label}", flush=True)
    with server as url:
        if arguments.url is None and kind == "sqlite":
            yield url
        else:
            with fresh_place(url) as place:
                yield place


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"of {', '.join((*scale.COMPARISONS, *fleet.SCENES, *SHARING, *VALKEY_NAMES, *NAMES))}; "
        "fleet for every fleet-*; all when absent",
    )
    parser.add_argument("--peers", action="store_true", help="first run the comparisons of make peers")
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
    arguments.names = [
        one for name in arguments.names for one in (fleet.SCENES if name == "fleet" else [name])
    ]
    fleets = () if arguments.valkey or arguments.url else fleet.SCENES
    for name in arguments.names:
        if name not in (*NAMES, *VALKEY_NAMES, *scale.COMPARISONS, *fleet.SCENES, *SHARING):
            parser.error(f"unknown name {name!r}")
        if name in (*scale.COMPARISONS, *SHARING, "stops") and not _stores_of(name, arguments):
            parser.error(f"{name} cannot run on this store")
        if name in fleet.SCENES and not fleets:
            parser.error(f"{name} starts its own PostgreSQL server")
    on_valkey = () if arguments.postgres or arguments.url else VALKEY_NAMES
    arguments.names = arguments.names or [*scale.COMPARISONS, *fleets, *SHARING, *on_valkey, *NAMES]
    return arguments


if __name__ == "__main__":
    sys.exit(main())
