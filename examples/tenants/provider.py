"""A fake model provider on loopback, which limits requests and tokens in a sliding window."""

import json
import math
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Provider(ThreadingHTTPServer):
    """Answers like OpenAI's chat completions, or with 429 and ``Retry-After`` beyond a limit."""

    request_queue_size = 128

    def __init__(self, requests: int, tokens: int, window_s: float) -> None:
        super().__init__(("127.0.0.1", 0), Completions)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.requests_max, self.tokens_max, self.window_s = requests, tokens, window_s
        self.window: list[tuple[float, int]] = []  # each accepted request's expiry and tokens
        self.peak_requests = self.peak_tokens = self.refused = 0
        self.counting = threading.Lock()

    def admit(self, tokens: int) -> int:
        """Count a request and return 0, or refuse it and return the seconds to wait."""
        with self.counting:
            now = time.monotonic()
            self.window = [(expiry, used) for expiry, used in self.window if expiry > now]
            total = tokens + sum(used for _, used in self.window)
            if len(self.window) >= self.requests_max or total > self.tokens_max:
                self.refused += 1
                return math.ceil(self.window[0][0] - now if self.window else self.window_s)
            self.window.append((now + self.window_s, tokens))
            self.peak_requests = max(self.peak_requests, len(self.window))
            self.peak_tokens = max(self.peak_tokens, total)
            return 0


class Completions(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        text = request["messages"][-1]["content"]
        tokens = len(text) // 4 + request["max_completion_tokens"]
        if wait_s := self.server.admit(tokens):
            self.send_response(429)
            self.send_header("Retry-After", str(wait_s))
            reply = {"error": {"message": "Rate limit reached"}}
        else:
            self.send_response(200)
            message = {"role": "assistant", "content": text.partition(".")[0]}  # the first sentence
            reply = {"choices": [{"message": message}], "usage": {"total_tokens": tokens}}
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_: object) -> None:
        """Keep the requests out of the demo's output."""
