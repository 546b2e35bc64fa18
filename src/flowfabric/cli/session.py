"""The event loop and the store connection of a subcommand."""

import asyncio
import getpass
import logging
import os
import signal
from argparse import Namespace
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from msgspec.structs import replace
lazy import uvloop

from flowfabric.cli.exits import INTERRUPTED, OK, UsageError, invalid_as_usage
from flowfabric.cli.output import print_note, printable
from flowfabric.contracts.base import Command
from flowfabric.engine.engine import Engine
from flowfabric.engine.layers import Layer
from flowfabric.stores.urls import is_server, missing_file, require_store, store_for, unless_own_password
lazy from flowfabric.app import FlowFabric
lazy from flowfabric.client.connect import server_engine
lazy from flowfabric.engine.interface import AnyEngine
lazy from flowfabric.stores.passwords import PasswordFunction
lazy from flowfabric.util.stop_signals import handle_stop_signals

log = logging.getLogger("flowfabric.cli")


def run[T](work: Coroutine[Any, Any, T], *, runs_handlers: bool = False) -> T:
    """Run a subcommand's coroutine on a new event loop, using uvloop if it is installed.

    ``FF_EVENT_LOOP`` chooses another for handlers. Windows's selector loop would not do for ``dev`` itself,
    since it has no subprocesses, nor for a server, since it has at most 512 sockets.
    """
    chosen = os.environ.get("FF_EVENT_LOOP", "") if runs_handlers else ""
    if chosen not in ("", "selector"):
        work.close()
        raise UsageError("FF_EVENT_LOOP names no known event loop. Set it to selector, or remove it.")
    factory: Callable[[], asyncio.AbstractEventLoop] | None = None
    if chosen:
        factory = asyncio.SelectorEventLoop
    elif find_spec("uvloop"):
        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(work)


def run_until_stopped(work: Coroutine[Any, Any, int | None], *, runs_handlers: bool = False) -> int:
    """Run a subcommand that uses ``stop_on_signals``, and return its exit code."""
    try:
        return run(work, runs_handlers=runs_handlers) or OK
    except asyncio.CancelledError:
        return INTERRUPTED


@asynccontextmanager
async def open_engine(
    arguments: Namespace, *, create: bool = False, everywhere: bool = False, layers: Sequence[Layer] = ()
) -> AsyncIterator[AnyEngine]:
    """Open an engine for the store or server that the command line names.

    A store of an earlier format is refused if the parser declares that the subcommand writes.

    Args:
        arguments: the parsed command line.
        create: whether to create the store if it does not exist. Read-only subcommands must not, because
            a missing store nearly always means a wrong path.
        everywhere: whether the engine sees all namespaces instead of only the selected namespace.
        layers: the layers around the engine.

    Raises:
        UsageError: the URL names no store, or the API token is malformed.
        Unauthorized: the server rejects the token in ``FF_TOKEN``.
        StoreError: the store is unusable, or the server is unreachable.
    """
    namespace = None if everywhere else arguments.namespace
    new_file = None
    with invalid_as_usage():
        if is_server(arguments.url):
            engine = server_engine(
                arguments.url, None, namespace=namespace, layers=layers, for_reading=not arguments.writes
            )
        else:
            if create:
                new_file = missing_file(arguments.url)
            else:
                require_store(arguments.url)
            store = store_for(
                arguments.url, for_reading=not arguments.writes, password=password_of(arguments)
            )
            engine = Engine(store, namespace=namespace, actor=user_name(), layers=layers)
    await engine.start()
    try:
        note_new_store(new_file)
        yield engine
    finally:
        await engine.stop()


def use_store_of(app: FlowFabric, arguments: Namespace) -> None:
    """Let a subcommand log in as an app does, to the app's store unless ``--url`` names another."""
    arguments.url = arguments.url_given or app.url
    arguments.password_function = app._password  # noqa: SLF001


def password_of(arguments: Namespace) -> PasswordFunction | None:
    """Return the password function of the subcommand's app, if it has both."""
    given = vars(arguments)
    return unless_own_password(given.get("url_given"), given.get("password_function"))


def note_new_store(file: str | None) -> None:
    """Name the SQLite file that a subcommand has created, if any: its user may be in the wrong folder."""
    if file is not None:
        print_note(printable(f"created a new SQLite store at {Path(file).absolute()}"))


async def execute[T](arguments: Namespace, command: Command[T], **options: Any) -> T:
    """Open an engine, execute a single command and return its result. ``options`` go to ``open_engine``."""
    async with open_engine(arguments, **options) as engine:
        return await engine.execute(command)


async def read_with_time[T](arguments: Namespace, command: Command[T]) -> tuple[T, int]:
    """Execute a query, and return its result with the store's current time, for displaying ages."""
    async with open_engine(arguments) as engine:
        return await engine.execute(command), await engine.now()


async def pages[T](engine: AnyEngine, command: Command[T], field: str = "cursor") -> AsyncGenerator[T]:
    """Yield every page of a paginated query.

    ``field`` names the command's cursor field. Each page's ``next_<field>`` attribute is the cursor for the
    next page.
    """
    while True:
        yield (page := await engine.execute(command))
        if (cursor := getattr(page, f"next_{field}")) is None:
            return
        command = replace(command, **{field: cursor})


def user_name() -> str:
    """Return the current user's login name for the operator log, or an empty string if it is unknown."""
    try:
        name = getpass.getuser()
    except KeyError, OSError, ImportError:
        return ""
    return name if name.isprintable() else ascii(name)


def stop_on_signals(
    stop: Callable[[], None],
    is_ending: Callable[[], bool] = lambda: False,
    on_arrival: Callable[[int], None] | None = None,
) -> list[signal.Signals]:
    """Install handlers for SIGTERM and SIGINT.

    The first signal calls ``stop``, and the second signal cancels the asyncio task that called this function.

    Args:
        stop: a function that starts a graceful shutdown.
        is_ending: a function that says whether the cleanup has begun. A cancellation would cut that short,
            so it then takes a third signal.
        on_arrival: see ``handle_stop_signals``, which also decides which signals count.

    Returns:
        A list to which the signals are appended as they arrive.
    """
    main = asyncio.current_task()
    assert main is not None

    def on_signal(number: signal.Signals, position: int) -> None:
        if position == 1:
            log.info(
                "%s received: draining before shutdown; send the signal again to exit immediately",
                number.name,
            )
            stop()
        elif position > 2 or not is_ending():  # noqa: PLR2004 - the third signal
            main.cancel()

    return handle_stop_signals(on_signal, on_arrival)
