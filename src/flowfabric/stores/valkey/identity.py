"""Parsing a server's ``INFO``, and checking its kind and version against the URL."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flowfabric import errors

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from flowfabric.stores.valkey.settings import Settings

VERSION_MIN: Final = 8


def info_fields(replies: Iterable[bytes]) -> dict[str, str]:
    """The fields of some answers to ``INFO``."""
    lines = (line for reply in replies for line in reply.decode(errors="replace").splitlines())
    fields = dict(line.split(":", 1) for line in lines if ":" in line)
    # With `extended-redis-compatibility yes` it has another name.
    fields["server_mode"] = fields.get("server_mode") or fields.get("redis_mode", "")
    return fields


def require_kind(place: str, fields: Mapping[str, str], settings: Settings) -> None:
    """Refuse a server by its answer to ``INFO server``.

    Raises:
        StoreUnusable: it is no Valkey or too old, or it is a Sentinel and none is expected, or the reverse.
    """
    is_sentinel = fields["server_mode"] == "sentinel"
    if settings.primary is not None:
        if not is_sentinel:
            raise errors.StoreUnusable(
                f"{place} is a data server, not a Sentinel. Name the Sentinels' addresses (their usual port "
                "is 26379), or use a URL that begins with valkey:// or valkeys://."
            )
        return
    if is_sentinel:
        raise errors.StoreUnusable(
            f"{place} is a Sentinel, not a data server. Use a URL such as "
            "valkey+sentinel://host:26379?primary=name."
        )
    version = fields.get("valkey_version")
    if not version:
        runs = f": it runs Redis {fields['redis_version'][:20]}" if "redis_version" in fields else ""
        raise errors.StoreUnusable(
            f"{place} is not a Valkey server{runs}. Valkey {VERSION_MIN} or newer is needed."
        )
    major = version.partition(".")[0]
    if not (major.isascii() and major.isdigit() and len(major) < 10):  # noqa: PLR2004 - no version is longer
        raise errors.StoreUnusable(
            f"{place} reports the Valkey version {version[:20]!r}, which is not a number. "
            f"Valkey {VERSION_MIN} or newer is needed."
        )
    if int(major) < VERSION_MIN:
        raise errors.StoreUnusable(
            f"{place} runs Valkey {version}; {VERSION_MIN} or newer is needed. Upgrade the server."
        )
