"""The digest of a compensation as the releases of format 4 have stored it."""

from functools import partial
from typing import Any

from flowfabric.task.matching.bound_values import Writer
from flowfabric.task.matching.sources import Sources


def format_4_digest(call: partial[Any], sources: Sources) -> bytes:
    """Return the digest to compare with one that was stored before a correction of the input."""
    return _Format4Writer(sources).digest(call)


class _Format4Writer(Writer):
    """Writes an object out each time that it occurs, and a table row by row."""

    parts_left = 1_000_000

    def _scalar(self, value: Any) -> str:
        return f"{value:x}" if type(value) is int else f"{type(value).__name__} {str(value)!r}"

    def _first_text(self, value: Any) -> str:
        text = self._composite(value)
        del self._seen[id(value)]
        return text
