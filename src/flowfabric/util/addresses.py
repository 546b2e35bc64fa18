"""Splitting database URLs, and recognising loopback addresses, whose traffic cannot be intercepted."""

from __future__ import annotations

import ipaddress
import re
from urllib.parse import SplitResult, urlsplit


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


def split_url(url: str) -> SplitResult:
    """Split a URL like ``urlsplit``, but accept IPv6 addresses in a comma-separated list of hosts.

    PostgreSQL URLs may have such a list, and recent versions of Python reject it.

    >>> split_url("postgresql://me@db:5432,[::1]/work").netloc
    'me@db:5432,[::1]'
    """
    match = re.fullmatch(r"([^/?#]+//)((?:[^/?#]*@)?)([^/?#@]*,[^/?#@]*)([/?#].*)?", url)
    if match is None or "[" not in match[3]:
        return urlsplit(url)
    scheme, login, hosts, rest = match.groups("")
    return urlsplit(f"{scheme}{login}hosts{rest}")._replace(netloc=login + hosts)
