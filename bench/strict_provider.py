"""How well a backlog uses a provider that enforces a minute's limit by the second, with two workers."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bench.provider_limits import MODULE, SLOTS, WORKERS
from bench.rig import StoreSetup, open_rig, order_all, require
from bench.scene import Figure

PER_SECOND = 10
WINDOW_S = 60
WINDOWS = 2
"""The number of windows that are measured, after the first."""
CALL_S = 0.5
ANSWER = b'{"choices": [], "usage": {"total_tokens": 100}}'


def measure(store: StoreSetup, *, window_s: int = WINDOW_S, **_comparison: int | None) -> list[Figure]:
    """Let a backlog run against a budget that states the limit for a whole window.

    It runs once, because its figures are counts.
    """
    limit = PER_SECOND * window_s
    with _provider() as provider, open_rig(MODULE, store) as rig:
        client, *workers = rig.start_processes(1 + WORKERS)
        order_all([client, *workers], "prepare", {"requests": limit}, window_s)
        url = f"http://127.0.0.1:{provider.server_port}/v1/chat/completions"
        client.order("submit_requests", (WINDOWS + 2) * limit, url)
        order_all(workers, "background", "work", SLOTS)
        rig.wait_until(lambda: bool(provider.requests), "the first request")
        start = provider.requests[0][0] + window_s
        end = start + WINDOWS * window_s
        time.sleep(end - time.monotonic())
        failed = client.order("count_failed")
    measured = [is_accepted for at, is_accepted in provider.requests if start <= at < end]
    require(bool(measured), "no request was sent after the first window")
    name = f"a provider that counts each second, {store.kind}"
    used, refused = sum(measured) / (WINDOWS * limit), measured.count(False) / len(measured)
    return [
        Figure(name=f"{name}, failed runs", value=failed, unit="", ceiling=0),
        Figure(name=f"{name}, share used", value=100 * used, unit="%", floor=85),
        Figure(name=f"{name}, requests refused", value=100 * refused, unit="%", ceiling=5),
    ]


class _Provider(ThreadingHTTPServer):
    """A server that accepts ``PER_SECOND`` requests in any second."""

    request_queue_size = 2 * WORKERS * SLOTS

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.requests: list[tuple[float, bool]] = []
        """The time of each request, and whether it was accepted."""
        self._accepted: deque[float] = deque(maxlen=PER_SECOND)
        self._lock = threading.Lock()

    def admit(self) -> bool:
        """Count a request, and return whether it is accepted."""
        with self._lock:
            now = time.monotonic()
            if is_accepted := len(self._accepted) < PER_SECOND or self._accepted[0] <= now - 1:
                self._accepted.append(now)
            self.requests.append((now, is_accepted))
        return is_accepted


class _Request(BaseHTTPRequestHandler):
    server: _Provider

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        if self.server.admit():
            time.sleep(CALL_S)
            status, body, headers = HTTPStatus.OK, ANSWER, {}
        else:
            status, body, headers = HTTPStatus.TOO_MANY_REQUESTS, b"{}", {"retry-after": "1"}
        with suppress(ConnectionError):  # The workers are killed at the end.
            self.send_response_only(status)
            for name, value in (headers | {"content-type": "application/json"}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)


@contextmanager
def _provider() -> Iterator[_Provider]:
    with _Provider() as provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        try:
            yield provider
        finally:
            provider.shutdown()
