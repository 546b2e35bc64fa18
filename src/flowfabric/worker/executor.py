"""The event loop's default executor, in which every run of a handler has threads of its own.

``asyncio.to_thread`` otherwise queues in one pool whose size depends on the machine. A step would spend its
timeout in that queue, behind the slow calls of other runs. So would a store that has to look up its host's
name before it can reconnect and renew leases.
"""

import asyncio
import gc
import logging
import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any, Final

from flowfabric.engine.outages import current_guard
from flowfabric.frameworks.sentry import current_scopes, use_scopes
from flowfabric.util.threads import ThreadPool
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

THREAD_PREFIX: Final = "flowfabric-handler"
"""The name prefix of the threads that run handlers and their steps."""
THREADS_PER_RUN: Final = 32
"""The maximum number of calls that one run has in threads, which is the most that asyncio's own pool has.

Further calls of that run wait for these threads.
"""
LOOP_PREFIXES: Final = ("asyncio", "uvloop")
"""The name prefixes of the threads in the pool that an event loop creates on first use."""

log = logging.getLogger("flowfabric.worker")
_lookups: Final = ThreadPool("flowfabric-lookup", THREADS_PER_RUN)


def install_executor() -> None:
    """Set a ``RunExecutor`` as the running loop's default executor, unless the application has set one.

    Either way, lookups of host names get threads of their own. Both changes stay after the worker has
    stopped, because an event loop cannot be given its own pool back.
    """
    loop = asyncio.get_running_loop()
    # uvloop needs no executor for lookups, and a method that the application has replaced stays.
    if getattr(loop.getaddrinfo, "__func__", None) is asyncio.BaseEventLoop.getaddrinfo:
        loop.getaddrinfo = _look_up  # type: ignore[method-assign]
    if (current := _executor_of(loop)) is not None:
        # A pool that is not recognised as the loop's own stays, which costs handlers only time.
        if getattr(current, "_thread_name_prefix", None) in LOOP_PREFIXES:
            loop.set_default_executor(RunExecutor(current))
        return
    # Either the loop has no pool yet, or its pool cannot be read. After a call, it is certain to have one.
    loop.run_in_executor(None, int).cancel()
    if (created := _executor_of(loop)) is not None:
        loop.set_default_executor(RunExecutor(created))
    else:
        warn(
            log,
            Code.PLATFORM_UNSUPPORTED,
            "the default executor of this event loop cannot be read, so it is not replaced, and calls of "
            "asyncio.to_thread may wait for those of other runs",
            "Set an executor with enough threads",
        )


def _executor_of(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    # An event loop has no public way to read its executor, and uvloop shows it only to the garbage collector.
    is_asyncio = isinstance(loop, asyncio.BaseEventLoop)
    found = [getattr(loop, "_default_executor", None)] if is_asyncio else gc.get_referents(loop)
    return next((one for one in found if isinstance(one, ThreadPoolExecutor)), None)


async def _look_up(
    host: Any,
    port: Any,
    *,
    family: int = 0,
    type: int = 0,  # noqa: A002 - as in asyncio
    proto: int = 0,
    flags: int = 0,
) -> Any:
    """Implement ``loop.getaddrinfo``. The slow lookups of one run delay no others."""
    return await _lookups.run(
        socket.getaddrinfo, host, port, family, type, proto, flags, group=current_guard.get()
    )


class RunExecutor(ThreadPoolExecutor):
    """An executor that limits the threads of each run, not their total.

    It uses nothing of its base class, which an event loop requires of its default executor.

    Args:
        others: the pool for calls from outside handlers.
    """

    def __init__(self, others: ThreadPoolExecutor) -> None:
        super().__init__()
        self._others = others
        self._runs = ThreadPool(f"{THREAD_PREFIX}-step", THREADS_PER_RUN, delays_exit=True)

    def submit[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        if (run := current_guard.get()) is None:
            return self._others.submit(function, *args, **kwargs)
        # Unlike `to_thread`, `run_in_executor` brings no context, and the thread's own outlives the run.
        context = Context()
        context.run(use_scopes, current_scopes())
        return self._runs.submit(partial(context.run, function, *args, **kwargs), run)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - inherited
        self._others.shutdown(wait, cancel_futures=cancel_futures)
        self._runs.close(waits=wait, cancels=cancel_futures)
