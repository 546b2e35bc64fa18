"""The relatives that keep an execution beyond its own retention period."""

import pytest
from msgspec.structs import replace

from flowfabric.contracts.limits import DAY_MS
from flowfabric.core.commands import RemoveExecutionArgs
from flowfabric.core.records import ParentLink, Round, child_id
from flowfabric.core.retention import RECHECK_MS_MIN
from tests.core import requests
from tests.core.harness import new_execution_id


def change(book, execution_id, **fields):
    book.put(replace(book.execution(execution_id), **fields))


def ended_child(book, parent, depth=1):
    """Create a child that ends now. At depth 0, it is detached."""
    child = book.create(execution_id=child_id(parent, book.execution(parent).created_at, 0))
    book.run(requests.cancel(child))
    change(
        book, child, parent=ParentLink(execution_id=parent, group=0, position=0, depth=depth, lease_epoch=1)
    )
    return child


def remove(book, execution_id, retention_ms=DAY_MS):
    book.advance(retention_ms)
    return book.run(
        RemoveExecutionArgs(execution_id=execution_id, retention_ms=retention_ms, last=True)
    ).action


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize(("restart_ms", "action"), [(-1, "kept"), (0, "kept"), (1, "removed")])
def test_an_open_parent_keeps_a_child_unless_it_restarted_after_the_childs_end(
    book, depth, restart_ms, action
):
    parent = book.create()
    child = ended_child(book, parent, depth)
    change(book, parent, round=Round(began_at=book.now + restart_ms))
    assert remove(book, child) == action


@pytest.mark.parametrize(("older_ms", "action"), [(0, "kept"), (1, "removed")])
def test_a_fork_keeps_a_child_of_an_earlier_round_unless_the_fork_is_older(book, older_ms, action):
    parent, fork, deleted_fork = book.create(), book.create(), new_execution_id()
    book.advance(older_ms)
    child = ended_child(book, parent)
    change(book, parent, round=Round(began_at=book.now + 1), fork_ids=(deleted_fork, fork))
    assert remove(book, child) == action


@pytest.mark.parametrize(
    ("retention_ms", "recheck_ms"), [(1, RECHECK_MS_MIN), (DAY_MS // 2, DAY_MS // 2), (2 * DAY_MS, DAY_MS)]
)
def test_a_run_of_an_open_submitter_is_examined_once_per_period_within_bounds(book, retention_ms, recheck_ms):
    child = ended_child(book, book.create(), depth=0)
    assert remove(book, child, retention_ms) == "kept"
    assert book.execution(child).retention_hold.recheck_at == book.now + recheck_ms


@pytest.mark.parametrize(("end", "action"), [(requests.complete, "removed"), (requests.fail, "kept")])
def test_only_an_unsuccessful_submitter_keeps_a_detached_child_for_its_own_period(book, end, action):
    parent = book.create()
    child = ended_child(book, parent, depth=0)
    book.advance(DAY_MS)
    book.run(end(parent, book.claim(parent)))
    assert book.run(RemoveExecutionArgs(execution_id=child, retention_ms=DAY_MS, last=True)).action == action


def test_a_later_execution_with_the_parents_id_does_not_keep_a_child(book):
    parent = book.create()
    child = ended_child(book, parent)
    change(book, parent, created_at=book.advance(1))
    assert remove(book, child) == "removed"
