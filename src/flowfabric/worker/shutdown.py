"""Stopping a worker on SIGTERM and SIGINT."""

from __future__ import annotations

import asyncio
import logging
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from flowfabric.util.forks import STOP_SIGNALS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.worker.worker import Worker

log = logging.getLogger("flowfabric.worker")

SIGNALS: Final = tuple(STOP_SIGNALS)


@contextmanager
def stopped_by_signals(worker: Worker) -> Iterator[list[signal.Signals]]:
    """Drain the worker on the first SIGTERM or SIGINT, and stop it immediately on the second.

    Yields the list of signals received.
    """
    received: list[signal.Signals] = []
    loop = asyncio.get_running_loop()

    def on_signal(number: signal.Signals) -> None:
        received.append(number)
        log.info("%s received: %s", number.name, "stopping at once" if received[1:] else "draining")
        worker.stop(at_once=len(received) > 1)

    for number in SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
    try:
        yield received
    finally:
        for number in SIGNALS:
            loop.remove_signal_handler(number)
