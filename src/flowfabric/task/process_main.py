"""The code that runs in a pool process, which serves its worker's calls one at a time."""

import asyncio
import atexit
import inspect
import multiprocessing
import os
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.reduction import ForkingPickler
from typing import Any, Final
lazy from multiprocessing.connection import Connection

from flowfabric.contracts.journal import ProcessUsage
from flowfabric.frameworks import django
from flowfabric.frameworks.sentry import fork_scopes
from flowfabric.frameworks.telemetry import flush_telemetry
from flowfabric.observability.process_logs import LogContext, SentRecord
from flowfabric.reruns.sync.contexts import isolated_context
from flowfabric.reruns.tenants import ProcessTenant
from flowfabric.task.process_pickling import SentError, dumps
from flowfabric.task.process_setup import PoolCall, PoolProcess
from flowfabric.util import platform
from flowfabric.util.forks import default_signals_in_children
from flowfabric.util.preloading import preload_modules

POLL_S: Final = 0.2
"""How often to check that a pool process is still alive while it sends no messages.

Waiting for the pipe to close is not enough, because a forked subprocess may keep the pipe open.
"""
MEASURED_S: Final = 0.1
"""The duration from which a call that succeeds reports its usage. Storing it costs more than a short call."""
NAME: Final = "flowfabric"
UNGUARDED_EXIT: Final = 117
"""The exit code of a process whose import of the main script has tried to start a pool process.

It is none of the conventional codes, with which an application may exit for a missing setting.
"""
LOADER: Final = 1
TIMED: Final = 2
MEASURED: Final = 4
"""The flags of a request: it is a loader, the process reports the call's start, and it measures the call."""
_HEADER: Final = struct.Struct("!BQ")
_OWN_PACKAGES: Final = tuple(
    f"flowfabric.{name}" for name in ("codec", "frameworks", "observability", "task.process_", "util")
)
"""The code that a pool process runs. Its calls have no ``Task``, so it needs no engine."""


def request_of(flags: int, function: bytes | memoryview, context: bytes | memoryview = b"") -> bytes:
    """Return the request for a pickled function. A call also has a pickled context."""
    return b"".join((_HEADER.pack(flags, len(function)), function, context))


def serve(pipe: Connection, lifeline: Connection, index: int, preparations: list[Callable[[], None]]) -> None:
    """Serve requests until the worker exits or sends an empty one."""
    platform.enter_pool_process(lifeline)
    PoolProcess.index = index
    vars(multiprocessing.current_process())["index"] = index  # Celery's applications read it there.
    # A daemon process may not have children, but the called function may need to start processes.
    multiprocessing.current_process().daemon = False
    threading.Thread(target=_end_with_worker, args=[lifeline], daemon=True).start()
    with default_signals_in_children(), suppress(EOFError, OSError):
        while request := memoryview(pipe.recv_bytes()):
            flags, size = _HEADER.unpack_from(request)
            end = _HEADER.size + size
            if flags & LOADER:
                pipe.send(_load(request[_HEADER.size : end], preparations))
                continue
            meter = _Meter() if flags & MEASURED else None
            # The context variables that imports set must outlast the call, unlike those that the call sets.
            function = _unpickled(request[_HEADER.size : end])
            isolated_context().run(_answer, pipe, function, request[end:], flags, meter)
            PoolCall.is_running, PoolCall.step_key, ProcessTenant.name = False, None, None
            del function, request  # The arguments may be large.


def serve_forked(pipe: Connection, lifeline: Connection, index: int) -> None:
    """Serve requests in a child of the template, which has inherited all that its worker had loaded."""
    PoolProcess.is_forked, multiprocessing.current_process().name = True, NAME
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()  # Python reseeds only its own generator, so all would draw the same numbers.
    try:
        serve(pipe, lifeline, index, [])
    finally:
        atexit._run_exitfuncs()  # noqa: SLF001 - a forked process skips them, and there is no public way
        flush_telemetry()


def exit_if_importing_main() -> None:
    """End a pool process that is still importing the main script, because every further one would too."""
    if multiprocessing.current_process().name == NAME and multiprocessing.parent_process() is None:
        os._exit(UNGUARDED_EXIT)


def _end_with_worker(lifeline: Connection) -> None:
    """Exit once the worker has. A forked process waits for its lifeline, since its parent is a template."""
    if PoolProcess.is_forked:
        lifeline.poll(None)
    elif worker := multiprocessing.parent_process():
        # Joining alone would also wait for the processes that the worker has forked, which share its pipe.
        while worker.is_alive() and os.getppid() == worker.pid:
            worker.join(POLL_S)
    platform.kill_own_tree()
    os._exit(1)


def _load(loader: memoryview, preparations: list[Callable[[], None]]) -> SentError | None:
    """Prepare the process, and run a loader. Return the error if either fails."""
    try:
        for prepare in preparations:
            prepare()
        ForkingPickler.loads(loader)()
    except BaseException as error:  # noqa: BLE001 - the worker reports the error
        return SentError.of(error)
    preload_modules(_OWN_PACKAGES)
    return None


def _unpickled(request: memoryview) -> partial[Any] | BaseException:
    try:
        function: partial[Any] = ForkingPickler.loads(request)
    except BaseException as error:  # noqa: BLE001 - the worker re-raises the error
        return error
    return function


def _answer(
    pipe: Connection,
    function: partial[Any] | BaseException,
    call_context: memoryview,
    flags: int,
    meter: _Meter | None,
) -> None:
    """Serve one call: send its log records, its waits and its outcome."""
    sending, is_answered, pid = threading.RLock(), False, os.getpid()

    def send(message: SentRecord | bool) -> None:  # noqa: FBT001 - it is a message
        if os.getpid() != pid:
            return  # The call has forked this process, which must not write to its parent's pipe.
        # The lock is needed because any thread may log, even a thread that outlives the call.
        with sending:
            if not is_answered:
                pipe.send(message)

    with ExitStack() as stack:
        try:
            try:
                if isinstance(function, BaseException):
                    raise function
                fork_scopes()
                context = ForkingPickler.loads(call_context)
                logs, in_trace, carried, locale, PoolCall.step_key, ProcessTenant.name = context
                PoolCall.is_running, PoolCall.report_wait = True, send
                django.activate_locale(locale)
                if in_trace is not None:
                    stack.enter_context(in_trace())
                for sent in carried:
                    sent.set()
            finally:
                if flags & TIMED:
                    pipe.send(None)
            with LogContext(*logs).applied(send):
                stack.callback(django.close_connections)
                value = function()
                if inspect.iscoroutine(value):
                    stack.callback(django.close_async_connections)
                    value = asyncio.run(value)
            rule = "the result of a process must be picklable"
            usage = meter.usage() if meter is not None and meter.has_run_long else None
            outcome = dumps((usage, value, None), rule)
        except BaseException as error:  # noqa: BLE001 - the worker re-raises the error
            outcome = bytes(ForkingPickler.dumps((meter and meter.usage(), None, SentError.of(error))))
        with suppress(OSError, ValueError, AttributeError):  # stdout may be closed or missing
            sys.stdout.flush()
        with sending:
            is_answered = True
            pipe.send_bytes(outcome)


class _Meter:
    """The measurement of one call, which begins when it is created."""

    def __init__(self) -> None:
        platform.reset_peak_bytes()
        self._began_at, self._began_s = time.monotonic(), platform.cpu_s()

    @property
    def has_run_long(self) -> bool:
        return time.monotonic() - self._began_at >= MEASURED_S

    def usage(self) -> ProcessUsage:
        cpu_ms = round((platform.cpu_s() - self._began_s) * 1_000)
        return ProcessUsage(pid=os.getpid(), cpu_ms=cpu_ms, peak_bytes=platform.peak_bytes())
