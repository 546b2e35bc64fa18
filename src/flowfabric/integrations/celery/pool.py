"""The threads and processes of a worker that serves a Celery app."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import exceptions

from flowfabric.frameworks.django import call_and_close
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.control import running_celery
from flowfabric.integrations.celery.lifecycle import load_process
from flowfabric.task.process_failures import LoadFailures
from flowfabric.task.process_places import ProcessPlaces
from flowfabric.task.processes import ProcessPool
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.util.threads import ThreadPool
from flowfabric.worker.executor import THREAD_PREFIX, THREADS_PER_RUN


class Pool:
    """The threads and processes in which one worker executes tasks.

    Args:
        attachment: the apps.
        size: the number of tasks that run at once.
        in_processes: whether all tasks run in processes. Otherwise only those with a time limit do.
        max_runs: the number of tasks after which a process is replaced.

    Attributes:
        kinds: the names of the tasks.
        loader: the function with which a pool process loads the tasks.
    """

    def __init__(
        self, attachment: Attachment, size: int, *, in_processes: bool, max_runs: int | None
    ) -> None:
        self.attachment, self.size, self.in_processes = attachment, size, in_processes
        self.processes, self._max_runs = ProcessPool(), max_runs
        self.kinds = frozenset[str](attachment.celery.tasks)
        worker = attachment.worker
        self.loader = partial(load_process, attachment.home, worker.log_form, worker.log_level)
        # Celery has a result backend for each thread, so the threads stay.
        self.threads = ThreadPool(f"{THREAD_PREFIX}-celery", size, delays_exit=True, is_lasting=True)
        self._chores = ThreadPool("flowfabric-celery", THREADS_PER_RUN, is_lasting=True)

    async def start(self, failures: LoadFailures) -> None:
        """Start the processes, so that no claimed task waits for one.

        Raises:
            ImproperlyConfigured: a process could not load.
        """
        places, fork = ProcessPlaces(self.size), self.attachment.worker.fork
        self.processes = ProcessPool(places, self._max_runs, failures, fork)
        loads = [self.processes.load(self.loader) for _ in range(self.size if self.in_processes else 0)]
        for error in await asyncio.gather(*loads):
            if error is not None:
                raise exceptions.ImproperlyConfigured(
                    f"A pool process could not start or import the application: {summary(error)}. Unless it "
                    "is forked, each process imports the application again, so move what must happen only "
                    "once, such as opening a port, into a receiver of worker_ready."
                ) from error

    async def close(self) -> None:
        """End the processes and the idle threads."""
        self.threads.close(waits=False, cancels=True)
        self._chores.close(waits=False, cancels=True)
        await self.processes.retire()

    async def chore[R](self, function: Callable[..., R], *args: Any) -> R:
        """Call Celery's code in a thread, as its worker's main process would. It may block."""

        def call() -> R:
            with running_celery(self.attachment.celery):
                return call_and_close(function, *args)

        return await self._chores.run(call)
