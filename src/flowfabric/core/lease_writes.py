"""The numbers of the writes under one lease, as sorted, inclusive ranges.

The store adds a write's number when it commits the write, and the worker when the write is acknowledged. So
the store has every number that the worker has, unless a failover has lost a commit.
"""

lazy from flowfabric.contracts.ids import FenceWrites, WriteRanges


def with_write(ranges: WriteRanges, write: FenceWrites) -> WriteRanges:
    """Add a write's number, and all numbers before its oldest open write, so that refusals leave no gaps.

    Those earlier writes were either checked by this one, or will never be acknowledged.

    >>> from flowfabric.contracts.ids import FenceWrites
    >>> with_write(((1, 1), (3, 3)), FenceWrites(number=6, oldest_open=5))
    ((1, 4), (6, 6))
    """
    merged: list[tuple[int, int]] = []
    for first, last in sorted((*ranges, (1, write.oldest_open - 1), (write.number, write.number))):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(merged[-1][1], last)
        elif first <= last:
            merged.append((first, last))
    return tuple(merged)


def includes(ranges: WriteRanges, others: WriteRanges) -> bool:
    """Return whether ``ranges`` has every number of ``others``.

    >>> includes(((1, 4), (6, 6)), ((1, 3), (6, 6))), includes(((1, 4), (6, 6)), ((1, 6),))
    (True, False)
    """
    return all(any(low <= first and last <= high for low, high in ranges) for first, last in others)
