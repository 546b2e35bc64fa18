"""A pool of processes for functions that compute. A process that dies fails its own call and no other.

Calls and answers are pickled, on a pipe between a worker and the processes that it has started itself.
Nothing that comes from a store or from the network is ever read that way.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import io
import math
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.reduction import ForkingPickler
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from flowfabric.branching.threads import run_in_thread
from flowfabric.codec import Unencodable
from flowfabric.contracts.journal import ProcessUsage

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

LOOK_S: Final = 0.2
"""How often a process that does not answer is looked at: one that it has forked may keep its pipe open."""


class RemoteTraceback(Exception):
    """The cause of an exception that was raised in another process: its traceback there."""


@dataclass(frozen=True)
class Answer:
    """What has come of one call."""

    usage: ProcessUsage
    value: Any = None
    error: BaseException | None = None


class ProcessPool:
    """Starts processes when they are needed, and uses them again.

    Args:
        size: how many there may be; one for each core that this process may use when absent.
    """

    def __init__(self, size: int | None = None) -> None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
        self._room = asyncio.Semaphore(size or cores or 1)
        self._idle: list[_Process] = []
        self._busy: set[_Process] = set()

    async def call(self, function: partial[Any], timeout_ms: int | None = None) -> Answer:
        """Call a function in a process. Cancelling kills the process.

        Args:
            function: with its arguments.
            timeout_ms: after which it is killed. Waiting for a process, and its start, do not count.

        Raises:
            Unencodable: the function or an argument cannot be sent; nothing has run.
        """
        request = _dumps(
            function, "a process takes a function at the top of a module, and arguments that can be pickled"
        )
        async with self._room:
            while self._idle and not self._idle[-1].is_alive:
                self._idle.pop().close()
            process = self._idle.pop() if self._idle else _Process()
            self._busy.add(process)
            try:
                answer = await run_in_thread(process.call, request, timeout_ms, name="flowfabric-process")
            except BaseException:
                process.kill()
                raise
            finally:
                self._busy.discard(process)
            self._idle.append(process)
            return answer

    def close(self) -> None:
        """Kill all processes."""
        for process in self._busy:
            process.kill()
        while self._idle:
            self._idle.pop().close()


class _Process:
    """One process of the pool, as the worker holds it. It starts with its first call."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, self._far_end = context.Pipe()
        self._process = context.Process(target=_serve, args=(self._far_end,), name="flowfabric", daemon=True)
        self._is_killed = False

    @property
    def is_alive(self) -> bool:
        return not self._is_killed and self._process.is_alive()

    def call(self, request: bytes, timeout_ms: int | None) -> Answer:
        """Send a call and block until it is over."""
        if self._process.pid is None:
            with self._far_end:
                self._process.start()
        error: Exception | None = None
        timeout_s = math.inf if timeout_ms is None else timeout_ms / 1_000
        try:
            if self._is_killed:
                raise EOFError  # noqa: TRY301 - it ends like any other that was killed
            self._pipe.send_bytes(request)
            self._receive(math.inf)  # the function is imported, and begins
            answer: Answer = ForkingPickler.loads(self._receive(timeout_s))
            return answer
        except TimeoutError:
            error = TimeoutError(f"the step took longer than its timeout of {timeout_s:g} s")
        except (EOFError, OSError):
            self._process.join(0 if self._is_killed else 1)  # for its own exit code
        self.close()
        pid, code = self._process.pid or 0, self._process.exitcode or 0
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        died = ChildProcessError(f"process {pid} ended with {how}: it has crashed, or run out of memory")
        return Answer(ProcessUsage(pid=pid), error=error or died)

    def _receive(self, timeout_s: float) -> bytes:
        deadline = time.monotonic() + timeout_s
        while not self._pipe.poll(max(0, min(LOOK_S, deadline - time.monotonic()))):
            if not self.is_alive:
                raise EOFError
            if time.monotonic() >= deadline:
                raise TimeoutError
        return self._pipe.recv_bytes()

    def kill(self) -> None:
        """Kill it with what it has started. The thread that waits for its answer closes it."""
        self._is_killed = True
        if self._process.pid is not None and not self._pipe.closed:
            _kill_group(self._process.pid)
            self._process.kill()

    def close(self) -> None:
        self.kill()
        self._process.join()
        self._pipe.close()


def _kill_group(pid: int) -> None:
    if hasattr(os, "killpg"):
        with suppress(ProcessLookupError, PermissionError):  # it has no group yet, or none any more
            os.killpg(pid, signal.SIGKILL)


# In the other process


def _serve(pipe: Connection) -> None:
    """Answer calls until the worker is gone."""
    if hasattr(os, "setsid"):
        os.setsid()  # Ctrl-C is meant for the worker, which lets its work finish
    multiprocessing.current_process().daemon = False  # the function may start processes, too
    threading.Thread(target=_end_with_worker, daemon=True).start()
    with suppress(EOFError, OSError):
        while True:
            pipe.send_bytes(_answer(pipe, pipe.recv_bytes()))


def _end_with_worker() -> None:
    worker = multiprocessing.parent_process()
    assert worker is not None
    worker.join()
    _kill_group(os.getpid())
    os._exit(1)


def _answer(pipe: Connection, request: bytes) -> bytes:
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_bytes(b"5")  # Linux counts the highest memory anew
    began_s = _cpu_s()
    try:
        try:
            function = ForkingPickler.loads(request)
        finally:
            pipe.send_bytes(b"")
        value = function()
        if inspect.iscoroutine(value):
            value = asyncio.run(value)
        return _dumps(
            Answer(_usage(began_s), value), "the result of a process must be one that can be pickled"
        )
    except BaseException as error:  # noqa: BLE001 - it is raised again in the worker
        sent: Any = _SentError(error)
        return bytes(ForkingPickler.dumps(Answer(_usage(began_s), error=sent)))
    finally:
        with suppress(OSError, ValueError, AttributeError):  # there may be nowhere to write to
            sys.stdout.flush()


def _cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _usage(began_s: float) -> ProcessUsage:
    peak_bytes = None
    with suppress(OSError, IndexError):
        peak_bytes = int(Path("/proc/self/status").read_bytes().split(b"VmHWM:")[1].split()[0]) * 1_024
    return ProcessUsage(pid=os.getpid(), cpu_ms=round((_cpu_s() - began_s) * 1_000), peak_bytes=peak_bytes)


# Between the two


def _dumps(value: Any, rule: str) -> bytes:
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Exception as error:
        raise Unencodable(f"{rule}: {error}") from error
    return buffer.getvalue()


class _Pickler(ForkingPickler):
    def reducer_override(self, value: Any) -> Any:
        """Find a function also when its name in its module stands for the handler that was made of it."""
        if inspect.isfunction(value) and value.__module__ in sys.modules:
            with suppress(AttributeError):
                if _function_of_handler(value.__module__, value.__qualname__) is value:
                    return _function_of_handler, (value.__module__, value.__qualname__)
        return NotImplemented


def _function_of_handler(module: str, name: str) -> Any:
    return attrgetter(name)(importlib.import_module(module)).function


class _SentError:
    """Arrives as the exception, with its traceback as the cause.

    Pickle calls an exception's class with its ``args``, which many classes refuse or misread. Those are made
    without their ``__init__``, and without the attributes that cannot be pickled.
    """

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __reduce__(self) -> tuple[Callable[..., BaseException], tuple[Any, ...]]:
        error, text = self._error, "\n" + "".join(traceback.format_exception(self._error)).rstrip()
        copied = _copy(error)
        if type(copied) is type(error) and str(copied) == str(error):
            return _with_traceback, (error, text)
        kind = next(one for one in type(error).__mro__ if issubclass(one, BaseException) and _copy(one))
        state = {name: value for name, value in vars(error).items() if _copy([value])}
        return _rebuilt_error, (kind, _copy(error.args) or (str(error),), state, text)


def _copy(value: Any) -> Any:
    """What would arrive of a value; None if nothing would."""
    with suppress(Exception):
        return ForkingPickler.loads(ForkingPickler.dumps(value))
    return None


def _rebuilt_error(kind: type[BaseException], args: tuple[Any, ...], state: Any, text: str) -> BaseException:
    try:
        error = kind.__new__(kind, *args)
    except TypeError:
        error = RuntimeError()
    error.args = args
    vars(error).update(state)
    return _with_traceback(error, text)


def _with_traceback(error: BaseException, text: str) -> BaseException:
    error.__cause__ = RemoteTraceback(text)
    return error
