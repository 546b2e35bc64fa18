"""Fork hooks, which reset a child's state and signal handlers, and close FlowFabric's descriptors in it.

``multiprocessing`` forks without running a new program, so close-on-exec does not help. A child would report
its own signals to the parent's event loop, and keep the parent's ports and connections open.

uWSGI forks without running Python's hooks. Code whose state a hook resets therefore calls ``notice_fork``
before it uses that state.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from flowfabric.util import platform

_descriptors: Final[dict[int, tuple[int, int]]] = {}
"""The device and inode of each descriptor that children lose. Entries of closed descriptors stay behind."""
_workers: Final[set[object]] = set()
_forking: Final = threading.local()
_resets: Final[list[Callable[[], object]]] = []
_process = os.getpid()
"""The process that the state belongs to."""
_resetting: Final[dict[int, threading.Lock]] = {}
"""A lock for each process id, because a thread of the parent may have held the parent's."""


def after_fork(reset: Callable[[], object]) -> None:
    """Call a function once in each forked process, in any thread. It must not call ``notice_fork``."""
    notice_fork()
    _resets.append(reset)


def notice_fork() -> None:
    """Reset the inherited state if this process was forked, unless that has been done."""
    global _process  # noqa: PLW0603 - a fact about the whole process
    if (process := os.getpid()) == _process:
        return
    with _resetting.setdefault(process, threading.Lock()):
        if process != _process:
            _close_descriptors()
            for reset in _resets:
                reset()
            _process = process


def is_uwsgi_master() -> bool:
    """Return whether this is the process that uWSGI forks, at any time and without a hook before."""
    uwsgi = sys.modules.get("uwsgi")
    # Without the option `master`, the process that loads the app forks, and then becomes the first worker.
    return uwsgi is not None and not uwsgi.worker_id() and uwsgi.masterpid() in (0, os.getpid())


def close_in_children(descriptor: int) -> None:
    """Keep an open descriptor from the processes that are forked from now on.

    Nothing has to be undone when it is closed: a number that has been reused is recognised by its inode.
    """
    notice_fork()
    with suppress(OSError):  # The peer may have closed the connection already.
        status = os.fstat(descriptor)
        if status.st_ino:  # Some systems give sockets no inode.
            _descriptors[descriptor] = status.st_dev, status.st_ino


@contextmanager
def default_signals_in_children() -> Iterator[None]:
    """Give the processes that are forked during the block the default handling of SIGTERM and SIGINT.

    That includes handlers which the application has installed, since they too are meant to stop the parent.
    """
    _workers.add(worker := object())
    try:
        yield
    finally:
        _workers.discard(worker)


def _before_fork() -> None:
    # A pool may terminate its child at once. That signal has to wait until the child has its own handlers.
    if _workers:
        _forking.blocked = platform.block_stop_signals()


def _unblock_signals() -> None:
    if blocked := vars(_forking).pop("blocked", None):
        platform.unblock_signals(blocked)


def _in_child() -> None:
    try:
        if _workers:
            _workers.clear()
            signal.set_wakeup_fd(-1)
            for number, default in platform.STOP_SIGNALS.items():
                if callable(signal.getsignal(number)):
                    signal.signal(number, default)
        notice_fork()
    finally:
        _unblock_signals()


def _close_descriptors() -> None:
    while _descriptors:
        descriptor, identity = _descriptors.popitem()
        with suppress(OSError):
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) == identity:
                # The number stays in use, because the object that owns it may still close it.
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, descriptor, inheritable=False)
                os.close(null)


platform.register_at_fork(before=_before_fork, after_in_parent=_unblock_signals, after_in_child=_in_child)
