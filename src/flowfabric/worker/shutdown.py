"""Stopping a worker on SIGTERM and SIGINT."""

import asyncio
import logging
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from flowfabric.util import platform
from flowfabric.util.stop_signals import handle_stop_signals
lazy from flowfabric.worker.worker import Worker

log = logging.getLogger("flowfabric.worker")

SIGNALS: Final = tuple(platform.STOP_SIGNALS)


@contextmanager
def stopped_by_signals(worker: Worker) -> Iterator[list[signal.Signals]]:
    """Drain the worker on the first SIGTERM or SIGINT, and stop it immediately on the second.

    Yields the list of signals received. A SIGTERM within a second of the first SIGTERM is ignored.
    """
    loop = asyncio.get_running_loop()

    def on_signal(number: signal.Signals, position: int) -> None:
        log.info("%s received: %s", number.name, "stopping at once" if position > 1 else "draining")
        worker.stop(at_once=position > 1)

    received = handle_stop_signals(on_signal)
    try:
        yield received
    finally:
        for number in SIGNALS:
            platform.remove_signal_handler(loop, number)
