"""Parsing of a server's ``INFO`` reply, and checks that its type and version suit the store URL."""

from collections.abc import Iterable, Mapping
from typing import Final

from flowfabric import errors
lazy from flowfabric.stores.valkey.settings import Settings

VERSION_MIN: Final = 8
REDIS_VERSION_MIN: Final = 7


def info_fields(replies: Iterable[bytes]) -> dict[str, str]:
    """Parse ``INFO`` replies into a dictionary of fields."""
    lines = (line for reply in replies for line in reply.decode(errors="replace").splitlines())
    fields = dict(line.split(":", 1) for line in lines if ":" in line)
    # With `extended-redis-compatibility yes`, the field is called redis_mode.
    fields["server_mode"] = fields.get("server_mode") or fields.get("redis_mode", "")
    return fields


def require_kind(label: str, fields: Mapping[str, str], settings: Settings) -> None:
    """Validate the kind and version of a server, given its ``INFO server`` fields.

    Raises:
        StoreUnusable: the server is neither Valkey nor Redis or is too old, or it is a Sentinel where a data
            server is expected, or the reverse.
    """
    is_sentinel, scheme = fields["server_mode"] == "sentinel", settings.product
    if settings.primary is not None:
        if not is_sentinel:
            raise errors.StoreUnusable(
                f"{label} is a data server, not a Sentinel. Put the Sentinels' addresses in the URL (their "
                f"usual port is 26379), or use a URL that begins with {scheme}:// or {scheme}s://."
            )
        return
    if is_sentinel:
        raise errors.StoreUnusable(
            f"{label} is a Sentinel, not a data server. Use a URL such as "
            f"{scheme}+sentinel://host:26379?primary=name."
        )
    # Valkey also reports the version of Redis from which it was forked.
    if version := fields.get("valkey_version"):
        name, least = "Valkey", VERSION_MIN
    elif version := fields.get("redis_version"):
        name, least = "Redis", REDIS_VERSION_MIN
    else:
        raise errors.StoreUnusable(
            f"{label} is not a Valkey server or a Redis server. Valkey {VERSION_MIN} or Redis "
            f"{REDIS_VERSION_MIN}, or a newer version, is needed."
        )
    major = version.partition(".")[0]
    if not (major.isascii() and major.isdigit() and len(major) < 10):  # noqa: PLR2004 - no version is longer
        raise errors.StoreUnusable(
            f"{label} reports the {name} version {version[:20]!r}, which is not a number. "
            f"{name} {least} or newer is needed."
        )
    if int(major) < least:
        raise errors.StoreUnusable(
            f"{label} runs {name} {version[:20]}; {least} or newer is needed. Upgrade the server."
        )
