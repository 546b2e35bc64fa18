"""Histograms of durations: lists of counts, indexed by logarithmic bucket.

Each doubling of the duration has four buckets, so the middle of a bucket is within 12.5% of its values.
The bucket numbers are part of the stored format.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate, zip_longest
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


def observe(histogram: list[int], duration_ms: int) -> None:
    """Count a duration in a histogram, which grows as needed."""
    shift = duration_ms.bit_length() - 3
    bucket = 4 * shift + (duration_ms >> shift) if shift > 0 else duration_ms
    if bucket >= len(histogram):
        histogram += [0] * (bucket + 1 - len(histogram))
    histogram[bucket] += 1


def combined(histograms: Iterable[Sequence[int]]) -> list[int]:
    """Add up histograms."""
    return list(map(sum, zip_longest(*histograms, fillvalue=0)))


def percentile(histogram: Sequence[int], percent: int) -> int | None:
    """Return the duration that ``percent`` of the values do not exceed, or None if there are no values."""
    totals = list(accumulate(histogram))
    if not totals:
        return None
    bucket = bisect_left(totals, (totals[-1] * percent + 99) // 100)
    shift = bucket // 4 - 1
    return ((4 + bucket % 4) << shift) + (1 << shift) // 2 if shift > 0 else bucket
