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
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.reduction import ForkingPickler
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from flowfabric.codec import Unencodable
from flowfabric.contracts.journal import ProcessUsage
from flowfabric.handlers.threads import run_in_thread
from flowfabric.observability.process_logs import LogContext, SentRecord
from flowfabric.task.exceptions import StepFailure, error_of, failure_of, summary

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

LOOK_S: Final = 0.2
"""How often a process that does not answer is looked at: one that it has forked may keep its pipe open."""

_Outcome: TypeAlias = "tuple[ProcessUsage, Any, _SentError | Exception | None]"
"""A call's resource usage, result and error."""


class RemoteTraceback(Exception):
    """The last cause of an exception that was raised in another process: its traceback there."""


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

    async def call(
        self,
        function: partial[Any],
        timeout_ms: int | None = None,
        in_trace: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> Answer:
        """Call a function in a process, which logs through the caller's handlers. Cancelling kills it.

        Args:
            function: with its arguments.
            timeout_ms: after which it is killed. Waiting for a process, and its start, do not count.
            in_trace: continues the caller's trace in the process.

        Raises:
            Unencodable: the function or an argument cannot be sent; nothing has run.
        """
        request = _dumps(
            function, "a process takes a function at the top of a module, and arguments that can be pickled"
        )
        surroundings = bytes(ForkingPickler.dumps((LogContext.current(), in_trace)))
        async with self._room:
            while self._idle and not self._idle[-1].is_alive:
                self._idle.pop().close()
            process = self._idle.pop() if self._idle else _Process()
            self._busy.add(process)
            try:
                usage, value, error = await run_in_thread(
                    process.call, request, surroundings, timeout_ms, name="flowfabric-process"
                )
            except BaseException:
                process.kill()
                raise
            finally:
                self._busy.discard(process)
            self._idle.append(process)
        return Answer(usage, value, error.rebuilt(function.func) if isinstance(error, _SentError) else error)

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

    def call(self, request: bytes, surroundings: bytes, timeout_ms: int | None) -> _Outcome:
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
            self._pipe.send_bytes(surroundings)
            self._receive(math.inf)  # the function is imported, and begins
            deadline = time.monotonic() + timeout_s
            while isinstance(message := self._receive(deadline), SentRecord):
                message.write()
                if time.monotonic() >= deadline:
                    raise TimeoutError  # noqa: TRY301 - one that keeps logging is never found silent
            outcome: _Outcome = message
            return outcome
        except TimeoutError:
            error = TimeoutError(f"the step took longer than its timeout of {timeout_s:g} s")
        except (EOFError, OSError):
            self._process.join(0 if self._is_killed else 1)  # for its own exit code
        self.close()
        pid, code = self._process.pid or 0, self._process.exitcode or 0
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        died = ChildProcessError(f"process {pid} ended with {how}: it has crashed, or run out of memory")
        return ProcessUsage(pid=pid), None, error or died

    def _receive(self, deadline: float) -> Any:
        while not self._pipe.poll(max(0, min(LOOK_S, deadline - time.monotonic()))):
            if not self.is_alive:
                raise EOFError
            if time.monotonic() >= deadline:
                raise TimeoutError
        return self._pipe.recv()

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
            _answer(pipe)


def _end_with_worker() -> None:
    worker = multiprocessing.parent_process()
    assert worker is not None
    worker.join()
    _kill_group(os.getpid())
    os._exit(1)


def _answer(pipe: Connection) -> None:
    """Receive one call. Say that it begins, send its log records, and then its outcome."""
    request, surroundings = pipe.recv_bytes(), pipe.recv_bytes()
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_bytes(b"5")  # Linux counts the highest memory anew
    began_s, sending, is_answered = _cpu_s(), threading.RLock(), False

    def send_record(record: SentRecord) -> None:
        with sending:  # any thread may log, also one that outlives the call
            if not is_answered:
                pipe.send(record)

    with ExitStack() as stack:
        try:
            try:
                function = ForkingPickler.loads(
                    request
                )  # first, for its module may configure logs and traces
                logs, in_trace = ForkingPickler.loads(surroundings)
                stack.enter_context(in_trace())
            finally:
                pipe.send(None)
            with logs.applied(send_record):
                value = function()
                if inspect.iscoroutine(value):
                    value = asyncio.run(value)
            rule = "the result of a process must be one that can be pickled"
            outcome = _dumps((_usage(began_s), value, None), rule)
        except BaseException as error:  # noqa: BLE001 - it is raised again in the worker
            outcome = bytes(ForkingPickler.dumps((_usage(began_s), None, _SentError.of(error))))
        with suppress(OSError, ValueError, AttributeError):  # there may be nowhere to write to
            sys.stdout.flush()
        with sending:
            is_answered = True
            pipe.send_bytes(outcome)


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


@dataclass(frozen=True)
class _SentError:
    """An exception with its causes, in a form that can be pickled.

    Pickle drops causes, and calls an exception's class with its ``args``, which many classes refuse or
    misread. So each exception of a chain is sent by itself, in its stored form if pickle would change it.

    Attributes:
        chain: the exception and its causes, the outermost first.
        traceback: as text.
    """

    chain: tuple[BaseException | _StoredError, ...]
    traceback: str

    @classmethod
    def of(cls, error: BaseException) -> _SentError:
        """Prepare an exception for sending. This never raises."""
        text = "\n" + "".join(traceback.format_exception(error)).rstrip()
        chain = [error]
        while (cause := chain[-1].__cause__) is not None and all(cause is not one for one in chain):
            chain.append(cause)
        return cls(tuple(one if _survives_pickle(one) else _stored(one) for one in chain), text)

    def rebuilt(self, function: Any) -> BaseException:
        """The exception. The variables and imports of the function that has raised it lead to classes."""
        cause: BaseException = RemoteTraceback(self.traceback)
        for sent in reversed(self.chain):
            error = sent if isinstance(sent, BaseException) else sent.rebuilt(function)
            error.__cause__, cause = cause, error
        return cause


@dataclass(frozen=True)
class _StoredError:
    """An exception that cannot be pickled.

    Attributes:
        failure: its stored form.
        summary: its class and message.
        classes: those of its class and bases that can be pickled. Loading them imports their modules.
        attributes: those that can be pickled, which keeps more than the stored form does.
    """

    failure: StepFailure
    summary: str
    classes: tuple[type, ...]
    attributes: dict[str, Any]

    def rebuilt(self, function: Any) -> BaseException:
        try:
            error = error_of(self.failure, function, _refuse)
        except AttributeError:
            return ChildProcessError(f"the process has raised {self.summary}")
        vars(error).update(self.attributes)
        return error


def _survives_pickle(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup) and any(
        one.__cause__ is not None or not _survives_pickle(one) for one in error.exceptions
    ):
        return False
    with suppress(Exception):
        copy = _copy(error)
        return (
            type(copy) is type(error) and str(copy) == str(error) and vars(copy).keys() >= vars(error).keys()
        )
    return False


def _stored(error: BaseException) -> _StoredError:
    classes = tuple(kind for kind in type(error).__mro__ if _copy(kind))
    attributes = {name: value for name, value in vars(error).items() if _copy([value])}
    return _StoredError(failure_of(error), summary(error), classes, attributes)


def _copy(value: Any) -> Any:
    """What would arrive of a value; None if nothing would."""
    with suppress(Exception):
        return ForkingPickler.loads(ForkingPickler.dumps(value))
    return None


def _refuse(reason: str) -> NoReturn:
    raise AttributeError(reason)
