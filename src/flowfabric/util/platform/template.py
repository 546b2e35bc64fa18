"""The template: a copy of a worker that has just loaded its app, from which pool processes are forked.

The worker cannot fork them itself, because by the time that it needs one, it has threads, an event loop and
connections. The template does nothing but fork and report exit codes. It ends when its socket from the worker
closes. Its children end with the worker too, but not with the template.
"""

import sys

assert sys.platform != "win32"  # Type checkers skip the rest on Windows.

# ruff: noqa: E402 - the assertion precedes the imports

import atexit
import errno
import gc
import logging
import multiprocessing
import os
import select
import signal
import socket
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Final

type Serve = Callable[[Connection, Connection, int], None]
type Hide = Callable[[int], None]

log = logging.getLogger("flowfabric.worker")

REAP_S: Final = 0.5
"""How often the template looks for an ended child whose own children hide that end."""
UNKNOWN_EXIT: Final = 255
"""The exit code of a process that has outlived the template."""
_NUMBER_BYTES: Final = 32


class Template:
    """The worker's handle to the template. Creating it forks this process; see ``fork_template``."""

    def __init__(self, serve: Serve, close_in_children: Hide) -> None:
        self._requests, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._requests.setblocking(True)  # noqa: FBT003 - the app may have set a default timeout
        far_end.setblocking(True)  # noqa: FBT003
        self._lock, self._has_ended = threading.Lock(), False
        close_in_children(self._requests.fileno())
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):  # Each copy would write the buffer again.
                stream.flush()
        gc.freeze()  # A collection would write to the pages that the processes share.
        with far_end:
            self._pid = _fork()
            if not self._pid:
                try:
                    _serve_forks(far_end, serve, close_in_children)
                finally:
                    os._exit(0)

    def fork(self, pipe: Connection, lifeline: Connection, index: int) -> ForkedProcess | None:
        """Start a pool process, or return None if the template has ended, so that the caller spawns one.

        Raises:
            OSError: the system has refused another process, or the template has ended meanwhile.
        """
        status, far_status = multiprocessing.Pipe(duplex=False)
        with self._lock, far_status:
            try:
                descriptors = [pipe.fileno(), lifeline.fileno(), far_status.fileno()]
                socket.send_fds(self._requests, [b"%d" % index], descriptors, socket.MSG_NOSIGNAL)
            except ConnectionError:
                status.close()
                self._note_end()
                return None
            # The reply is a process id, or the negative number of an error.
            reply = int(self._requests.recv(_NUMBER_BYTES) or -errno.ECHILD)
        if reply < 0:
            status.close()
            raise OSError(-reply, os.strerror(-reply))
        return ForkedProcess(reply, status)

    def _note_end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            log.warning(
                "process %d, from which pool processes were forked, has ended. New ones import the "
                "application again, which takes more time and memory. Restart the worker.",
                self._pid,
            )

    def close(self) -> None:
        """End the template."""
        self._requests.close()
        with suppress(ChildProcessError):
            if not os.waitpid(self._pid, os.WNOHANG)[0]:
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)


class ForkedProcess:
    """The worker's handle to a child of the template, with the methods of a ``multiprocessing`` process.

    Args:
        pid: the process id.
        status: the pipe on which the template sends the exit code. The process keeps it open too, so its end
            shows even without the template.
    """

    def __init__(self, pid: int, status: Connection) -> None:
        self.pid, self._status = pid, status
        self.exitcode: int | None = None
        self._polling = select.poll()  # The pipe's own ``poll`` costs ten times as much.
        self._polling.register(status.fileno(), select.POLLIN)

    def is_alive(self) -> bool:
        """Return whether the process is running."""
        if self.exitcode is None and self._polling.poll(0):
            self.join(0)
        return self.exitcode is None

    def join(self, timeout: float | None = None) -> None:
        """Wait for the end of the process."""
        if self.exitcode is None and self._status.poll(timeout):
            self.exitcode = int(os.read(self._status.fileno(), _NUMBER_BYTES) or UNKNOWN_EXIT)

    def kill(self) -> None:
        """Kill the process."""
        if self.exitcode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


def _fork() -> int:
    # Libraries start threads when they are imported, and an app whose pool was forked has lived with that.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()


# Code that runs in the template


def _serve_forks(requests: socket.socket, serve: Serve, close_in_children: Hide) -> None:
    """Fork a process for each request, until the worker has gone."""

    def run(pipe: Connection, lifeline: Connection, index: int, status: Connection) -> None:
        close_in_children(status.fileno())
        serve(pipe, lifeline, index)

    # The worker runs these. In a child, they would remove the worker's temporary folders and pid files.
    atexit._clear()  # noqa: SLF001 - there is no public way
    close_in_children(requests.fileno())
    children: dict[BaseProcess, Connection] = {}
    while True:
        ready = wait([requests, *(child.sentinel for child in children)], REAP_S)
        for child in [one for one in children if one.sentinel in ready or not one.is_alive()]:
            child.join()
            with children.pop(child) as status, suppress(OSError):
                os.write(status.fileno(), b"%d" % (child.exitcode or 0))
            child.close()
        if requests not in ready:
            continue
        index, descriptors, _, _ = socket.recv_fds(requests, _NUMBER_BYTES, 3)
        if not index:
            return
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)  # noqa: FBT003 - positional only
        ends: list[Connection] = [Connection(descriptor) for descriptor in descriptors]
        pipe, lifeline, status = ends
        # Unlike `os.fork`, this runs the hooks with which libraries such as kombu drop their connections.
        arguments = pipe, lifeline, int(index), status
        child = multiprocessing.get_context("fork").Process(target=run, args=arguments)
        try:
            with pipe, lifeline:
                child.start()
        except OSError as error:
            status.close()
            requests.send(b"%d" % -(error.errno or errno.EAGAIN))
        else:
            children[child] = status
            close_in_children(status.fileno())
            requests.send(b"%d" % (child.pid or 0))
