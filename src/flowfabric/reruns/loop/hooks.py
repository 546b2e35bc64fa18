"""The hooks into asyncio. They are installed while a worker runs, and affect only handler code.

| hook | effect in handler code |
| --- | --- |
| ``tasks`` | the task factory makes each new task a branch, with a hash that is the same in every run |
| ``callbacks`` | ``call_soon`` and ``call_soon_threadsafe`` count callbacks, to detect quiescent code |
| ``timers`` | ``loop.call_at`` passes timers to the gate |
| ``timeouts`` | ``Timeout.reschedule`` sets a timer even for a deadline in the past |
| ``as_completed`` | ``as_completed`` and ``wait`` use the order of creation, not of addresses |
| ``anyio`` | an AnyIO scope sets a timer even for a deadline in the past |
| ``threads`` | ``loop.run_in_executor`` gives its threads the tenant, and tracks them past a cancellation |

``hook_checks`` tests each hook on the running loop, and a hook that fails its test is removed.
"""

import asyncio
import importlib
import threading
import warnings
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Final, NamedTuple

from flowfabric.frameworks.django import call_and_close, refresh_shared_connections
from flowfabric.reruns import dropped_coroutines
from flowfabric.reruns.branches import active_branch, current_gate
from flowfabric.reruns.calls import ANYIO, SLEEP, TIMEOUT, Timer, current_call
from flowfabric.reruns.loop.future_sets import set_in_order
from flowfabric.reruns.loop.task_factory import BranchTaskFactory
from flowfabric.reruns.tenants import call_for_tenant, run_tenant

# ruff: noqa: SLF001 - these are asyncio's internals

executor_caller: Final[ContextVar[tuple[int, Context] | None]] = ContextVar(
    "flowfabric_executor_caller", default=None
)
"""In a thread of ``run_in_executor``, its id and the context of the handler code that has called it."""

_lock: Final = threading.Lock()
_installed: Final[dict[asyncio.AbstractEventLoop, LoopHooks]] = {}
_users: Final[Counter[asyncio.AbstractEventLoop]] = Counter()


class _Patch(NamedTuple):
    """A hook that replaces an attribute for the whole process. ``original`` is None if there was none."""

    owner: object
    attribute: str
    original: Any


_patches: Final[dict[str, _Patch]] = {}
"""The latest patch of each hook. It stays listed when it is undone, since a thread may be in the hook."""
_patched: Final[set[str]] = set()


def install(loop: asyncio.AbstractEventLoop) -> LoopHooks:
    """Install the hooks for a worker on this event loop. Installations are reference-counted."""
    with _lock:
        if not _installed:
            _patch("timeouts", asyncio.Timeout, "reschedule", _reschedule)
            _patch("as_completed", asyncio.tasks, "set", set_in_order)
            _patch("await", warnings, dropped_coroutines.HOOK, dropped_coroutines.note_dropped)
            dropped_coroutines.watch_collector()
        if loop not in _installed:
            _installed[loop] = LoopHooks(loop)
        _users[loop] += 1
        return _installed[loop]


def uninstall(loop: asyncio.AbstractEventLoop) -> None:
    """Undo one ``install``. The last call restores asyncio's original behaviour."""
    with _lock:
        _users[loop] -= 1
        if not _users[loop]:
            del _users[loop]
            _installed.pop(loop).remove()
        if not _installed:
            for name in list(_patched):
                _unpatch(name)


def _patch(name: str, owner: object, attribute: str, hook: object) -> None:
    _patches[name] = _Patch(owner, attribute, vars(owner).get(attribute))
    _patched.add(name)
    setattr(owner, attribute, hook)


def _unpatch(name: str) -> None:
    if name in _patched:
        _patched.remove(name)
        owner, attribute, original = _patches[name]
        delattr(owner, attribute) if original is None else setattr(owner, attribute, original)


class LoopHooks:
    """The hooks that are installed on one event loop.

    They replace methods of the loop object, not its class.

    Attributes:
        has_anyio: whether the AnyIO hook has been installed, which waits until the program imports AnyIO.
    """

    has_anyio = False

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._replaced: dict[str, tuple[str, Any, Any]] = {}
        self._factory: BranchTaskFactory | None = None
        self._has_factory = True
        # asyncio implements call_later with call_at, and uvloop does the reverse.
        timers = "call_at" if isinstance(loop, asyncio.BaseEventLoop) else "call_later"
        self._replace("callbacks", "call_soon", _counting)
        self._replace("callbacks", "call_soon_threadsafe", partial(_counting_in_loop, loop))
        self._replace("timers", timers, partial(_gating, loop, is_absolute=timers == "call_at"))
        self._replace("threads", "run_in_executor", _noting_threads)
        self._replace("tasks", "set_task_factory", lambda original: partial(self._set_factory, original))
        self.keep_factory()

    def _replace(self, name: str, method: str, wrap: Callable[[Any], Any]) -> None:
        # If the method cannot be replaced, its check reports the missing hook later.
        with suppress(AttributeError, TypeError):
            before, hook = vars(self._loop).get(method), wrap(getattr(self._loop, method))
            setattr(self._loop, method, hook)
            self._replaced[method] = name, before, hook

    def keep_factory(self) -> None:
        """Reinstall FlowFabric's task factory if it was replaced without the loop's knowledge."""
        try:
            if type(factory := self._loop.get_task_factory()) is not BranchTaskFactory:
                self._set_factory(partial(type(self._loop).set_task_factory, self._loop), factory)
        except NotImplementedError:
            return

    def _set_factory(self, set_factory: Callable[[Any], None], factory: Any) -> None:
        """Set the application's task factory inside FlowFabric's, whose earlier instance it may call."""
        if self._has_factory and (factory is None or callable(factory)):
            if self._factory is not None:
                self._factory.is_outermost = False
            self._factory = factory = (
                factory if isinstance(factory, BranchTaskFactory) else BranchTaskFactory(factory)
            )
            factory.is_outermost = True
        set_factory(factory)

    def add_anyio(self) -> None:
        """Install the AnyIO hook."""
        self.has_anyio = True
        with _lock, suppress(ImportError, AttributeError):
            scope = importlib.import_module("anyio._backends._asyncio").CancelScope
            if "anyio" not in _patched and "_timeout" in vars(scope):
                # A timer's kind, which is part of its key, is the package of its callback.
                _anyio_timeout.__module__ = scope.__module__
                _patch("anyio", scope, "_timeout", _anyio_timeout)

    def remove(self, only: str | None = None) -> None:
        """Remove the loop's hooks, or one hook of any kind.

        A hook that other code has since wrapped stays in place, without effect.
        """
        for method, (name, before, hook) in self._replaced.items():
            if only in (None, name) and vars(self._loop).get(method) is hook:
                delattr(self._loop, method) if before is None else setattr(self._loop, method, before)
        if only in (None, "tasks"):
            self._has_factory = False
            with suppress(NotImplementedError):
                if isinstance(factory := self._loop.get_task_factory(), BranchTaskFactory):
                    self._loop.set_task_factory(factory.inner)
        if only is not None:
            with _lock:
                _unpatch(only)


# Callbacks


def _counting(call_soon: Callable[..., Any]) -> Callable[..., Any]:
    def counting(callback: Any, *args: Any, context: Context | None = None) -> Any:
        branch = active_branch.get() if context is None else context.get(active_branch)
        if branch is not None:
            call = current_call.get() if context is None else context.get(current_call)
            if call is None:
                branch.run.moves += 1
                if branch.gate is not None:
                    branch.gate.code.moves += 1
        return call_soon(callback, *args, context=context)

    return counting


def _counting_in_loop(loop: asyncio.AbstractEventLoop, call_soon: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``call_soon_threadsafe`` so that it counts the callbacks scheduled from the loop's own thread.

    For example, asyncio schedules such a callback to close an async generator.
    """
    counting = _counting(call_soon)

    def in_loop(callback: Any, *args: Any, context: Context | None = None) -> Any:
        return (counting if asyncio._get_running_loop() is loop else call_soon)(
            callback, *args, context=context
        )

    return in_loop


# Timers


def _gating(
    loop: asyncio.AbstractEventLoop, start: Callable[..., Any], *, is_absolute: bool
) -> Callable[..., Any]:
    def gating(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        current = current_gate()
        if current is None or (context is not None and context.get(active_branch) is None):
            return start(when, callback, *args, context=context)
        branch, gate = current
        delay_s = when - loop.time() if is_absolute else when
        kind = _kind_of(callback, branch.run.package)
        if kind == SLEEP and gate.timers.spent_pauses and gate.timers.is_pause_spent(branch.path):
            when, delay_s = when - delay_s, 0
        owners = (getattr(callback, "__self__", None), *args[:1])
        fire = partial(_fire, loop, kind, context or copy_context(), callback, *args)
        timer = Timer(kind, branch, delay_s, fire, owners)
        if not gate.add_timer(timer):
            return start(when, callback, *args, context=context)
        timer.handle = start(when, gate.ring, timer, context=Context())
        gate.start_timer(timer)
        return timer

    return gating


def _kind_of(callback: Any, own_package: str) -> str:
    """Return a timer's kind: ``SLEEP``, ``TIMEOUT``, or the name of the library that set the timer.

    Timers of each kind are numbered separately, so a library's timers cannot change the keys of the handler's
    own timers.
    """
    package = str(getattr(callback, "__module__", None) or "asyncio").partition(".")[0]
    if package in ("asyncio", "_asyncio", own_package, "__main__"):
        return SLEEP if getattr(callback, "__name__", "") == "_set_result_unless_cancelled" else TIMEOUT
    return package


def _fire(loop: asyncio.AbstractEventLoop, kind: str, context: Context, callback: Any, *args: Any) -> None:
    # A re-run may fire a timer early, but an AnyIO cancel scope compares its deadline with the clock. So move
    # the deadline to the present.
    scope: Any = getattr(callback, "__self__", None)
    if kind == ANYIO and hasattr(scope, "_deadline"):
        scope._deadline = min(scope._deadline, loop.time())
    try:
        context.run(callback, *args)
    except Exception as error:  # noqa: BLE001 - report the error as the event loop does for any callback
        loop.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})


def _reschedule(self: Any, when: float | None) -> None:
    _patches["timeouts"].original(self, when)
    current = None if when is None else current_gate()
    if when is not None and current is not None and not isinstance(self._timeout_handler, Timer):
        self._timeout_handler.cancel()
        self._timeout_handler = current[0].run.loop.call_at(when, self._on_timeout)
        current[1].timers.has_missed_one |= not isinstance(self._timeout_handler, Timer)


# AnyIO


def _anyio_timeout(self: Any) -> None:
    """Set a timer for an AnyIO scope that is overdue when it is entered, instead of cancelling it at once.

    Whether a scope is overdue depends on the machine's speed, and the event order needs the same events.
    """
    current = current_gate()
    if current is not None and self._timeout_handle is None:
        (branch, gate), deadline = current, self.deadline
        if deadline <= branch.run.loop.time() and not (branch.is_in_step and gate.log is None):
            self._timeout_handle = branch.run.loop.call_at(max(deadline, 0), self._timeout)
            return
    _patches["anyio"].original(self)


# Threads


def _noting_threads(run_in_executor: Callable[..., Any]) -> Callable[..., Any]:
    def noting(executor: Executor | None, function: Any, *args: Any) -> Any:
        branch = active_branch.get()
        is_thread = executor is None or isinstance(executor, ThreadPoolExecutor)
        tenant = run_tenant.get() if is_thread else None
        # A pool of interpreters derives from the thread pool, but pickles its work.
        if tenant is not None and type(executor).__module__ != "concurrent.futures.interpreter":
            function = partial(call_for_tenant, tenant, function)
        if branch is None or branch.run.is_over or not is_thread or current_call.get() is not None:
            return run_in_executor(executor, function, *args)
        begun, caller = threading.Event(), copy_context()

        def call() -> Any:
            begun.set()
            token = executor_caller.set((threading.get_ident(), caller))
            try:
                if executor is None:
                    return call_and_close(function, *args)
                refresh_shared_connections(branch.run)
                return function(*args)
            finally:
                executor_caller.reset(token)
                ended()

        ended = branch.run.add_thread()
        try:
            future = run_in_executor(executor, call)
        except BaseException:
            ended()
            raise
        future.add_done_callback(lambda _: begun.is_set() or ended(), context=Context())
        return future

    return noting
