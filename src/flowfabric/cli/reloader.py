"""The worker of ``flowfabric dev``: a child process that is restarted whenever a Python file changes.

The child runs in its own process session, so Ctrl-C reaches only the parent. The child shuts down gracefully
when its pipe from the parent closes. The pipe also closes if the parent is killed, so no worker with old code
is left running.
"""

import asyncio
import json
import os
import sys
import threading
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from importlib.util import cache_from_source
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import Final

from flowfabric.cli import main
from flowfabric.cli.exits import REFUSED
from flowfabric.frameworks.django import load_django_project
from flowfabric.util import platform

POLL_S: Final = 0.3
DRAIN_S: Final = 2
"""How long handlers may keep running after a code change.

After that time, their executions are released so that the restarted worker can claim them.
"""
KILL_AFTER_S: Final = 15
FOLDERS_MAX: Final = 2_000
"""The maximum number of folders to watch for changes."""
NOT_WATCHED: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


class ReloadingWorker:
    """A supervisor that runs ``flowfabric worker`` for an app, and restarts it when the code changes."""

    def __init__(self, folder: Path, app: str, options: list[str], environment: dict[str, str]) -> None:
        self.app = app
        self._folder = folder
        self._options = options
        self._environment = environment

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep a worker running during the block, and shut it down gracefully on exit."""
        async with asyncio.TaskGroup() as group:
            reloading = group.create_task(self._reload_for_ever())
            yield
            reloading.cancel()

    async def _reload_for_ever(self) -> None:
        watched = await asyncio.to_thread(source_files, self._folder)
        while True:
            async with self._child() as child:
                is_alive = True
                while (current := await asyncio.to_thread(source_files, self._folder)) == watched:
                    if is_alive and child.returncode is not None:
                        is_alive = False
                        print(
                            "The worker has stopped. It will restart when you save a file.", file=sys.stderr
                        )
                    await asyncio.sleep(POLL_S)
                changed = sorted({path for path, _ in current.items() ^ watched.items()})
                print(f"{changed[0].relative_to(self._folder)} changed: reloading", file=sys.stderr)
            # Delete the cached bytecode of the changed files. Python would consider it current after an edit
            # that kept the file's size and happened within the same second.
            for path in changed:
                with suppress(OSError):
                    await asyncio.to_thread(os.unlink, cache_from_source(str(path)))
            watched = current

    @asynccontextmanager
    async def _child(self) -> AsyncIterator[asyncio.subprocess.Process]:
        read_end, write_end = os.pipe()
        pipe, options = platform.child_with_pipe(read_end)
        command = [sys.executable, "-m", __name__, pipe]
        child = await asyncio.create_subprocess_exec(*command, env=self._environment, **options)
        try:
            # Send the arguments through the pipe, because other users can read a process's command line, and
            # the store's URL may contain a password.
            os.write(write_end, json.dumps([str(self._folder), self.app, *self._options]).encode() + b"\n")
            yield child
        finally:
            os.close(read_end)
            os.close(write_end)
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(child.wait(), KILL_AFTER_S)
            finally:
                if child.returncode is None:
                    child.kill()
                    await child.wait()


def source_files(folder: Path) -> dict[Path, int]:
    """Return the modification time of each Python file under ``folder``."""
    mtimes = {}
    for parent, folders, names in islice(os.walk(folder), FOLDERS_MAX):
        folders[:] = sorted(name for name in folders if name[0] != "." and name not in NOT_WATCHED)
        for path in (Path(parent, name) for name in names if name.endswith(".py")):
            # Skip a file that has just disappeared, as happens while an editor replaces it.
            with suppress(OSError):
                mtimes[path] = path.stat().st_mtime_ns
    return mtimes


def import_app_module(folder: Path, name: str) -> ModuleType | None:
    """Import the user's module and return it.

    If the import fails, print the part of the traceback that is in the user's code, and return None.
    """
    sys.path.insert(0, str(folder))
    try:
        load_django_project()
        return import_module(name)
    except Exception as error:  # noqa: BLE001 - a module may raise anything
        frame = error.__traceback__
        while frame is not None and frame.tb_frame.f_code.co_name != "<module>":
            frame = frame.tb_next
        traceback.print_exception(type(error), error, frame)
        return None


def _work(descriptor: int) -> int:
    """Run the worker in the child process until the pipe from the parent closes."""
    pipe = os.fdopen(descriptor, "rb", buffering=0)
    folder, app, *options = json.loads(pipe.readline())

    def drain_when_closed() -> None:
        pipe.read()
        platform.stop_this_process()

    threading.Thread(target=drain_when_closed, daemon=True).start()
    if import_app_module(Path(folder), app.partition(":")[0]) is None:
        return REFUSED
    return main(["worker", app, "--drain-timeout", f"{DRAIN_S}s", *options])


if __name__ == "__main__":
    sys.exit(_work(platform.inherited_pipe(sys.argv[1])))
