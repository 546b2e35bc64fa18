"""``python -m bench.relay SOCKET``: a relay on loopback that makes a local server as slow as a remote one.

It prints its port, and ends with its standard input. Each direction of a connection has a thread, because
an event loop costs more for each message and cannot wait for less than a millisecond.
"""

import contextlib
import socket
import sys
import threading
import time

DELAY_S = 0.0005
"""The delay in each direction."""
CHUNK_BYTES = 1 << 20


def accept(listener: socket.socket, target: str) -> None:
    """Relay every connection of the listener to the Unix socket ``target``."""
    while True:
        client, _ = listener.accept()
        threading.Thread(target=_relay, args=(client, target), daemon=True).start()


def _relay(client: socket.socket, target: str) -> None:
    with client, socket.socket(socket.AF_UNIX) as server:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server.connect(target)
        replies = threading.Thread(target=_copy, args=(server, client), daemon=True)
        replies.start()
        _copy(client, server)
        replies.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    buffer = memoryview(bytearray(CHUNK_BYTES))
    with contextlib.suppress(OSError):
        while size := source.recv_into(buffer):
            time.sleep(DELAY_S)
            sink.sendall(buffer[:size])
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


if __name__ == "__main__":
    listening = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=accept, args=(listening, sys.argv[1]), daemon=True).start()
    print(listening.getsockname()[1], flush=True)
    sys.stdin.read()
