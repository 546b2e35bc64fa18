"""Splitting URLs, describing refused ones without their secrets, and recognising loopback addresses."""

import re
from urllib.parse import SplitResult, unquote_plus, urlsplit
lazy import ipaddress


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

    Raises:
        ValueError: the URL is malformed. Unlike that of ``urlsplit``, the message quotes no part of it.
    """
    match = re.fullmatch(r"([^/?#]+//)((?:[^/?#]*@)?)([^/?#@]*,[^/?#@]*)([/?#].*)?", url)
    try:
        if match is None or "[" not in match[3]:
            return urlsplit(url)
        scheme, login, hosts, rest = match.groups("")
        return urlsplit(f"{scheme}{login}hosts{rest}")._replace(netloc=login + hosts)
    except ValueError:
        raise ValueError("the host is malformed, or the user or password is not percent-encoded") from None


def scheme_of(url: str) -> str:
    """Return a URL's scheme, with other libraries' spellings of PostgreSQL and SQLite replaced by ours.

    >>> scheme_of("postgresql+asyncpg://db"), scheme_of("postgis://db"), scheme_of("redis+cluster://db")
    ('postgresql', 'postgresql', 'redis+cluster')
    """
    scheme = url.partition("://")[0]
    if re.fullmatch(r"(postgresql|postgres|postgis)\+(psycopg2?|asyncpg)|postgis", scheme):
        return "postgresql"
    return "sqlite" if scheme in ("sqlite+pysqlite", "sqlite+aiosqlite") else scheme


def scheme_only(url: str) -> str:
    """Return a refused URL's scheme for an error message. Any other part could contain a password.

    >>> scheme_only("rediss://ana:se/cret@db"), scheme_only("host=db password=secret")
    ('rediss://…', '…')
    """
    scheme = re.match(r"\s*[A-Za-z][A-Za-z0-9+._-]*://", url)
    return f"{scheme[0] if scheme else ''}…" if url else ""


def unknown_option(name: str, query: str) -> str:
    """Describe an unknown option of a URL, by name unless it may be part of an unescaped password.

    >>> unknown_option("mode", "mode=ro"), unknown_option("cret", "password=se&cret")
    ("unknown option 'mode'", 'an unknown option, or a password that is not percent-encoded')
    """
    options = query.split("&")
    names = [unquote_plus(option.partition("=")[0]) for option in options]
    position = names.index(name)
    if "password" in "&".join(names[:position]).lower() or "@" in "".join(options[position:]):
        return "an unknown option, or a password that is not percent-encoded"
    return f"unknown option {name!r}"
