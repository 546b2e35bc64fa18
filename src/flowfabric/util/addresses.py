"""Distinguishing loopback addresses from those whose traffic leaves this machine and can be intercepted."""

from __future__ import annotations

import ipaddress


def is_loopback(host: str) -> bool:
    """Return whether traffic to this host stays on this machine.

    Any host name other than ``localhost`` could resolve to anything, so it counts as remote.

    >>> is_loopback("127.0.0.2"), is_loopback("::1"), is_loopback("localhost"), is_loopback("db.example")
    (True, True, True, False)
    """
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
