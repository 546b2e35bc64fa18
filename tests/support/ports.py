"""Ports of this host for servers that tests start."""

import os
import secrets
import socket
from collections import deque

LOWEST, HIGHEST = 10_000, 32_000
"""Below the ports that systems give to clients: one of those could be taken before the server has it."""
HELD_MAX = 48

_held = deque()


def free_port() -> int:
    """A port of this host that nobody uses, and that was not just handed out in any process.

    For that the UDP port of the same number is held. It is drawn without ``random``, which is the same in all
    test processes.
    """
    while True:
        port = LOWEST + secrets.randbelow(HIGHEST - LOWEST)
        with socket.socket(type=socket.SOCK_DGRAM) as claim, socket.socket() as probe:
            try:
                claim.bind(("127.0.0.1", port))
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            _held.append(claim.detach())
        if len(_held) > HELD_MAX:
            os.close(_held.popleft())
        return port
