"""Keeping a run that only queues behind the debounced run of its lock and kind that has an older input."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.states import BlockingReason
from flowfabric.core.filters import digest
from flowfabric.core.merges import CLOSED
from flowfabric.core.records import Execution, NewestRun, key_for, lock_identity
from flowfabric.core.rules.shared.locks import is_waiting, waiting_runs
from flowfabric.core.rules.shared.transitions import add_blocker, time_blocker
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work

EARLIER_RUNS_MAX: Final = 16


def carried_values(carried_tags: Iterable[str], tags: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the carried tags that are set, with their values."""
    return sorted((tag, tags[tag]) for tag in carried_tags if tag in tags)


def debounced_id(lock_id: str, kind: str, carried: list[tuple[str, str]]) -> str:
    """Return the identity of the ``NewestRun`` record that orders debounced runs."""
    return f"{lock_id}/{digest(kind, OverlapAction.DEBOUNCE, repr(carried))}"


def debounced_id_of(args: CreateExecutionArgs) -> str:
    """Return the ``debounced_id`` of a submission that has a lock."""
    lock_id = lock_identity(args.namespace, args.lock or "")
    return debounced_id(lock_id, args.execution_kind, carried_values(args.carried_tags, args.tags))


def submission_order(at: int, execution_id: str) -> tuple[int, str]:
    """Return a key that sorts submissions. Generated ids increase within a millisecond."""
    return at, execution_id.rpartition(":")[2]


def delayed_until(execution: Execution) -> int | None:
    """Return the end of an execution's delay, or None if it is not delayed."""
    return next((one.until_ms for one in execution.blockers if one.kind is BlockerKind.TIME), None)


def queue_submissions(work: Work, submissions: Iterable[CreateExecutionArgs]) -> None:
    """Apply ``queue_behind_debounced`` to the executions that the rule has just added for submissions."""
    locked = [args for args in submissions if args.lock is not None]
    # Load each level of records at once, however many locks there are.
    newest = filter(None, work.read_all(NewestRun, map(debounced_id_of, locked)))
    uses = [run.overlap for run in work.read_all(Execution, (one.run_id for one in newest)) if run]
    work.load(*(key_for(Execution, earlier) for use in uses if use for earlier in use.earlier_ids))
    for args in locked if uses else ():
        execution = work.edit(work.execution(args.execution_id))
        queue_behind_debounced(work, execution, args.carried_tags, is_new=True)


def queue_behind_debounced(
    work: Work, execution: Execution, carried_tags: Iterable[str], *, is_new: bool
) -> None:
    """Make an execution due after a debounced run that has not begun, if that run has the older input.

    ``execution`` must be an editable copy that has just requested its lock: at its creation if ``is_new``,
    or else at its first claim. It becomes the newest run, so that no later input is merged into the run
    ahead of it; see ``last_in_order``.
    """
    carried = carried_values(carried_tags, execution.tags)
    newest = work.read(NewestRun, debounced_id(execution.lock_id, execution.execution_kind, carried))
    if newest is None or not waiting_runs(work, [newest.run_id]):
        return
    previous = work.execution(newest.run_id)
    assert execution.lock is not None
    assert previous.overlap is not None
    order = submission_order(execution.created_at, execution.execution_id)
    if not is_new and order < previous.overlap.input_order:
        return
    behind = delayed_until(previous) or 0
    earlier_ids = (previous.execution_id, *waiting_runs(work, previous.overlap.earlier_ids))
    uses = (work.execution(earlier).overlap for earlier in earlier_ids)
    if not behind and not any(use and use.policy.action is OverlapAction.DEBOUNCE for use in uses):
        return  # Only runs that queue are left, and the lock keeps those in order.
    own_start = delayed_until(execution) or 0
    if own_start > max(behind, work.now) + 1:
        return  # Its own delay puts it last, and must not hold later submissions up.
    execution.lock = replace(execution.lock, due_since=None)
    if behind:
        due_at = min(max(behind + 1, own_start), SAFE_INTEGER_MAX)
        add_blocker(execution, time_blocker(due_at, BlockingReason.WAITING_FOR_DELAY))
    execution.overlap = replace(
        execution.overlap or CLOSED,
        newest_id=newest.newest_id,
        not_before=own_start,
        earlier_ids=earlier_ids[:EARLIER_RUNS_MAX],
        input_order=order,
    )
    # Transactions that wrote the record would wait for each other, and could deadlock.
    may_write = is_new and not work.envelope.is_in_transaction
    if may_write and partition_of(execution.execution_id) == partition_of(previous.execution_id):
        work.edit(newest).run_id = execution.execution_id


def last_in_order(work: Work, newest_id: str, open_ids: Sequence[str]) -> str | None:
    """Return the id of the run with the newest input among a debounced run and those that queue behind it.

    A run in another partition or from a transaction is not in ``NewestRun``, but among ``open_ids``.
    """
    newest = work.read(NewestRun, newest_id)
    named = None if newest is None else work.read(Execution, newest.run_id)
    uses = {} if named is None or named.overlap is None else {named.execution_id: named.overlap}
    work.load(*(key_for(Execution, execution_id) for execution_id in open_ids))
    for execution_id in open_ids:
        other = work.read_unchecked(Execution, execution_id)
        use = other.overlap if other is not None and is_waiting(other) else None
        if use is not None and use.newest_id == newest_id and use.policy.action is OverlapAction.QUEUE:
            uses[execution_id] = use
    earlier = {execution_id for use in uses.values() for execution_id in use.earlier_ids}
    return max(uses, key=lambda one: (one not in earlier, uses[one].input_order), default=None)
