"""The state that a worker gives its pool processes: its settings, and the facts of the running call.

A spawned process imports the application anew, and so lacks whatever its worker has changed in memory.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from flowfabric.frameworks.django import live_settings, set_up_like_worker

_added: Final[list[Callable[[], None]]] = []


class PoolProcess:
    """This process, if it is a pool process.

    Attributes:
        index: its number, from 0, which a replacement takes over. It is None in any other process.
        is_forked: whether it is a copy of its worker, and so has imported nothing again.
    """

    index: int | None = None
    is_forked = False


class PoolCall:
    """The call that this process is serving, if it is a pool process. It serves one at a time.

    Attributes:
        step_key: the key of the step, or None for a handler's body.
        report_wait: a function that tells the worker whether the call is waiting for the store. The call's
            timeout does not run meanwhile.
    """

    is_running = False
    step_key: str | None = None
    report_wait: Callable[[bool], None] | None = None


@contextmanager
def preparing(preparation: Callable[[], None]) -> Iterator[None]:
    """Let each pool process that starts during the block run a picklable function before its calls."""
    _added.append(preparation)
    try:
        yield
    finally:
        _added.remove(preparation)


def process_preparations() -> list[Callable[[], None]]:
    """Return the functions that a pool process which starts now must run, in order."""
    live = live_settings()
    return [*_added] if live is None else [partial(set_up_like_worker, live), *_added]
