"""Every place that handles stop signals ignores a SIGTERM within a second of the first."""

import asyncio
import signal
from signal import SIGINT, SIGTERM
from types import SimpleNamespace

import pytest

from flowfabric.cli.session import stop_on_signals
from flowfabric.sync import FlowFabric
from flowfabric.util import stop_signals
from flowfabric.worker import stopped_by_signals
from tests.support.polling import block_until
from tests.support.systems import uvloop

pytestmark = pytest.mark.central

sequences = pytest.mark.parametrize(
    ("signals", "at_once"),
    [
        ({0: SIGTERM, 0.9: SIGTERM}, [False]),
        ({0: SIGTERM, 0.9: SIGTERM, 1.1: SIGTERM}, [False, True]),
        ({0: SIGINT, 0.1: SIGINT}, [False, True]),
        ({0: SIGTERM, 0.1: SIGINT}, [False, True]),
        ({0: SIGINT, 0.5: SIGTERM, 1.1: SIGTERM}, [False, True]),
    ],
)


@pytest.fixture
def send(monkeypatch):
    """Return a function that raises signals at given times, while the event loop is blocked."""

    def send(signals):
        for at, number in signals.items():
            monkeypatch.setattr(stop_signals, "monotonic", lambda at=at: at)
            signal.raise_signal(number)

    handlers = {number: signal.getsignal(number) for number in (SIGTERM, SIGINT)}
    yield send
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def worker():
    stops = []
    return SimpleNamespace(stops=stops, stop=lambda at_once=False: stops.append(at_once))


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request, send):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


async def deliver():
    for _ in range(10):
        await asyncio.sleep(0)


@sequences
def test_an_async_worker_ignores_only_a_duplicate(run, send, worker, signals, at_once):
    async def main():
        with stopped_by_signals(worker):
            send(signals)
            await deliver()

    run(main())
    assert worker.stops == at_once


@sequences
def test_a_command_and_its_deadline_ignore_only_a_duplicate(run, send, worker, signals, at_once):
    async def main():
        arrived = []
        stop_on_signals(worker.stop, on_arrival=arrived.append)
        send(signals)
        assert [position > 1 for position in arrived] == at_once
        try:
            await deliver()
        except asyncio.CancelledError:
            worker.stop(at_once=True)

    run(main())
    assert worker.stops == at_once


@sequences
def test_a_sync_worker_ignores_only_a_duplicate(send, worker, signals, at_once):
    with FlowFabric("memory://") as ff, ff._stopped_by_signals(worker):
        send(signals)
        block_until(lambda: worker.stops)
    assert worker.stops == at_once


@pytest.mark.posix("an event loop's own signal handlers")
def test_a_worker_drains_although_a_library_has_replaced_the_signal_handler(run, send, worker):
    async def main():
        with stopped_by_signals(worker):
            signal.signal(SIGTERM, lambda *_: None)
            send({0: SIGTERM, 0.1: SIGTERM})
            await deliver()

    run(main())
    assert worker.stops == [False]
