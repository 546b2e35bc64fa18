"""A stand-in for a sign-in proxy. Like a real one, it checks its session only when a request begins."""

import asyncio
from contextlib import asynccontextmanager, suppress

from flowfabric.server import SignInProxy

SECRET = "proxy-" + "7f" * 16
PROXY = SignInProxy(user_header="X-Forwarded-Email", secret=SECRET)
USER = "uma"
SIGN_IN_PAGE = "<link rel=icon href=data:,><h1>Company sign-in</h1>"


class StandInProxy:
    """Without a session, it answers with the status `refusal`. A redirect leads to another origin."""

    def __init__(self, upstream):
        self.address = self.provider = ""
        self.is_signed_in, self.refusal = True, 302
        self._port = int(upstream.rpartition(":")[2])

    async def forward(self, reader, writer):
        lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
        if not self.is_signed_in:
            await respond(reader, writer, self.refusal, f"Location: {self.provider}/\r\n")
            return
        lines = [line for line in lines if not line.lower().startswith("connection:")]
        lines += ["Connection: close", f"X-Forwarded-Email: {USER}", f"X-FlowFabric-Proxy-Secret: {SECRET}"]
        answers, requests = await asyncio.open_connection("127.0.0.1", self._port)
        requests.write("\r\n".join([*lines, "", ""]).encode())
        await asyncio.gather(pipe(reader, requests), pipe(answers, writer))


async def pipe(reader, writer):
    try:
        while data := await reader.read(65_536):
            writer.write(data)
    finally:
        writer.close()


async def respond(reader, writer, status=200, headers=""):
    head = f"Content-Type: text/html\r\nContent-Length: {len(SIGN_IN_PAGE)}\r\nConnection: close\r\n{headers}"
    writer.write(f"HTTP/1.1 {status} Sign in\r\n{head}\r\n{SIGN_IN_PAGE}".encode())
    await reader.read()  # Closing with an unread body would reset the connection.


@asynccontextmanager
async def listening(serve):
    connections = []

    async def accept(reader, writer):
        connections.append(asyncio.current_task())
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            await serve(reader, writer)
        writer.close()

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections)


@asynccontextmanager
async def open_proxy(upstream):
    proxy = StandInProxy(upstream)
    async with listening(proxy.forward) as proxy.address, listening(respond) as proxy.provider:
        yield proxy
