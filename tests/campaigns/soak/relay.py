"""A relay on loopback that delays all data by 1 ms in each direction, and drops its connections at a signal.

Usage: ``python -m tests.campaigns.soak.relay PORT TARGET``, where the target is a port or
the path of a Unix socket.
Before a drop it discards replies for a moment, so that requests take effect without being answered.
"""

import asyncio
import sys
from contextlib import suppress

from flowfabric.util import platform
from tests.campaigns.soak import ledger, signals

HOST = "127.0.0.1"
DELAY_S = 0.001
DISCARD_S = 0.2


class Relay:
    def __init__(self, target):
        self._target = target
        self._connections = set()
        self._doomed = set()

    async def serve(self, client_reader, client):
        try:
            if self._target.isdigit():
                server_reader, server = await asyncio.open_connection(HOST, int(self._target))
            else:
                server_reader, server = await asyncio.open_unix_connection(self._target)
        except OSError:
            client.transport.abort()
            return
        self._connections.add(client)
        await asyncio.gather(self._copy(client_reader, server), self._copy(server_reader, client))
        self._connections.discard(client)

    async def _copy(self, reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                await asyncio.sleep(DELAY_S)
                if writer.is_closing():
                    break
                if writer not in self._doomed:
                    writer.write(data)
                    await writer.drain()
        writer.close()

    def begin_drop(self):
        self._doomed |= self._connections
        asyncio.get_running_loop().call_later(DISCARD_S, self._drop)

    def _drop(self):
        doomed, self._doomed = self._doomed, set()
        for client in doomed:
            client.transport.abort()
        ledger.write("dropped", connections=len(doomed))


async def main(port, target):
    relay = Relay(target)
    platform.add_signal_handler(asyncio.get_running_loop(), signals.DROP, relay.begin_drop)
    async with await asyncio.start_server(relay.serve, HOST, int(port)) as listener:
        ledger.write("ready")
        await listener.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
