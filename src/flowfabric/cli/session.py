"""One command's event loop, and its connection to the store."""

from __future__ import annotations

import asyncio
import getpass
import logging
import signal
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from flowfabric.cli.exits import INTERRUPTED, OK, invalid_as_usage
from flowfabric.client.connect import server_engine
from flowfabric.engine.engine import Engine
from flowfabric.stores.urls import is_server, require_store, store_for

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import AsyncIterator, Callable, Coroutine

    from flowfabric.contracts.base import Command
    from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric.cli")

T = TypeVar("T")


def run(work: Coroutine[Any, Any, T]) -> T:
    """Run one verb on an event loop, on uvloop where that is installed."""
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(work)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:  # nothing may run in here, or each of its errors would carry this one along
        return None
    return uvloop.new_event_loop


def run_until_stopped(work: Coroutine[Any, Any, None]) -> int:
    """Run a verb that uses ``stop_on_signals``. Returns the exit code."""
    try:
        run(work)
    except asyncio.CancelledError:
        return INTERRUPTED
    return OK


@asynccontextmanager
async def open_engine(
    arguments: Namespace, *, create: bool = False, everywhere: bool = False
) -> AsyncIterator[AnyEngine]:
    """The engine over the store, or behind the server, that the command line names.

    Args:
        arguments: the command line.
        create: whether a store that is not there yet is made. Looking must not make one, because
            the reason is nearly always a wrong path.
        everywhere: whether all namespaces are seen, not only the one that the command line names.

    Raises:
        UsageError: the URL names no store, or the token cannot be one.
        Unauthorized: the server does not know the token in ``FF_TOKEN``.
        StoreError: the store cannot be used, or the server not reached.
    """
    namespace = None if everywhere else arguments.namespace
    with invalid_as_usage():
        if is_server(arguments.url):
            engine = server_engine(arguments.url, None, namespace=namespace)
        else:
            if not create:
                require_store(arguments.url)
            engine = Engine(store_for(arguments.url), namespace=namespace, actor=user_name())
    await engine.start()
    try:
        yield engine
    finally:
        await engine.stop()


async def execute(arguments: Namespace, command: Command[T], **options: bool) -> T:
    """Carry out the only command of a verb. The options are those of ``open_engine``."""
    async with open_engine(arguments, **options) as engine:
        return await engine.execute(command)


async def read_with_time(arguments: Namespace, command: Command[T]) -> tuple[T, int]:
    """The same for a read whose instants are shown as ages: its outcome, and the store's clock."""
    async with open_engine(arguments) as engine:
        return await engine.execute(command), await engine.now()


async def pages(engine: AnyEngine, command: Command[T], field: str = "cursor") -> AsyncIterator[T]:
    """Every page of a list. The command's ``field`` takes the ``next_<field>`` of the page before."""
    while True:
        yield (page := await engine.execute(command))
        if (cursor := getattr(page, f"next_{field}")) is None:
            return
        command = replace(command, **{field: cursor})


def user_name() -> str:
    """Who sits at this machine, for the operator log; nobody where the system does not say."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError, ImportError):
        return ""
    return name if name.isprintable() else ascii(name)


def stop_on_signals(stop: Callable[[], None]) -> list[signal.Signals]:
    """Drain at the first SIGTERM or SIGINT; at the second one leave at once, by cancelling this task.

    Args:
        stop: begins to drain.

    Returns:
        What has been received, as it comes.
    """
    received: list[signal.Signals] = []
    main = asyncio.current_task()
    assert main is not None

    def on_signal(number: signal.Signals) -> None:
        received.append(number)
        if len(received) == 1:
            log.info("%s received: draining; once more to leave at once", number.name)
            stop()
        else:
            main.cancel()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal, number)
    return received
