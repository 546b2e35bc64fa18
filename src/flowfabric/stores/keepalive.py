"""TCP keepalive, which lets an idle or listening connection detect that the network has dropped it."""

import contextlib
import socket
from typing import NamedTuple


class Keepalive(NamedTuple):
    """TCP keepalive settings. A value of 0 keeps the system default.

    With the defaults, a dropped connection is detected within 25 seconds.
    """

    enabled: bool = True
    idle_s: int = 10
    interval_s: int = 5
    count_max: int = 3
    user_timeout_ms: int = 0
    """How long sent data may stay unacknowledged before the connection is dropped."""

    def apply(self, raw: socket.socket) -> None:
        """Apply the settings to a TCP socket, skipping options that the system does not support."""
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
