"""Forks: what they take from their original, and an original that changes during the copy."""

import pytest

from flowfabric import errors
from flowfabric.contracts.executions import NextRound
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.core.commands import CopyJournalArgs
from flowfabric.core.records import journal_identity
from tests.core import requests
from tests.core.harness import new_execution_id
from tests.core.parents import complete, fail, register, replay, roll_back, states, submit


def fork_of(book, original, *names, fork_id=None, is_last=True):
    """Copy entries of the original's first journal. Returns the fork's id."""
    args = CopyJournalArgs(
        request=ForkExecutionArgs(execution_id=original, step="last"),
        fork_id=fork_id or new_execution_id(),
        entries=tuple(journal_identity(original, 0, name, 0) for name in names),
        offset=0,
        is_last=is_last,
    )
    book.run(args)
    return args.fork_id


@pytest.fixture
def original(book):
    execution_id = book.create()
    book.run(
        requests.step(execution_id, book.claim(execution_id, kinds=frozenset({"kind"}), versions={"kind": 3}))
    )
    return execution_id


def test_a_fork_needs_the_version_of_the_entries_that_it_gets(book, original):
    assert book.execution(fork_of(book, original, "fetch")).version == 3
    assert not book.execution(fork_of(book, original)).version


@pytest.mark.parametrize("share", [submit, register])
def test_an_original_is_kept_only_for_forks_that_may_share_its_records(book, original, share):
    fork_of(book, original, "fetch")
    share(book, original, name="shared")
    fork_of(book, original)
    sharing = fork_of(book, original, "fetch", "shared")
    assert book.execution(original).fork_ids == (sharing,)


def test_a_fork_is_kept_for_its_own_forks(book, original):
    first = fork_of(book, original, "fetch")
    second = fork_of(book, first, "fetch")
    assert book.execution(first).fork_ids == (second,)


@pytest.mark.parametrize(("elapsed_ms", "names"), [(0, ["fetch"]), (1, [])])
def test_a_restart_during_the_copy_cancels_the_fork(book, original, elapsed_ms, names):
    fork = fork_of(book, original, is_last=False)
    book.advance(elapsed_ms)
    complete(book, original, next_round=NextRound(input_payload=b"2"))
    fork_of(book, original, *names, fork_id=fork)
    assert states(book, fork) == ["cancelled"]


def test_a_restart_before_the_copy_does_not_cancel_the_fork(book, original):
    complete(book, original, next_round=NextRound(input_payload=b"2"))
    fork = fork_of(book, original, is_last=False)
    fork_of(book, original, fork_id=fork)
    assert states(book, fork) == ["waiting"]


def test_a_step_stays_undone_after_its_run_is_replayed(book):
    original = book.create()
    register(book, original)
    fail(book, original)
    roll_back(book, original)
    replay(book, original, keep_journal=False)
    with book.refuses(errors.ReplayNotAllowed):
        fork_of(book, original, "fetch")


def test_on_end_undoes_only_its_own_step(book, original):
    register(book, original, name="charge")
    register(book, original, name="sandbox", is_on_end=True)
    complete(book, original)
    fork_of(book, original, "charge")
    with book.refuses(errors.ReplayNotAllowed):
        fork_of(book, original, "charge", "sandbox")


def test_a_fork_of_a_corrected_run_has_its_input_checked_too(book, original):
    fail(book, original)
    replay(book, original, input_payload=b"2")
    assert book.execution(fork_of(book, original, "fetch")).has_unchecked_input
