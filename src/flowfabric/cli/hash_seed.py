"""Giving a worker its store's ``PYTHONHASHSEED``, so that all workers iterate over a set in the same order.

Python reads the variable only when it starts, so the worker restarts. The app decides which store it uses,
but importing it may be slow and have side effects. So a worker first takes the seed of the store that its
settings name, and restarts after the import only if that was not possible or the app uses another store.
A new store has no seed, and must not be created before the app has chosen it. So the worker picks a seed,
and offers it after the import. ``debug`` restarts in the same way, with the seed of its recording.

The seed stays random without a warning for ``check``, ``dev``, in-memory stores, ``python -R`` and apps with
``store=``. It stays random with a warning under a debugger, under a trace or profile function other than
coverage.py's or cProfile's, with ``-E`` or ``-I``, if ``--config`` is a pipe, and if the server cannot supply
it. If the operating system refuses the restart, the worker exits with 1. Between two imports, ``atexit``
functions get five seconds.
"""

import asyncio
import logging
import os
import secrets
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final, Literal, NoReturn

from flowfabric.cli.restart import (
    ProcessStart,
    is_debugged_or_profiled,
    restart_obstacle,
    restore_process_name,
)
from flowfabric.contracts.keyring import HASH_SEED_MAX, ReadHashSeedArgs
from flowfabric.core.records import KEYRING_ID, Keyring, key_for
from flowfabric.errors import FlowFabricError
from flowfabric.stores.urls import is_in_memory, is_server, store_exists, store_for
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.app import FlowFabric
lazy from flowfabric.client.connect import open_engine, server_engine

VARIABLE: Final = "PYTHONHASHSEED"
EARLY_READ_S: Final = 2.0
"""How long to wait for a store that the app may not use. After that, the app is imported first."""

_SOURCE_VARIABLE: Final = "_FLOWFABRIC_HASH_SEED_SOURCE"
"""Tells a restarted worker that its seed is not the user's, and where it comes from."""
_REMEDY: Final = f"Set {VARIABLE} to the same secret number for all workers of the store."

log = logging.getLogger("flowfabric.cli")


class HashSeedAdoption:
    """The start of a worker that owns its process. Each method either returns or restarts the process.

    Args:
        command: the name of the subcommand on the command line.
        settings_file: the file that a restarted worker has to read again, if there is one.
    """

    def __init__(self, command: str, settings_file: Path | None = None) -> None:
        restore_process_name()
        self._source = os.environ.pop(_SOURCE_VARIABLE, None)
        self._start = ProcessStart.read()
        self._seed = self._start.environment.get(VARIABLE, "")
        self._adopted_store: tuple[str, Path] | None = None
        self._obstacle = restart_obstacle(command)
        if settings_file is not None and not settings_file.is_file():
            self._obstacle = "its settings come from a pipe, which cannot be read twice"
        if sys.flags.ignore_environment and self._seed != "random":
            self._seed, self._obstacle = "", f"Python ignores {VARIABLE} unless you remove -E and -I"

    def before_import(self, url: str, namespace: str, *, is_default: bool) -> None:
        """Adopt the seed of the store that the settings name, if it can be read without any change to it.

        For a new store, pick one. If the default store is missing, though, the app probably names another.
        """
        if self._source == "settings":
            self._adopted_store = url, Path.cwd()
        if self._seed or self._obstacle or is_in_memory(url) or is_debugged_or_profiled():
            return
        # If the app uses this store, its warnings and errors are reported when the app opens it.
        disabled_level = logging.root.manager.disable
        logging.disable()
        try:
            seed = _run(asyncio.wait_for(_existing_seed(url, namespace), EARLY_READ_S))
        except FlowFabricError, OSError:
            return
        finally:
            logging.disable(disabled_level)
        if seed is not None:
            self._restart(seed, "settings")
        if not is_default and not is_server(url):
            self._restart(secrets.randbelow(HASH_SEED_MAX) + 1, "offer")

    def after_import(self, app: FlowFabric) -> None:
        """Adopt the seed of the app's store, without starting the app.

        Raises:
            FlowFabricError: the store cannot be opened, as in ``app.start``.
        """
        app._check_default_file(warns=False)  # noqa: SLF001 - reading the seed would create the file
        if self._source:
            os.environ[VARIABLE] = self._seed  # for pool processes, in case the import has changed it
        # A relative path names another file if the import has changed the working directory.
        is_provisional = self._source == "settings" and self._adopted_store != (app.url, Path.cwd())
        offer = int(self._seed) if self._source == "offer" and self._seed else None
        if (self._seed and not is_provisional and offer is None) or app._is_opened_once():  # noqa: SLF001
            return
        if self._obstacle:
            _warn(self._obstacle)
        elif (seed := _run(_seed_of(app, offer))) is not None and str(seed) != self._seed:
            # The import may have attached a debugger.
            if is_debugged_or_profiled():
                _warn("it runs under a debugger or a profiler")
            else:
                self._restart(seed, "app")

    def adopt(self, seed: int | None) -> None:
        """Adopt a recording's seed, unless the user has set one or the process cannot restart."""
        is_settled = self._seed and self._source != "settings"
        if seed is None or str(seed) == self._seed or is_settled:
            return
        if not (self._obstacle or is_debugged_or_profiled()):
            self._restart(seed, "app")

    def _restart(self, seed: int, source: Literal["settings", "offer", "app"]) -> NoReturn:
        self._start.restart({VARIABLE: str(seed), _SOURCE_VARIABLE: source}, remedy=_REMEDY)


async def _existing_seed(url: str, namespace: str) -> int | None:
    """Return a store's seed if it has one, without creating the store."""
    if is_server(url):
        engine = server_engine(url, None, namespace=namespace, for_reading=True)
        await engine.start()
        try:
            return (await engine.execute(ReadHashSeedArgs())).seed
        finally:
            await engine.stop()
    if not await store_exists(url):
        return None
    # An engine would import every rule, which takes longer than the read.
    store = store_for(url, for_reading=True)
    try:
        await store.open()
        [(_, _, ring)] = (await store.load([key_for(Keyring, KEYRING_ID)])).rows
    finally:
        await store.close()
    return ring.hash_seed if isinstance(ring, Keyring) else None


async def _seed_of(app: FlowFabric, offer: int | None) -> int | None:
    """Return the seed of an app's store, or warn and return None if it cannot be read."""
    token = app._token  # noqa: SLF001
    engine = await open_engine(
        app.url,
        None,
        token=token,
        password=app._password,  # noqa: SLF001
        namespace=app.namespace,
        layers=(),
        metrics=None,
        tracing=None,
        hash_seed=offer,
    )
    try:
        seed = (await engine.execute(ReadHashSeedArgs())).seed
    except FlowFabricError as error:
        # A worker waits for a server whose store is down.
        _warn(f"the store is unavailable [{error.code}]")
        return None
    finally:
        await engine.stop()
    if seed is None:
        _warn("the store has no signing key")
    return seed


def _run(read: Coroutine[Any, Any, int | None]) -> int | None:
    # After asyncio.run, a call of asyncio.get_event_loop in the app's import would raise.
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(read)


def _warn(reason: str) -> None:
    warn(
        log,
        Code.HASH_SEED_UNUSED,
        f"this worker cannot use its store's hash seed, and may order sets differently from others: {reason}",
        _REMEDY,
    )
