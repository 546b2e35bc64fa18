"""A case of ``bench.breadth``, its measurement, and the three interfaces through which it can act."""

import asyncio
import contextlib
import gc
import io
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import httpx

from bench.breadth.app import make_app
from bench.scene import descendants, fresh_place, fresh_sqlite, processor_s
from flowfabric import FlowFabric, cli, server

Work = Callable[[FlowFabric, int], Awaitable[object]]
"""A coroutine function of a started app and a size."""


class Meter:
    """A context manager that measures the CPU time of this process and of its descendants."""

    used_s = 0.0

    def __enter__(self) -> None:
        gc.collect()
        self._others = descendants(os.getpid())
        self._began_s = self._read()

    def __exit__(self, *_: object) -> None:
        self.used_s = self._read() - self._began_s

    def _read(self) -> float:
        return time.process_time() + sum(map(processor_s, self._others))


class Case(NamedTuple):
    """One feature through one interface.

    Attributes:
        act: a function of a store's URL, a size and a meter, which it enters for the part that counts.
        seed: the work that fills the store before.
    """

    name: str
    size: int
    act: Callable[[str, int, Meter], object]
    seed: Work | None = None


def cpu_s_of(case: Case, url: str, size: int) -> float:
    """Return the CPU time of a case on a new store of the URL's kind."""
    meter = Meter()
    with fresh_sqlite() if url.startswith("sqlite") else fresh_place(url) as own, _without_logs():
        if case.seed is not None:
            in_python(case.seed)(own, size, Meter())
        case.act(own, size, meter)
    return meter.used_s


def in_python(work: Work, *, has_worker: bool = True) -> Callable[[str, int, Meter], None]:
    """Return the act of a coroutine function, which checks its own work."""

    async def run(url: str, size: int, meter: Meter) -> None:
        async with make_app(url) as ff, ff.worker(concurrency=50) if has_worker else contextlib.nullcontext():
            with meter:
                await work(ff, size)

    return lambda *given: asyncio.run(run(*given))


def as_command(*words: str, shows: str = "") -> Callable[[str, int, Meter], None]:
    """Return the act of a command line whose output must have a text. Both may hold ``{size}``."""

    def act(url: str, size: int, meter: Meter) -> None:
        output = io.TextIOWrapper(written := io.BytesIO(), encoding="utf-8", write_through=True)
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), meter:
            status = cli.main(["--url", url, *(word.format(size=size) for word in words)])
        text = written.getvalue().decode()
        assert (status, shows.format(size=size) in text) == (0, True), text[-500:]

    return act


def over_http(
    work: Callable[[httpx.AsyncClient, int], Awaitable[object]],
) -> Callable[[str, int, Meter], None]:
    """Return the act of a client of a server in this process. A response other than a success fails it."""

    async def check(response: httpx.Response) -> None:
        assert response.status_code < httpx.codes.BAD_REQUEST, await response.aread()

    async def run(url: str, size: int, meter: Meter) -> None:
        async with make_app(url) as ff:
            transport = httpx.ASGITransport(
                server.make_app(server.Service(ff.engine, server.ServerOptions()))
            )
            options = {"base_url": "http://localhost", "event_hooks": {"response": [check]}}
            async with httpx.AsyncClient(transport=transport, **options) as client:
                with meter:
                    await work(client, size)

    return lambda *given: asyncio.run(run(*given))


@contextlib.contextmanager
def _without_logs() -> Iterator[None]:
    logging.disable(logging.ERROR)  # Many runs fail on purpose.
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
