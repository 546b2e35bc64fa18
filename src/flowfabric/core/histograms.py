"""Histograms of durations: lists of counts, indexed by logarithmic bucket.

Each doubling of the duration has four buckets, so the middle of a bucket is within 12.5% of its values.
The bucket numbers are part of the stored format.

A month of tallies can hold over a million counts. They are stored packed, so that reading and adding them
creates no object for each count.
"""

import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate, zip_longest
from typing import Final

_FORMATS: Final = {1: "B", 2: "H", 4: "I", 8: "Q"}
"""The ``struct`` format of an unsigned number, by its size in bytes."""
_ADDED_AT_ONCE: Final = 256
"""The number of packed counts whose sum certainly fits into twice their size."""


def observe(histogram: list[int], duration_ms: int) -> None:
    """Count a duration in a histogram, which grows as needed."""
    shift = duration_ms.bit_length() - 3
    bucket = 4 * shift + (duration_ms >> shift) if shift > 0 else duration_ms
    if bucket >= len(histogram):
        histogram += [0] * (bucket + 1 - len(histogram))
    histogram[bucket] += 1


def packed(histogram: list[int]) -> bytes | list[int]:
    """Return the size of a count in bytes, followed by the little-endian counts. Huge counts stay a list.

    >>> packed([1, 0, 2]).hex(" "), packed([1, 256]).hex(" ")
    ('01 01 00 02', '02 01 00 00 01')
    """
    for size in (1, 2, 4):
        with suppress(struct.error):
            return struct.pack(f"<B{len(histogram)}{_FORMATS[size]}", size, *histogram)
    return histogram


def combined(histograms: Iterable[Sequence[int]]) -> list[int]:
    """Add up histograms, which may be packed."""
    plain: list[Sequence[int]] = []
    by_size: dict[int, list[bytes]] = defaultdict(list)
    for histogram in histograms:
        if isinstance(histogram, bytes):
            by_size[histogram[0]].append(histogram)
        else:
            plain.append(histogram)
    for size, group in by_size.items():
        starts = range(0, len(group), _ADDED_AT_ONCE)
        plain += [_add_packed(group[first : first + _ADDED_AT_ONCE], size) for first in starts]
    return list(plain[0] if len(plain) == 1 else map(sum, zip_longest(*plain, fillvalue=0)))


def percentile(histogram: Sequence[int], percent: int) -> int | None:
    """Return the duration that ``percent`` of the values do not exceed, or None if there are no values."""
    totals = list(accumulate(histogram))
    if not totals:
        return None
    bucket = bisect_left(totals, (totals[-1] * percent + 99) // 100)
    shift = bucket // 4 - 1
    return ((4 + bucket % 4) << shift) + (1 << shift) // 2 if shift > 0 else bucket


def _add_packed(histograms: list[bytes], size: int) -> list[int]:
    """Add up packed counts by reading each histogram as one long integer.

    The even and the odd buckets are added apart, so that each sum can carry into its neighbour's place.
    """
    buckets = (max(map(len, histograms)) - 1) // size
    pairs = (buckets + 1) // 2
    numbers = [int.from_bytes(histogram, "little") for histogram in histograms]
    # The lowest byte of each number is the size.
    mask = int.from_bytes((b"\xff" * size + bytes(size)) * pairs, "little") << 8
    even = sum(map(mask.__and__, numbers)) >> 8
    odd = (((sum(numbers) - size * len(numbers)) >> 8) - even) >> 8 * size
    counts, layout = [0] * 2 * pairs, f"<{pairs}{_FORMATS[2 * size]}"
    counts[::2] = struct.unpack(layout, even.to_bytes(2 * size * pairs, "little"))
    counts[1::2] = struct.unpack(layout, odd.to_bytes(2 * size * pairs, "little"))
    return counts[:buckets]
