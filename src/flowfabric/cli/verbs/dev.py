"""The ``init`` and ``dev`` subcommands: creating a starter app, and running an app with automatic reload."""

import errno
import os
import socket
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Final

from flowfabric.cli.exits import REFUSED, UsageError
from flowfabric.cli.output import print_result
from flowfabric.cli.reloader import ReloadingWorker, import_app_module
from flowfabric.cli.session import run_until_stopped, stop_on_signals
from flowfabric.cli.verbs.server import settings_of
from flowfabric.client.connect import seed_signing_key
from flowfabric.client.registry import HandlerRegistry
from flowfabric.engine.duties import DutyRunner
from flowfabric.engine.duties.table import duties
from flowfabric.engine.engine import Engine
from flowfabric.settings import variable
from flowfabric.stores.base import Store
from flowfabric.stores.urls import is_in_memory, is_server, store_for, unless_own_password
from flowfabric.util import platform
lazy from flowfabric.observability.logs import configure_logging
lazy from flowfabric.server.runner import make_server
lazy from flowfabric.server.settings import Settings

PORTS_TRIED: Final = 20

STARTER_APP: Final = '''\
"""A starter FlowFabric app. `flowfabric dev` reloads it whenever you save this file."""

from flowfabric import FlowFabric, Task, step

ff = FlowFabric()  # stores its work in flowfabric.db; set FF_URL for another store


@step(retries=3)
async def write_greeting(name: str) -> str:
    return f"Hello, {name}!"


@ff.handler
async def greet(task: Task, name: str) -> str:
    # The result of a step is recorded, so a wait or a restart does not run it again.
    greeting = await write_greeting(name)
    # The question appears in the inbox of the web page. No worker is held while it waits.
    decision = await task.wait_for_approval(question=f"Send {greeting!r}?")
    return greeting if decision.approved else "Not sent."
'''


def init(arguments: Namespace) -> int:
    """Run ``flowfabric init``. An existing file is never overwritten."""
    path = Path(arguments.file)
    if path.suffix != ".py" or not path.stem.isidentifier() or path.stem == "flowfabric":
        raise UsageError(f"{path.name!r} cannot be imported as an app. Choose a name such as app.py.")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("x", encoding="utf-8") as file:
            file.write(STARTER_APP)
    except OSError as error:
        raise UsageError(f"{path} was not written: {error.strerror}. Choose a different path.") from error
    text = f"Wrote {path}. Start it, and submit work from a second terminal:"
    commands = f"  flowfabric dev {platform.quote(str(path))}", "  flowfabric submit greet --text Ada"
    return print_result(arguments, {"file": str(path)}, text, "", *commands)


def dev(arguments: Namespace) -> int:
    """Run ``flowfabric dev``.

    The server runs in this process, so the web page stays up while the app's code is broken.
    """
    settings = settings_of(arguments)
    configure_logging(settings.log_format, settings.log_level if variable("FF_LOG_LEVEL") else "warning")
    folder, module_name, attribute = _locate(arguments.app)
    module = import_app_module(folder, module_name)
    if module is None:
        return REFUSED
    attribute = _name_of_app(module, attribute)
    app = getattr(module, attribute)
    url = arguments.url_given or app.url
    if is_server(url):
        raise UsageError(
            "the app's URL points to a server, but `dev` starts its own. Use --url to specify a store."
        )
    with ExitStack() as stack:
        # The server and the worker are separate processes and cannot share an in-memory store, so use a
        # temporary SQLite file.
        if is_in_memory(url):
            url = f"sqlite:///{stack.enter_context(TemporaryDirectory(prefix='flowfabric-'))}/dev.db"
        listener = stack.enter_context(_listen(settings, PORTS_TRIED if arguments.listen is None else 1))
        host = f"[{settings.host}]" if ":" in settings.host else settings.host
        address = f"http://{host}:{listener.getsockname()[1]}"
        options = ["--url", url]
        if arguments.namespace_given:
            options += ["--namespace", arguments.namespace_given]
        defaults = {"FF_PUBLIC_URL": address, "FF_LOG_LEVEL": "warning", "PYTHONUNBUFFERED": "1"}
        # Nothing would restart a worker that has stopped at one of these limits.
        variables = {
            name: text for name, text in os.environ.items() if name not in ("FF_MAX_IDLE", "FF_MAX_TIME")
        }
        worker = ReloadingWorker(folder, f"{module_name}:{attribute}", options, defaults | variables)
        text = f"FlowFabric is running {worker.app} at {address}/ (Ctrl-C stops it)"
        announce = partial(print_result, arguments, {"started": {"address": f"{address}/"}}, text)
        password = unless_own_password(arguments.url_given, getattr(app, "_app", app)._password)  # noqa: SLF001
        store = store_for(url, password=password)
        return run_until_stopped(_serve(store, settings, listener, worker, announce))


def _locate(app: str) -> tuple[Path, str, str]:
    """Split ``file.py[:name]`` or ``module[:name]`` into the import folder, module name and attribute."""
    drive = Path(app).drive if Path(app).is_absolute() else ""
    target, _, attribute = app.removeprefix(drive).partition(":")
    target = drive + target
    if not target.endswith(".py"):
        return Path.cwd(), target, attribute
    path = Path(target).absolute()
    if not path.is_file():
        raise UsageError(
            f"there is no file {target}. Run `flowfabric init {target}` to create a starter app."
        )
    folder = next(parent for parent in path.parents if not (parent / "__init__.py").exists())
    return folder, ".".join(path.relative_to(folder).with_suffix("").parts), attribute


def _name_of_app(module: ModuleType, attribute: str) -> str:
    if isinstance(getattr(module, attribute, None), HandlerRegistry):
        return attribute
    apps = {
        id(value): name
        for name, value in vars(module).items()
        if isinstance(value, HandlerRegistry) and attribute in ("", name)
    }
    match list(apps.values()):
        case [name]:
            return name
        case []:
            raise UsageError(f"{module.__name__} has no app. Add `{attribute or 'ff'} = FlowFabric()` to it.")
        case names:
            choices = " or ".join(f"{module.__name__}:{name}" for name in names)
            raise UsageError(f"{module.__name__} has several apps. Specify which one to run: {choices}.")


def _listen(settings: Settings, tries: int) -> socket.socket:
    """Bind a socket to the first free port, trying up to ``tries`` ports from the configured port upwards."""
    family = socket.AF_INET6 if ":" in settings.host else socket.AF_INET
    for port in range(settings.port, settings.port + tries):
        try:
            return socket.create_server((settings.host, port), family=family)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise UsageError(
                    f"cannot listen for connections: {error.strerror}. "
                    "Use --listen to choose another address."
                ) from error
    raise UsageError(f"port {settings.port} is in use. Use --listen to choose another port.")


async def _serve(
    store: Store,
    settings: Settings,
    listener: socket.socket,
    worker: ReloadingWorker,
    announce: Callable[[], int],
) -> None:
    async with Engine(store) as engine:
        await seed_signing_key(engine)
        # Unless periods are stored, the server leaves old executions to the worker, which has the app's
        # retention settings.
        duty_loop = DutyRunner(engine, duties(retention_ms=None))
        server = make_server(engine, settings, duty_loop)
        stop_on_signals(server.stop)
        announce()
        duty_loop.start()
        try:
            async with worker.running():
                await server.serve([listener])
        finally:
            await duty_loop.stop()
