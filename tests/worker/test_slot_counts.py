"""A slot is freed exactly once, however its handler lends it, takes it back and ends."""

import asyncio

import pytest

from flowfabric import errors
from flowfabric.worker.slots import Slots


@pytest.fixture
def slots():
    return Slots(1, lambda: None)


def counts(slots):
    return slots.free, slots.lent, slots.lingering


async def turns():
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_slot_is_freed_and_announced_once():
    announced = []
    slots = Slots(1, lambda: announced.append(slots.free))
    slot = slots.take()
    assert slot.is_in_use
    slot.leave()
    slot.leave()
    assert (announced, slot.is_in_use) == ([1], False)


async def test_a_handler_that_ends_while_its_slot_is_lent_neither_frees_nor_takes_one(slots):
    slot = slots.take()
    slot.lend()
    slot.lend()
    assert (counts(slots), slot.is_in_use) == ((1, 1, 0), False)
    slot.leave()
    await slot.take_back()
    assert counts(slots) == (1, 0, 0)


async def test_branches_that_resume_together_take_back_one_slot(slots):
    slot = slots.take()
    slot.lend()
    other = slots.take()
    branches = asyncio.gather(slot.take_back(), slot.take_back())
    await turns()
    assert not slot.is_in_use
    other.leave()
    await turns()
    assert (branches.done(), slot.is_in_use, counts(slots)) == (True, True, (0, 0, 0))


async def test_a_handler_that_is_cancelled_just_as_it_gets_a_slot_returns_it(slots):
    other, waiting = slots.take(), asyncio.create_task(slots.wait())
    await turns()
    other.leave()
    waiting.cancel()
    await turns()
    assert (waiting.cancelled(), slots.free) == (True, 1)


def test_the_first_handler_beyond_the_limit_of_waiting_ones_keeps_its_slot(slots, monkeypatch):
    monkeypatch.setattr("flowfabric.worker.slots.LENT_MAX", 1)
    slots.take().lend()
    slot = slots.take()
    with pytest.raises(errors.LimitExceeded):
        slot.lend()
    assert (slot.is_in_use, counts(slots)) == (True, (0, 1, 0))


async def test_a_slot_is_kept_until_the_last_thread_has_ended(slots):
    slot, threads = slots.take(), {"first", "second"}
    slot.keep_for(threads)
    slot.leave()
    while threads:
        assert counts(slots) == (0, 0, 1)
        threads.pop()
        slot.thread_ended()
    assert counts(slots) == (1, 0, 0)


async def test_a_hung_thread_loses_its_slot_and_frees_no_other_when_it_ends(slots, monkeypatch):
    monkeypatch.setattr("flowfabric.worker.slots.LINGER_S", 0)
    slot, threads = slots.take(), {"hung"}
    slot.keep_for(threads)
    slot.leave()
    await turns()
    assert counts(slots) == (1, 0, 0)
    threads.clear()
    slot.thread_ended()
    assert counts(slots) == (1, 0, 0)
