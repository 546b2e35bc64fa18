"""Passing the enclosing ``task.reserve`` blocks on to threads, which inherit no context variables.

The hooks are installed when a process opens its first block, and affect only code inside an open block. They
stay installed, because tracers wrap the same methods.
"""

import functools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from flowfabric.task.journal.reserved_blocks import ReservedBlock, enclosing_reservations


@functools.cache
def install_thread_hooks() -> None:
    """Make the threads that a block starts, and the work that it gives to a pool, a part of the block."""
    start = threading.Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @functools.wraps(start)
    def start_in_blocks(thread: Any) -> None:
        if blocks := _open_blocks():
            thread.run = functools.partial(_run_thread_in, blocks, thread, thread.run)
        start(thread)

    @functools.wraps(submit)
    def submit_in_blocks(pool: Any, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        # A pool of interpreters derives from the thread pool, but pickles its work.
        if not (blocks := _open_blocks()) or type(pool).__module__ == "concurrent.futures.interpreter":
            return submit(pool, function, *args, **options)
        # A thread that the pool starts now also runs other work, so it belongs to no block.
        return _call_in((), submit, pool, functools.partial(_call_in, blocks, function), *args, **options)

    threading.Thread.start = start_in_blocks  # type: ignore[assignment]
    ThreadPoolExecutor.submit = submit_in_blocks  # type: ignore[method-assign]


def _open_blocks() -> tuple[ReservedBlock, ...]:
    return tuple(block for block in enclosing_reservations.get() if block.is_open)


def _run_thread_in(blocks: tuple[ReservedBlock, ...], thread: Any, run: Callable[[], None]) -> None:
    vars(thread).pop("run", None)  # It forms a reference cycle.
    _call_in(blocks, run)


def _call_in(
    blocks: tuple[ReservedBlock, ...], function: Callable[..., Any], /, *args: Any, **options: Any
) -> Any:
    token = enclosing_reservations.set(blocks)
    try:
        return function(*args, **options)
    finally:
        enclosing_reservations.reset(token)
