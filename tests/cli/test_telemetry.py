"""Metrics at an address of their own, and traces that go to a collector."""

import asyncio
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import httpx
import pytest

from flowfabric.cli.exits import UsageError
from flowfabric.cli.telemetry import exposing, make_metrics
from flowfabric.engine.duties.table import DUTIES
from flowfabric.engine.engine import Engine
from flowfabric.observability.exporter import Exposed, exposed_at
from flowfabric.stores.memory import MemoryStore

pytestmark = pytest.mark.server


async def test_metrics_are_told_at_their_address_with_the_gauges_of_the_store() -> None:
    metrics = make_metrics()
    async with Engine(MemoryStore(), observer=metrics) as engine:
        with exposed_at("127.0.0.1:0", Exposed(metrics, engine, DUTIES)) as port:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}") as client:
                answer = await client.get("/metrics")
                assert (await client.get("/")).status_code == 404
                assert (await client.post("/metrics")).status_code == 404
    assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert "ff_store_up 1.0" in answer.text
    assert "process_cpu_seconds_total" in answer.text


async def test_metrics_are_told_at_an_address_of_ipv6() -> None:
    with exposed_at("[::1]:0", Exposed(make_metrics())) as port:
        async with httpx.AsyncClient() as client:
            assert (await client.get(f"http://[::1]:{port}/metrics")).status_code == 200


async def test_a_scrape_whose_store_reading_times_out_gets_the_process_metrics(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Stuck(Exposed):
        async def render(self) -> bytes:
            await asyncio.Event().wait()
            return b""

    monkeypatch.setattr("flowfabric.observability.exporter.READING_S", 0.01)
    with exposed_at("127.0.0.1:0", Stuck(make_metrics())) as port:
        async with httpx.AsyncClient() as client:
            answer = await client.get(f"http://127.0.0.1:{port}/metrics")
    assert "process_cpu_seconds_total" in answer.text


async def test_several_scrapes_at_once_are_answered() -> None:
    metrics = make_metrics()
    async with Engine(MemoryStore(), observer=metrics) as engine:
        with exposed_at("127.0.0.1:0", Exposed(metrics, engine)) as port:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}") as client:
                answers = await asyncio.gather(*(client.get("/metrics") for _ in range(8)))
    assert {answer.status_code for answer in answers} == {200}


async def test_an_address_that_is_taken_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with (
            pytest.raises(UsageError, match=address),
            exposing(make_metrics(), None, DUTIES, address),
        ):
            raise AssertionError


@pytest.mark.subprocess
def test_a_worker_exports_its_spans_before_it_exits(shell, start_worker, monkeypatch):
    received = bytearray()

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self):
            received.extend(self.rfile.read(int(self.headers["content-length"])))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{collector.server_port}")
        monkeypatch.setenv("FF_TRACES", "true")
        try:
            worker = start_worker()
            shell.out("submit", "greet", '"ada"', "--wait", "--timeout", "60s")
            assert worker.stop() == 0
        finally:
            collector.shutdown()
    assert b"greet" in received
