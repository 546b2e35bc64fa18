"""The executions that a fork depends on, and what the fork may still do once one of them is gone.

A fork reads the children that its copied journal names, and the record of shared compensations at the root of
its fork tree. Retention keeps those executions as long as the fork, but a deletion only waits for it to end.

The fork checks them when it is replayed, because marking the forks during a deletion would race with a
replay.
"""

from collections.abc import Iterable, Sequence

from flowfabric import errors
from flowfabric.contracts.children import ChildGroupEntry
from flowfabric.contracts.executions import FROM_START
from flowfabric.core.journal.roles import Role, role_of
from flowfabric.core.records import Execution, JournalRecord, with_bit
lazy from flowfabric.core.work import Work


def depend_on_originals(work: Work, fork: Execution, entries: Sequence[JournalRecord]) -> None:
    """List a fork in every execution that these copied entries refer to. ``fork`` must be an editable copy.

    The fork is thus still found from there after a fork between the two has been deleted.
    """
    groups = _child_groups(entries)
    fork.original_ids = tuple(sorted({*fork.original_ids, *_always_read(groups)}))
    shared = dict(fork.shared_children)
    for group in groups:
        if group.size == 1:
            shared[group.parent_id] = with_bit(shared.get(group.parent_id, b""), group.group, is_set=True)
    fork.shared_children = tuple(sorted(shared.items()))
    needed = {fork.first_original_id, fork.inputs_of, *(group.parent_id for group in groups)}
    for original_id in sorted(filter(None, needed)):
        original = find_original(work, fork, original_id)
        if original is not None and fork.execution_id not in original.fork_ids:
            work.edit(original).fork_ids = (*original.fork_ids, fork.execution_id)


def refuse_replay_without_original(work: Work, execution: Execution, *, keep_journal: bool) -> None:
    """Raise ``ReplayNotAllowed`` if a replay keeps a journal that needs a deleted execution.

    Otherwise forget the dependencies that the replay does not have. ``execution`` must be an editable copy.
    """
    if keep_journal:
        shared = execution.first_original_id if execution.compensations else None
        _require(work, execution, (*execution.original_ids, shared), f"{FROM_START}.")
    else:
        execution.original_ids = execution.shared_children = ()
    root_id = execution.first_original_id
    if root_id is not None and find_original(work, execution, root_id) is None:
        execution.first_original_id = None


def refuse_fork_without_original(
    work: Work, execution: Execution, entries: Sequence[JournalRecord], *, is_whole: bool
) -> None:
    """Raise ``ReplayNotAllowed`` if a fork of ``execution`` would need a deleted execution.

    Unless ``entries`` are the whole copy, the fork is taken to need all that ``execution`` needs.
    """
    parents = _always_read(_child_groups(entries)) if is_whole else execution.original_ids
    shares = any(entry.compensation for entry in entries) if is_whole else execution.compensations
    needed = (*parents, execution.first_original_id if shares else None)
    _require(work, execution, needed, "Fork from an earlier step, or replay it without the journal.")


def find_original(work: Work, fork: Execution, original_id: str) -> Execution | None:
    """Return an execution that a fork descends from, or None if it is gone or its id was used again."""
    original = work.read(Execution, original_id)
    if original is None or original.removing_since is not None or original.created_at > fork.created_at:
        return None
    return original


def _require(work: Work, execution: Execution, original_ids: Iterable[str | None], advice: str) -> None:
    for original_id in filter(None, original_ids):
        if find_original(work, execution, original_id) is None:
            raise errors.ReplayNotAllowed(
                f"The run's journal needs the children or compensations of its original {original_id}, "
                f"which has been deleted. {advice}",
                execution_id=execution.execution_id,
            )


def _child_groups(entries: Iterable[JournalRecord]) -> list[ChildGroupEntry]:
    submissions = (entry for entry in entries if role_of(entry) in (Role.CHILDREN, Role.RESUBMISSION))
    return [group for entry in submissions if (group := ChildGroupEntry.read(entry.value)) is not None]


def _always_read(groups: Iterable[ChildGroupEntry]) -> list[str]:
    """Return the parents of the groups whose results are never copied into a journal.

    A single child's result usually is. If it is not and its parent is gone, the fork is held back instead.
    """
    return [group.parent_id for group in groups if group.size > 1]
