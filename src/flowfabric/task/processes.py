"""A process pool for CPU-bound functions. If a process dies, only the call that it was running fails.

Calls and results are pickled and sent over a pipe between a worker and the processes that it started.
Data from a store or from the network is never unpickled.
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
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.reduction import ForkingPickler
from multiprocessing.util import Finalize
from operator import attrgetter
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

from flowfabric.codec import Unencodable
from flowfabric.contracts.journal import ProcessUsage
from flowfabric.frameworks import django
from flowfabric.frameworks.sentry import fork_scopes
from flowfabric.handlers.interactive import has_prompt
from flowfabric.observability.process_logs import LogContext, SentRecord
from flowfabric.reruns.sync.contexts import isolated_context
from flowfabric.reruns.sync.threads import run_in_thread
from flowfabric.task.leases.pool_wait import PoolWait
from flowfabric.task.process_places import ProcessPlaces
from flowfabric.task.process_setup import PoolCall, process_preparations
from flowfabric.task.step_definitions import definition_of
from flowfabric.task.stored_errors.exceptions import (
    RemoteTraceback,
    StepFailure,
    error_of,
    failure_of,
    summary,
)
from flowfabric.util import platform
from flowfabric.util.forks import close_in_children, default_signals_in_children

if TYPE_CHECKING:
    from logging import LogRecord
    from multiprocessing.connection import Connection

    from flowfabric.handlers.carried import SentValue

POLL_S: Final = 0.2
"""How often to check that a pool process is still alive while it sends no messages.

Waiting for the pipe to close is not enough, because a forked subprocess may keep the pipe open.
"""

EXIT_S: Final = 5.0
"""How long a process that has made its last call may take to exit."""

_Outcome: TypeAlias = "tuple[ProcessUsage, Any, _SentError | Exception | None]"
"""A call's resource usage, result and error."""


@dataclass(frozen=True)
class Answer:
    """The outcome of one call in a pool process."""

    usage: ProcessUsage
    value: Any = None
    error: BaseException | None = None


class ProcessPool:
    """A pool that starts processes on demand and reuses them.

    Args:
        places: the places that limit the number of processes.
        max_runs: the number of calls after which a process is replaced, or None to keep it.
    """

    def __init__(self, places: ProcessPlaces | None = None, max_runs: int | None = None) -> None:
        self._places = places or ProcessPlaces()
        self._max_runs = max_runs
        self._idle: list[_Process] = []
        self._busy: set[_Process] = set()

    async def call(
        self,
        function: partial[Any],
        timeout_ms: int | None = None,
        in_trace: Callable[[], AbstractContextManager[object]] = nullcontext,
        carried: Sequence[SentValue] = (),
        on_log: Callable[[LogRecord], None] = lambda _: None,
        *,
        wait: PoolWait | None = None,
        run: object = None,
        step_key: str | None = None,
        is_counted: bool = True,
    ) -> Answer:
        """Call a function in a pool process. Cancelling the call kills the process.

        The process logs through the caller's log handlers.

        Args:
            function: the function with its arguments.
            timeout_ms: the time after which the process is killed. Waiting for a process and starting it do
                not count.
            in_trace: a function that continues the caller's trace in the process.
            carried: the values of the app's carried variables.
            on_log: a function that receives each log record of the call, in another thread.
            wait: the run's stopwatch for the time that it waits for a process.
            run: the object under which a place may be reserved for this call.
            step_key: the value of ``step_key()`` in the call.
            is_counted: whether the call counts towards ``max_runs``.

        Raises:
            Unencodable: the function or an argument cannot be pickled. The function has not run.
        """
        request = _dumps(
            function,
            "a function that runs in a process must be defined at the top of a module, "
            "and its arguments must be picklable",
        )
        locale = django.active_locale()
        call_context = bytes(
            ForkingPickler.dumps((LogContext.current(), in_trace, carried, locale, step_key))
        )
        async with self._places.taken(run, wait or PoolWait()):
            while self._idle and not self._idle[-1].is_alive:
                self._idle.pop().close()
            process = self._idle.pop() if self._idle else _Process(self._max_runs)
            process.runs_left += not is_counted
            self._busy.add(process)
            try:
                usage, value, error = await run_in_thread(
                    process.call, request, call_context, timeout_ms, on_log, name="flowfabric-process"
                )
            except BaseException:
                process.kill()
                raise
            finally:
                self._busy.discard(process)
            self._idle.append(process)
        return Answer(usage, value, error.rebuilt(function.func) if isinstance(error, _SentError) else error)

    async def prepare(self, function: partial[Any], count: int) -> None:
        """Start processes before the first call, and run a function in each. That does not count as a call.

        Raises:
            BaseException: the error of the function, or of a process that could not start.
        """
        calls = [self.call(function, is_counted=False) for _ in range(count)]
        for answer in await asyncio.gather(*calls):
            if answer.error is not None:
                raise answer.error

    async def retire(self) -> None:
        """Let the idle processes exit normally, so that they run their exit functions, and kill the rest."""
        idle = [process for process in self._idle if process.is_alive]
        try:
            await asyncio.gather(*(run_in_thread(one.retire, name="flowfabric-process") for one in idle))
        finally:
            self.close()

    def close(self) -> None:
        """Kill all processes."""
        for process in self._busy:
            process.kill()
        while self._idle:
            self._idle.pop().close()


class _Process:
    """The worker's handle to one pool process. The process is started by the first call."""

    def __init__(self, max_runs: int | None) -> None:
        self.runs_left = math.inf if max_runs is None else max_runs
        context = multiprocessing.get_context("spawn")
        self._pipe, self._far_end = context.Pipe()
        self._far_lifeline, self._lifeline = context.Pipe(duplex=False)
        close_in_children(self._lifeline.fileno())
        arguments = self._far_end, self._far_lifeline, process_preparations()
        self._process = context.Process(target=_serve, args=arguments, name="flowfabric", daemon=True)
        self._is_killed, self._tree = False, platform.ProcessTree()
        # At exit, `multiprocessing` sends SIGTERM, which the process ignores, and then waits for it.
        self._kill_at_exit = Finalize(None, self.kill, exitpriority=0)

    @property
    def is_alive(self) -> bool:
        return not self._is_killed and self._process.is_alive()

    def call(
        self, request: bytes, call_context: bytes, timeout_ms: int | None, on_log: Callable[[LogRecord], None]
    ) -> _Outcome:
        """Send a call to the process and block until it has finished."""
        if self._process.pid is None:
            with self._far_end, self._far_lifeline:
                self._tree.start(self._process)
        error: Exception | None = None
        timeout_s = math.inf if timeout_ms is None else timeout_ms / 1_000
        try:
            if self._is_killed:
                # A process killed during start-up is handled like any other killed process.
                raise EOFError  # noqa: TRY301
            self._pipe.send_bytes(request)
            self._pipe.send_bytes(call_context)
            # Wait for the first message, which means that the function is imported and about to start.
            self._receive(math.inf)
            deadline = time.monotonic() + timeout_s
            while isinstance(message := self._receive(deadline), SentRecord):
                if (record := message.write()) is not None:
                    on_log(record)
                if time.monotonic() >= deadline:
                    # Check the deadline here too, because `_receive` never times out while the process keeps
                    # sending log records.
                    raise TimeoutError  # noqa: TRY301
            outcome: _Outcome = message
            self.runs_left -= 1
            if not self.runs_left:
                self.retire()
            return outcome
        except TimeoutError:
            error = TimeoutError(f"the step took longer than its timeout of {timeout_s:g} s")
        except (EOFError, OSError):
            # Wait briefly for the process to exit by itself, so that its real exit code is reported.
            self._process.join(0 if self._is_killed else 1)
        self.close()
        pid, code = self._process.pid or 0, self._process.exitcode or 0
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        died = ChildProcessError(f"process {pid} ended with {how}: it crashed or ran out of memory")
        return ProcessUsage(pid=pid), None, error or died

    def retire(self) -> None:
        """Let the process exit normally, so that it flushes its files and traces, or else kill it."""
        with suppress(OSError):
            self._pipe.send_bytes(b"")
        self._process.join(EXIT_S)
        self.close()

    def _receive(self, deadline: float) -> Any:
        while not self._pipe.poll(max(0, min(POLL_S, deadline - time.monotonic()))):
            if not self.is_alive:
                raise EOFError
            if time.monotonic() >= deadline:
                raise TimeoutError
        return self._pipe.recv()

    def kill(self) -> None:
        """Kill the process and its descendants.

        The pipe is closed by the thread that is waiting for the process's result.
        """
        self._is_killed = True
        if self._process.pid is not None and not self._pipe.closed:
            self._tree.kill()
            self._process.kill()

    def close(self) -> None:
        self.kill()
        if self._process.pid is not None:
            self._process.join()
        self._tree.close()
        self._pipe.close()
        self._lifeline.close()
        self._kill_at_exit.cancel()


# Code that runs in the pool process


def _serve(pipe: Connection, lifeline: Connection, preparations: list[Callable[[], None]]) -> None:
    """Serve calls until the worker exits or sends an empty request."""
    platform.enter_pool_process(lifeline)
    # A daemon process may not have children, but the called function may need to start processes.
    multiprocessing.current_process().daemon = False
    threading.Thread(target=_end_with_worker, daemon=True).start()
    with default_signals_in_children(), suppress(EOFError, OSError):
        while request := pipe.recv_bytes():
            call_context = pipe.recv_bytes()
            platform.reset_peak_bytes()
            began_s = platform.cpu_s()
            # The context variables that imports set must outlast the call, unlike those that the call sets.
            loaded = _load(request, preparations)
            isolated_context().run(_answer, pipe, loaded, call_context, began_s)
            PoolCall.is_running, PoolCall.step_key = False, None
            del loaded  # Its arguments may be large.


def _end_with_worker() -> None:
    worker = multiprocessing.parent_process()
    assert worker is not None
    # Joining alone would also wait for the processes that the worker has forked, which share its pipe.
    while worker.is_alive() and os.getppid() == worker.pid:
        worker.join(POLL_S)
    platform.kill_own_tree()
    os._exit(1)


def _load(request: bytes, preparations: list[Callable[[], None]]) -> partial[Any] | BaseException:
    """Prepare the process, and import a call's function. Return the error if either fails."""
    try:
        for prepare in preparations:
            prepare()
        function: partial[Any] = ForkingPickler.loads(request)
    except BaseException as error:  # noqa: BLE001 - the worker re-raises the error
        return error
    return function


def _answer(
    pipe: Connection, function: partial[Any] | BaseException, call_context: bytes, began_s: float
) -> None:
    """Serve one call: report that it is starting, then send its log records and its outcome."""
    sending, is_answered = threading.RLock(), False

    def send_record(record: SentRecord) -> None:
        # The lock is needed because any thread may log, even a thread that outlives the call.
        with sending:
            if not is_answered:
                pipe.send(record)

    with ExitStack() as stack:
        try:
            try:
                if isinstance(function, BaseException):
                    raise function
                fork_scopes()
                logs, in_trace, carried, locale, PoolCall.step_key = ForkingPickler.loads(call_context)
                PoolCall.is_running = True
                django.activate_locale(locale)
                stack.enter_context(in_trace())
                for sent in carried:
                    sent.set()
            finally:
                pipe.send(None)
            with logs.applied(send_record):
                stack.callback(django.close_connections)
                value = function()
                if inspect.iscoroutine(value):
                    stack.callback(django.close_async_connections)
                    value = asyncio.run(value)
            rule = "the result of a process must be picklable"
            outcome = _dumps((_usage(began_s), value, None), rule)
        except BaseException as error:  # noqa: BLE001 - the worker re-raises the error
            outcome = bytes(ForkingPickler.dumps((_usage(began_s), None, _SentError.of(error))))
        with suppress(OSError, ValueError, AttributeError):  # stdout may be closed or missing
            sys.stdout.flush()
        with sending:
            is_answered = True
            pipe.send_bytes(outcome)


def _usage(began_s: float) -> ProcessUsage:
    cpu_ms = round((platform.cpu_s() - began_s) * 1_000)
    return ProcessUsage(pid=os.getpid(), cpu_ms=cpu_ms, peak_bytes=platform.peak_bytes())


# Pickling, used by both processes


def _dumps(value: Any, rule: str) -> bytes:
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Unencodable as refusal:
        vars(refusal).pop("__notes__", None)  # Since Python 3.14, pickle lists our wrappers in notes.
        raise
    except Exception as error:
        raise Unencodable(f"{rule}: {error}") from error
    return buffer.getvalue()


class _Pickler(ForkingPickler):
    def reducer_override(self, value: Any) -> Any:
        """Pickle a function even if its module-level name refers to the handler or step that wraps it.

        Refuse a function or class of an interactive session, whose main module has no file to import.
        """
        is_in_main = isinstance(value, (FunctionType, type)) and value.__module__ == "__main__"
        if is_in_main and has_prompt() and not hasattr(sys.modules["__main__"], "__file__"):
            raise Unencodable(
                f"{value.__qualname__} is defined in a notebook or at a prompt, so another process cannot "
                "import it. Move it into a .py file and import it from there, or remove process=True"
            )
        function = value.__func__ if type(value) is MethodType else value
        if inspect.isfunction(function) and function.__module__ in sys.modules:
            place = function.__module__, function.__qualname__
            with suppress(AttributeError):
                if _function_of_handler(*place) is value:
                    return _function_of_handler, place
            with suppress(AttributeError):
                if _function_of_step(*place) is function:
                    # Pickle would look a method up on its instance, and find the declared step.
                    return (
                        (_function_of_step, place)
                        if function is value
                        else (partial, (function, value.__self__))
                    )
        return NotImplemented


def _function_of_handler(module: str, name: str) -> Any:
    return attrgetter(name)(importlib.import_module(module)).function


def _function_of_step(module: str, name: str) -> Any:
    found = attrgetter(name)(importlib.import_module(module))
    declared = inspect.unwrap(getattr(found, "__func__", found), stop=definition_of)
    return None if (definition := definition_of(declared)) is None else definition.function


@dataclass(frozen=True)
class _SentError:
    """An exception with its causes, in a form that can be pickled.

    Pickle drops an exception's cause. It also rebuilds an exception by calling its class with ``args``, which
    many classes reject or misinterpret. So each exception in the chain is sent separately. If pickling would
    alter an exception, it is sent in the form that the journal uses.

    Attributes:
        chain: the exception and its causes, outermost first.
        traceback: the formatted traceback.
    """

    chain: tuple[BaseException | _StoredError, ...]
    traceback: str

    @classmethod
    def of(cls, error: BaseException) -> _SentError:
        """Prepare an exception for sending. This never raises."""
        text = "\n" + "".join(traceback.format_exception(error)).rstrip()
        chain = [error]
        while (cause := chain[-1].__cause__) is not None and all(cause is not link for link in chain):
            chain.append(cause)
        return cls(tuple(link if _survives_pickle(link) else _stored(link) for link in chain), text)

    def rebuilt(self, function: Any) -> BaseException:
        """Rebuild the exception. The variables and imports of ``function`` are searched for classes."""
        cause: BaseException = RemoteTraceback(self.traceback)
        for sent in reversed(self.chain):
            error = sent if isinstance(sent, BaseException) else sent.rebuilt(function)
            error.__cause__, cause = cause, error
        return cause


@dataclass(frozen=True)
class _StoredError:
    """An exception that cannot be pickled.

    Attributes:
        failure: the exception's stored form.
        summary: the exception's class name and message.
        classes: the picklable classes in the exception's MRO. Unpickling them imports their modules.
        attributes: the picklable attributes. Pickling preserves more than the stored form does.
    """

    failure: StepFailure
    summary: str
    classes: tuple[type, ...]
    attributes: dict[str, Any]

    def rebuilt(self, function: Any) -> BaseException:
        try:
            error = error_of(self.failure, function, _refuse)
        except AttributeError:
            return ChildProcessError(f"the function raised an exception in its process: {self.summary}")
        vars(error).update(self.attributes)
        return error


def _survives_pickle(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup) and any(
        member.__cause__ is not None or not _survives_pickle(member) for member in error.exceptions
    ):
        return False
    with suppress(Exception):
        copy = copy_by_pickle(error)
        return (
            type(copy) is type(error) and str(copy) == str(error) and vars(copy).keys() >= vars(error).keys()
        )
    return False


def _stored(error: BaseException) -> _StoredError:
    classes = tuple(kind for kind in type(error).__mro__ if copy_by_pickle(kind))
    attributes = {name: value for name, value in vars(error).items() if copy_by_pickle([value])}
    return _StoredError(failure_of(error), summary(error), classes, attributes)


def copy_by_pickle(value: Any) -> Any:
    """Return a value after a pickle round trip, or None if the round trip fails."""
    with suppress(Exception):
        return ForkingPickler.loads(ForkingPickler.dumps(value))
    return None


def _refuse(reason: str) -> NoReturn:
    raise AttributeError(reason)
