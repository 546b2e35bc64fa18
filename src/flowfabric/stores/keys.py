"""Encoding of record keys for SQL tables, so that they sort in ``key_order``.

A key is ``<kind>/<identity>``, and most identities start with an execution id, ``{fp:7}:<uuid>``. Stored
unchanged, new keys would be scattered over the whole index, by kind and then by partition. Stored with the
UUID first and the tag and kind last, they sort by the UUID's timestamp, so the rows of one commit are
adjacent and few pages change.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from flowfabric.stores.base import split_tag

SEPARATOR: Final = "\x1f"
"""The separator between the parts of a stored key.

Names cannot contain this character, and it sorts before every character that they can contain.
"""

_NAMES_CACHED: Final = 8_192
"""The maximum number of entries in the cache of ``stored_name``.

Caching helps because the same key is encoded several times in one batch, and again in the next batch.
"""

_SURROGATES: Final = range(0xD800, 0xE000)
_LAST_CHARACTER: Final = 0x10FFFF


@lru_cache(_NAMES_CACHED)
def stored_name(name: str) -> str:
    """Move the partition tag to the end of an execution id, or of a name that starts with such an id."""
    return SEPARATOR.join(split_tag(name))


def stored_key(key: str) -> str:
    """Encode a record key for storage, with its partition tag and kind at the end."""
    kind, _, identity = key.partition("/")
    return f"{stored_name(identity)}{SEPARATOR}{kind}"


def stored_keys(kind: str, identities: Iterable[str]) -> list[str]:
    """Encode the keys of a scan, without evicting the keys of running work from the cache."""
    return [f"{rest}{SEPARATOR}{tag}{SEPARATOR}{kind}" for rest, tag in map(split_tag, identities)]


def restored_key(stored: str) -> str:
    """Decode a key that was encoded by ``stored_key``."""
    rest, tag, kind = stored.rsplit(SEPARATOR, 2)
    return f"{kind}/{tag}{rest}"


def prefix_bounds(prefix: str) -> tuple[str, str | None]:
    """Return the half-open range of the strings that start with ``prefix``. An end of None is unbounded."""
    for position in range(len(prefix) - 1, -1, -1):
        following = ord(prefix[position]) + 1
        if following in _SURROGATES:
            following = _SURROGATES.stop
        if following <= _LAST_CHARACTER:
            return prefix, prefix[:position] + chr(following)
    return prefix, None


def owned_bounds(identity: str) -> tuple[str, str]:
    """Return a range of encoded keys that contains every key belonging to ``identity``.

    The range may also contain a few unrelated keys.
    """
    rest, _ = split_tag(identity)
    low, high = prefix_bounds(rest)
    assert high is not None, (
        "the identity has no upper bound, because it ends with the highest Unicode character"
    )
    return low, high


def stored_prefix_bounds(prefix: str) -> tuple[str, str | None]:
    """Return a range of stored keys that covers all keys starting with ``prefix``, and possibly others."""
    _, _, identity = prefix.partition("/")
    rest, tag = split_tag(identity)
    if not tag and identity[:1] == "{":
        # The partition tag is incomplete, so any identity could match.
        return prefix_bounds("")
    return prefix_bounds(rest)


def stored_suffix(prefix: str) -> str:
    """Return the suffix shared by the stored forms of all keys starting with ``prefix``. It may be empty."""
    kind, slash, identity = prefix.partition("/")
    if not slash:
        return ""
    _, tag = split_tag(identity)
    return f"{SEPARATOR}{tag}{SEPARATOR}{kind}" if tag else f"{SEPARATOR}{kind}"
