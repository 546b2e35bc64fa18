"""A quota's rate window: a ring buffer of admission times, with one entry per admission that it allows.

The next admission overwrites the oldest entry, so no window can exceed the limit.
"""

from typing import Final

from flowfabric import errors
from flowfabric.core.records import QuotaPolicy, QuotaWindow, key_for
lazy from flowfabric.core.work import Work

INSTANTS_PER_PIECE: Final = 128
"""The number of ring buffer entries stored in one ``QuotaWindow`` record."""

KEY_KEPT_MS: Final = 60_000
"""How long an idle quota key's record is kept after its rate-limit window has passed.

This avoids repeatedly deleting and recreating the record of a key that is in steady use.
"""


def window_frees_at(work: Work, quota: QuotaPolicy, ahead: int = 0) -> int:
    """Return the earliest time at which the rate limit allows another admission, or 0 for immediately.

    ``ahead`` is the number of other admissions that are assumed to happen first.

    Raises:
        StoreCorrupt: a record of the ring buffer is missing. This must not be treated as an empty window.
    """
    number = quota.window_position + ahead
    if not quota.requests_max or number < quota.requests_max:
        return 0
    piece, offset = divmod(number % quota.requests_max, INSTANTS_PER_PIECE)
    identity = f"{quota.identity}/{piece}"
    window = work.read(QuotaWindow, identity)
    if window is None or offset >= len(window.instants):
        raise errors.StoreCorrupt(record=key_for(QuotaWindow, identity))
    admitted_at = window.instants[offset]
    # If the entry's time is in the future, the clock has been set far back since it was written. Trust the
    # current clock, and assume that nothing was admitted in the current window.
    return 0 if admitted_at > work.now else admitted_at + quota.window_ms


def record_in_window(work: Work, quota: QuotaPolicy, instant: int) -> None:
    """Write an admission's time over the oldest ring buffer entry. ``quota`` must be an editable copy."""
    if quota.requests_max:
        piece, offset = divmod(quota.window_position % quota.requests_max, INSTANTS_PER_PIECE)
        window = work.read(QuotaWindow, f"{quota.identity}/{piece}")
        if window is None:
            window = QuotaWindow(
                quota_policy_id=quota.quota_policy_id, namespace=quota.namespace, piece=piece
            )
            work.add(window)
        window = work.edit(window)
        window.instants = (*window.instants[:offset], instant, *window.instants[offset + 1 :])
    quota.admitted += 1
    if quota.copy_of:
        counts_until = work.now + quota.window_ms if quota.requests_max else work.now
        # Never move the time back: a rate that was lifted may return while its admissions still count.
        quota.forget_at = max(quota.forget_at or 0, counts_until + KEY_KEPT_MS)


def remove_from_window(work: Work, quota: QuotaPolicy, instant: int) -> None:
    """Remove an admission's time, if the ring buffer still has it. ``quota`` must be an editable copy."""
    end, places = quota.window_position, list[tuple[QuotaWindow, int]]()
    for position in reversed(range(max(0, end - quota.requests_max), end)):
        piece, offset = divmod(position % quota.requests_max, INSTANTS_PER_PIECE)
        window = work.read(QuotaWindow, f"{quota.identity}/{piece}")
        if window is None or window.instants[offset] < instant:
            return
        places.append((window, offset))
        if window.instants[offset] == instant:
            break
    else:
        return
    # Each later entry moves down. The newest place becomes unused, or holds the oldest entry of a full ring.
    moved: tuple[int, ...] = (0,) if end > quota.requests_max else ()
    for stored, offset in places:
        window = work.edit(stored)
        before = window.instants
        window.instants, moved = (*before[:offset], *moved, *before[offset + 1 :]), (before[offset],)
        if not window.instants:
            work.remove(window)
    quota.window_offset += 1


def resize_window(work: Work, quota: QuotaPolicy, requests_max: int, window_ms: int) -> None:
    """Resize the ring buffer for a new rate limit. ``quota`` must be an editable copy.

    The newest entries are kept. The others are counted in ``cut`` if they are less than ``window_ms`` old.
    """
    windows = window_records(work, quota)
    ring = [instant for window in windows for instant in window.instants]
    oldest = quota.window_position % quota.requests_max if ring else 0
    known = [quota.cut_at] * quota.cut + ring[oldest:] + ring[:oldest]
    surplus = max(0, len(known) - requests_max)
    cut, instants = [at for at in known[:surplus] if 0 <= work.now - at < window_ms], known[surplus:]
    quota.cut, quota.cut_at = len(cut), max(cut, default=0)
    for window in windows:
        work.remove(window)
    starts = range(0, len(instants), INSTANTS_PER_PIECE)
    work.read_all(QuotaWindow, [f"{quota.identity}/{piece}" for piece in range(len(starts))])
    for piece, start in enumerate(starts):
        work.add(
            QuotaWindow(
                quota_policy_id=quota.quota_policy_id,
                namespace=quota.namespace,
                piece=piece,
                instants=tuple(instants[start : start + INSTANTS_PER_PIECE]),
            )
        )
    quota.requests_max, quota.window_offset = requests_max, quota.admitted - len(instants)


def window_records(work: Work, quota: QuotaPolicy) -> list[QuotaWindow]:
    """Return the records that make up the quota's ring buffer, in order."""
    pieces = -(-min(quota.window_position, quota.requests_max) // INSTANTS_PER_PIECE)
    records = work.read_all(QuotaWindow, [f"{quota.identity}/{piece}" for piece in range(pieces)])
    return [window for window in records if window is not None]
