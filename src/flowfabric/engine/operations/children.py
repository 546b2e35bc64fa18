"""Reading the children of an execution."""

from flowfabric import errors
from flowfabric.contracts.children import ChildInfo, ChildrenPage, ListChildrenArgs
from flowfabric.core.indexes import CHILDREN
from flowfabric.core.projection import project
from flowfabric.core.records import ExecutionCost
from flowfabric.core.state import public_state
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_all, load_executions
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.shares import add_shares
lazy from flowfabric.engine.context import Context


@operation(ListChildrenArgs)
async def list_children(engine: Context, args: ListChildrenArgs, envelope: Envelope) -> ChildrenPage:
    """Return a page of an execution's children, including those created before it was replayed.

    Raises:
        ExecutionNotFound: the execution, or the one named by ``after``, does not exist.
    """
    named = [args.execution_id] if args.after is None else [args.execution_id, args.after]
    executions = await load_executions(engine, named, envelope.namespace)
    if len(executions) < len(named):
        raise errors.ExecutionNotFound(execution_id=named[-1])
    if not executions[0].next_child:
        return ChildrenPage(parent_id=executions[0].parent_id)
    after = None if args.after is None else (executions[1].created_at, args.after)
    rows = await engine.store.read_index(CHILDREN, args.execution_id, after=after, limit=args.limit + 1)
    ids = [member for _, member in rows[: args.limit]]
    children = await load_executions(engine, ids, executions[0].namespace)
    costs = await add_shares(engine.store, await load_all(engine.store, ExecutionCost, ids))
    spent = {cost.execution_id: cost.tree for cost in costs}
    return ChildrenPage(
        parent_id=executions[0].parent_id,
        total=await engine.store.count_index(CHILDREN, args.execution_id),
        children=tuple(
            project(
                ChildInfo, child, public_state=public_state(child), spent=spent.get(child.execution_id, {})
            )
            for child in children
        ),
        next_after=ids[-1] if len(rows) > args.limit else None,
    )
