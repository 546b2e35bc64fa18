"""Locks across corrections and restarts."""

import pytest

from flowfabric import errors
from flowfabric.contracts.executions import NextRound
from flowfabric.core.records import LockState
from tests.core import requests
from tests.core.parents import FORMATS, cancel, complete, fail, held, replay, submit, take_lock


@pytest.fixture
def holder(book):
    execution_id = book.create(lock="account")
    take_lock(book, execution_id)
    return execution_id


def test_a_corrected_child_may_take_its_parents_lock_only_after_the_parent_has_ended(book, holder):
    [child] = submit(book, holder)
    cancel(book, child)
    with book.refuses(errors.InvalidInput):
        replay(book, child, input_payload=b"2", lock="account")
    complete(book, holder)
    replay(book, child, input_payload=b"2", lock="account")
    assert book.execution(child).lock.name == "account"


def test_a_round_can_delete_the_state_of_the_round_before_it(book, holder):
    ticket, next_round = book.execution(holder).ticket, NextRound(input_payload=b"2")
    complete(book, holder, next_round=next_round, writes_state=True, state_payload=b"1")
    assert book.get(LockState, ticket).data == b"1"
    complete(book, holder, next_round=next_round, writes_state=True)
    assert book.find(LockState, ticket) is None


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_journal_does_not_rely_on_the_state(book, holder, restarts):
    book.run(requests.step(**held(book, holder), follows_state=True))
    assert book.execution(holder).lock.follows_state
    if restarts:
        complete(book, holder, next_round=NextRound(input_payload=b"2"))
    else:
        fail(book, holder)
        replay(book, holder, keep_journal=False)
    assert not book.execution(holder).lock.follows_state


@pytest.mark.parametrize("trust_journal", [False, True])
def test_a_corrected_run_requires_the_state_of_its_journal_unless_that_is_trusted(
    book, holder, trust_journal
):
    complete(book, holder, next_round=NextRound(input_payload=b"2"), writes_state=True, state_payload=b"1")
    book.claim(holder, kinds=frozenset({"kind"}), journal_formats=FORMATS)
    book.run(requests.step(**held(book, holder), follows_state=True))
    revision = book.execution(holder).lock.revision
    fail(book, holder)
    replay(book, holder, input_payload=b"3", lock="account", trust_journal=trust_journal)
    assert book.execution(holder).lock.revision == (None if trust_journal else revision)
