"""The storage of a mailbox's signals, arranged so that adding or taking one never rewrites all of them.

A mailbox's own record holds its first ``PAGE_SIGNALS`` signals, and any that a wait has returned or a
question has reserved. Further signals go into ``MailboxPage`` records, chosen by sequence number. The mailbox
keeps a summary of each page, so signals are counted without loading a page, and a wait loads only the pages
that contain its signal's name.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Iterator
from operator import attrgetter
from typing import Final

from flowfabric.core.records import BufferedSignal, MailboxPage, PageSummary, Waitpoint
lazy from flowfabric.core.work import Work

PAGE_SIGNALS: Final = 32


def count_by_name(mailbox: Waitpoint | None, *, reserved: bool = True) -> Counter[str]:
    """Count the unread signals by name. With ``reserved=False``, omit those reserved for one waitpoint."""
    if mailbox is None:
        return Counter()
    counts = Counter(signal.signal_name for signal in mailbox.buffered if reserved or not signal.only_for)
    for page in mailbox.pages:
        counts.update(dict(page.names))
    return counts


def signals_in(work: Work, mailbox: Waitpoint, names: Collection[str] = ()) -> Iterator[BufferedSignal]:
    """Yield the unread signals in arrival order, loading pages only as the iteration reaches them.

    If ``names`` is not empty, signals with other names may be omitted.
    """
    numbers = [
        page.number for page in mailbox.pages if not names or any(name in names for name, _ in page.names)
    ]
    # Most callers stop within the first page. The others load the remaining pages together.
    paged = (
        signal
        for part in (numbers[:1], numbers[1:])
        for page in _read_pages(work, mailbox, part)
        for signal in page.buffered
    )
    return heapq.merge(mailbox.buffered, paged, key=attrgetter("sequence"))


def has_signal(work: Work, mailbox: Waitpoint, sequence: int) -> bool:
    """Return whether the signal with this sequence number is in the mailbox."""
    page = _page_for(work, mailbox, sequence)
    return any(signal.sequence == sequence for signal in mailbox.buffered + (page.buffered if page else ()))


def append_signal(work: Work, mailbox: Waitpoint, signal: BufferedSignal) -> None:
    """Add a signal that has just arrived. ``mailbox`` must be an editable copy."""
    if signal.only_for or (len(mailbox.buffered) < PAGE_SIGNALS and not mailbox.pages):
        mailbox.buffered = (*mailbox.buffered, signal)
        return
    if page := _page_for(work, mailbox, signal.sequence):
        page = work.edit(page)
    else:
        number = signal.sequence // PAGE_SIGNALS
        work.read_new(MailboxPage, f"{mailbox.identity}/{number}")
        page = MailboxPage(
            execution_id=mailbox.execution_id, waitpoint_id=mailbox.waitpoint_id, number=number
        )
        work.add(page)
    page.buffered = (*page.buffered, signal)
    _summarize(work, mailbox, page)


def remove_signal(work: Work, mailbox: Waitpoint, signal: BufferedSignal) -> None:
    """Remove a signal from a mailbox, which must be an editable copy."""
    if signal in mailbox.buffered:
        mailbox.buffered = tuple(kept for kept in mailbox.buffered if kept != signal)
    elif page := _page_for(work, mailbox, signal.sequence):
        page = work.edit(page)
        page.buffered = tuple(kept for kept in page.buffered if kept != signal)
        _summarize(work, mailbox, page)


def summary_of(page: MailboxPage) -> PageSummary:
    """Return the summary that a mailbox keeps of one of its pages."""
    return PageSummary(page.number, tuple(Counter(signal.signal_name for signal in page.buffered).items()))


def _summarize(work: Work, mailbox: Waitpoint, page: MailboxPage) -> None:
    """Update the mailbox's summary of a changed page, and delete the page if it is empty."""
    summaries = [summary for summary in mailbox.pages if summary.number != page.number]
    if page.buffered:
        summaries.append(summary_of(page))
    else:
        work.remove(page)
    mailbox.pages = tuple(sorted(summaries, key=attrgetter("number")))


def _page_for(work: Work, mailbox: Waitpoint, sequence: int) -> MailboxPage | None:
    """Return the page that covers a sequence number, or None if the mailbox has no such page."""
    numbers = [page.number for page in mailbox.pages if page.number == sequence // PAGE_SIGNALS]
    return next(iter(_read_pages(work, mailbox, numbers)), None)


def _read_pages(work: Work, mailbox: Waitpoint, numbers: list[int]) -> list[MailboxPage]:
    # A page is missing only if the mailbox is an outdated copy, in which case the commit fails its check.
    pages = work.read_all(MailboxPage, [f"{mailbox.identity}/{number}" for number in numbers])
    return [page for page in pages if page is not None]
