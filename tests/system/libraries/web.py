"""Steps that call a web server on loopback, which also answers like OpenAI's API."""

import json
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import httpx2
import openai
import requests

from tests.system.libraries.cases import SECRET, Case, Receipt, delay_s

AUTHORIZATION = {"Authorization": f"Bearer {SECRET}"}
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Never used. Without it, each client would load the certificate authorities."""

served = Counter()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        key = asked.get("key") or asked["messages"][0]["content"]
        served[key] += 1
        time.sleep(delay_s(key))
        completion = {"id": "1", "created": 1, "model": "any"}
        if "refused" in (self.path.strip("/"), asked.get("model")):
            self.answer(429, json.dumps({"error": {"message": "slow down", "code": "rate_limit_exceeded"}}))
        elif asked.get("stream"):
            chunks = [{**completion, "choices": [{"index": 0, "delta": {"content": one}}]} for one in key]
            events = [*map(json.dumps, chunks), "[DONE]"]
            self.answer(200, "".join(f"data: {event}\n\n" for event in events), "text/event-stream")
        else:
            choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": key}}
            self.answer(200, json.dumps({**completion, "choices": [choice], "key": key}))

    def answer(self, status, body, content_type="application/json"):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", "3")
        self.send_header("Set-Cookie", f"session={SECRET}")
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@cache
def server():
    made = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=made.serve_forever, daemon=True).start()
    return made


def url(refused=False):
    return f"http://127.0.0.1:{server().server_port}/{'refused' if refused else ''}"


def with_httpx(key: str, refused: bool) -> Receipt:
    with httpx.Client(verify=TLS, trust_env=False, headers=AUTHORIZATION) as client:
        return Receipt.of(client.post(url(refused), json={"key": key}).raise_for_status().json()["key"])


async def with_async_httpx(key: str, refused: bool) -> Receipt:
    async with httpx.AsyncClient(verify=TLS, trust_env=False, headers=AUTHORIZATION) as client:
        response = await client.post(url(refused), json={"key": key})
    return Receipt.of(response.raise_for_status().json()["key"])


def with_requests(key: str, refused: bool) -> Receipt:
    with requests.Session() as session:
        session.trust_env = False
        response = session.post(url(refused), json={"key": key}, headers=AUTHORIZATION, timeout=30)
    response.raise_for_status()
    return Receipt.of(response.json()["key"])


def with_urllib(key: str, refused: bool) -> Receipt:
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=TLS)
    )
    with opener.open(url(refused), json.dumps({"key": key}).encode(), timeout=30) as response:
        return Receipt.of(json.load(response)["key"])


def model(client=openai.OpenAI, transport=httpx2.Client):
    return client(
        base_url=url(), api_key=SECRET, max_retries=0, http_client=transport(verify=TLS, trust_env=False)
    )


def prompt(key, refused):
    return {"model": "refused" if refused else "any", "messages": [{"role": "user", "content": key}]}


def with_openai(key: str, refused: bool) -> Receipt:
    with model() as client:
        return Receipt.of(client.chat.completions.create(**prompt(key, refused)).choices[0].message.content)


async def with_async_openai(key: str, refused: bool) -> Receipt:
    async with model(openai.AsyncOpenAI, httpx2.AsyncClient) as client:
        completion = await client.chat.completions.create(**prompt(key, refused))
    return Receipt.of(completion.choices[0].message.content)


def with_openai_stream(key: str, refused: bool) -> Receipt:
    with model() as client, client.chat.completions.create(**prompt(key, refused), stream=True) as stream:
        return Receipt.of("".join(chunk.choices[0].delta.content for chunk in stream))


async def with_async_openai_stream(key: str, refused: bool) -> Receipt:
    async with (
        model(openai.AsyncOpenAI, httpx2.AsyncClient) as client,
        await client.chat.completions.create(**prompt(key, refused), stream=True) as stream,
    ):
        return Receipt.of("".join([chunk.choices[0].delta.content async for chunk in stream]))


def read_response(error):
    response = error.response
    code = response.json()["error"]["code"]
    return response.status_code, response.headers["retry-after"], code, error.request.method


def read_openai(error):
    assert (error.status_code, error.code, error.body["message"]) == (429, "rate_limit_exceeded", "slow down")
    return read_response(error)


def read_urllib(error):
    with error:
        return error.code, error.headers["retry-after"], json.load(error)["error"]["code"], "POST"


REFUSAL = (429, "3", "rate_limit_exceeded", "POST")

CASES = [
    Case(step, error, read, REFUSAL, served.__getitem__, server)
    for step, error, read in [
        (with_httpx, httpx.HTTPStatusError, read_response),
        (with_async_httpx, httpx.HTTPStatusError, read_response),
        (with_requests, requests.HTTPError, read_response),
        (with_urllib, urllib.error.HTTPError, read_urllib),
        (with_openai, openai.RateLimitError, read_openai),
        (with_async_openai, openai.RateLimitError, read_openai),
        (with_openai_stream, openai.RateLimitError, read_openai),
        (with_async_openai_stream, openai.RateLimitError, read_openai),
    ]
]
