"""Tracking which children have compensations, so that their parent's rollback can wait for them.

A child is tracked from the time when it may compensate until it ends, and while one of its children is.
The parent's record is written only when this status changes, so children without compensations cost nothing.

A parent is not told of a child's clean-up steps, because each wait may change them, and the parent's record
would be written every time.
"""

from flowfabric.core.records import CompensatingChildren, Execution, child_id
from flowfabric.core.rules.rollback.compensations import continue_after_children, has_compensating_children
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work


def report_compensations(work: Work, child: Execution) -> None:
    """Update the ``CompensatingChildren`` records of a child's ancestors. This is idempotent."""
    if not (child.may_compensate or child.next_child or child.replay_count or child.restart_count):
        return
    while (link := child.parent) is not None and link.depth:
        counts = (child.may_compensate and not is_terminal(child)) or has_compensating_children(work, child)
        number = link.group + link.position
        record = work.read(CompensatingChildren, link.execution_id)
        if counts == (record is not None and record.has(number)):
            return
        parent = work.read(Execution, link.execution_id)
        if parent is None or parent.removing_since is not None:
            return
        if child_id(parent.execution_id, parent.created_at, number) != child.execution_id:
            # The child's parent was deleted, and another execution has reused the parent's id.
            return
        changed = work.edit(record or CompensatingChildren(execution_id=link.execution_id))
        changed.mark(number, counts=counts)
        if not changed.bits:
            work.remove(changed)
            continue_after_children(work, parent)
        elif record is not None:
            # The parent already had children with compensations, so its ancestors need no update.
            return
        child = work.read(Execution, link.execution_id) or parent
