"""Bounded maps that keep their most recently used entries."""


def remember[K, V](entries: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Insert an entry as the newest, and evict the oldest if there are too many."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > size_max:
        del entries[next(iter(entries))]
