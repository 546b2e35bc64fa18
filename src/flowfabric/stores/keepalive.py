"""TCP keepalive, by which an idle or listening connection notices that the network has dropped it."""

from __future__ import annotations

import contextlib
import socket
from typing import NamedTuple


class Keepalive(NamedTuple):
    """With the defaults, a dropped connection is noticed within 25 seconds. 0 keeps the system's value."""

    enabled: bool = True
    idle_s: int = 10
    interval_s: int = 5
    count_max: int = 3
    user_timeout_ms: int = 0
    """How long sent data may stay unacknowledged."""

    def apply(self, raw: socket.socket) -> None:
        """Set the options of a TCP socket. A system that lacks one of them uses its own value."""
        options = {
            "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE": self.idle_s,
            "TCP_KEEPINTVL": self.interval_s,
            "TCP_KEEPCNT": self.count_max,
            "TCP_USER_TIMEOUT": self.user_timeout_ms,
        }
        with contextlib.suppress(OSError):
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, self.enabled)
            for name, value in options.items():
                if value and hasattr(socket, name):
                    raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
