"""A mailbox with more signals than one record holds behaves like a single list."""

import random

import pytest

from flowfabric import errors
from flowfabric.contracts.conditions import ByName, Composite, Count, CountKind
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.signals import ObserveSignalsArgs
from flowfabric.contracts.suspensions import ListPendingWaitpointsArgs
from flowfabric.core.records import MailboxPage, Waitpoint, encode_record
from flowfabric.core.rules.shared.mailbox import mailbox_identity
from flowfabric.core.rules.shared.mailbox_pages import PAGE_SIGNALS
from flowfabric.core.rules.signals import deliver
from tests.core.mailbox import send, wait
from tests.core.waits import KEY, anything, seed, suspend

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _seeded(book):
    seed(book)


def fill(book, execution_id, count, name="item"):
    for number in range(count):
        send(book, execution_id, name, payload=b"%d" % number)


def stored(book, execution_id):
    """Return the mailbox and all its pages."""
    identity = mailbox_identity(execution_id, 0)
    pages = (book.find(MailboxPage, f"{identity}/{number}") for number in range(40))
    return [book.get(Waitpoint, identity), *filter(None, pages)]


def received(book, execution_id, fence):
    page = book.run(ObserveSignalsArgs(execution_id=execution_id, fence=fence, attempt_index=0))
    return [signal.payload for signal in page.signals]


@pytest.mark.parametrize("number", range(2))
def test_each_wait_takes_the_oldest_signal_with_its_name(book, number):
    choose, (execution_id, fence), unread = random.Random(number), book.start(), []
    for turn in range(300):
        if not unread or choose.random() < (0.9 if turn < 150 else 0.2):
            unread.append((choose.choices("abc", (20, 5, 1))[0], b"%d" % turn))
            send(book, execution_id, unread[-1][0], payload=unread[-1][1])
        elif choose.random() < 0.2:
            suspend(book, execution_id, fence, resume_condition=anything())
            assert received(book, execution_id, fence) == [unread.pop(0)[1]]
        else:
            name = choose.choice(sorted({name for name, _ in unread}))
            oldest = next(signal for signal in unread if signal[0] == name)
            assert wait(book, execution_id, fence, name) == [oldest[1]]
            unread.remove(oldest)
    listed = book.run(ListPendingWaitpointsArgs(execution_id=execution_id)).mailbox
    assert [signal.signal_name for signal in listed] == [name for name, _ in unread][:100]


def test_one_wait_counts_signals_of_several_pages(book):
    execution_id, fence = book.start()
    fill(book, execution_id, 100)
    many = Count(n=90, count_kind=CountKind.DISTINCT_SIGNALS, matcher=ByName(name="item"), waitpoints=(KEY,))
    suspend(book, execution_id, fence, resume_condition=Composite(body=many))
    assert received(book, execution_id, fence) == [b"%d" % number for number in range(90)]
    assert wait(book, execution_id, fence, "item") == [b"90"]


def test_no_record_grows_with_the_mailbox_and_the_limit_counts_every_page(book, monkeypatch):
    monkeypatch.setattr(deliver, "SIGNAL_STREAM_LENGTH", 200)
    execution_id = book.create()
    fill(book, execution_id, 200)
    assert max(len(encode_record(record)) for record in stored(book, execution_id)) < 3_000
    with book.refuses(errors.SignalLimitExceeded):
        send(book, execution_id, "item")


def test_an_empty_page_is_deleted(book):
    execution_id, fence = book.start()
    fill(book, execution_id, PAGE_SIGNALS + 2)
    assert len(stored(book, execution_id)) == 2
    for _ in range(PAGE_SIGNALS + 2):
        wait(book, execution_id, fence, "item")
    [mailbox] = stored(book, execution_id)
    assert mailbox.pages == mailbox.buffered == ()


def test_the_report_of_unread_signals_includes_the_pages(book):
    execution_id = book.create()
    fill(book, execution_id, 70)
    fill(book, execution_id, 1, "last")
    book.run(CancelExecutionArgs(execution_id=execution_id, reason="no longer needed"))
    [event] = [event for event in book.events if event.name == "signals_unread"]
    assert (event.data["count"], event.data["names"]) == (71, "item, last")
