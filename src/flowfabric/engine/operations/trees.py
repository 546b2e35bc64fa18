"""Execution trees: the executions that are removed together, and those that still read from them.

A tree's *members* are its root, the attached descendants, and the failure hooks of all of these, which copy
their input. Its *readers* are the executions that wait for a member, and the members' forks. Deletion and
retention both use this walk, so they agree on who needs an execution.
"""

from collections.abc import AsyncIterator
from typing import Final

from flowfabric.core.indexes import CHILDREN, WAITERS, index_scope
from flowfabric.core.records import Execution
from flowfabric.core.rules.retention import is_child_of, may_have_children
from flowfabric.core.rules.shared.failure_hooks import possible_hook_ids
from flowfabric.engine.operations.lists import index_pages, load_all, load_executions, members
lazy from flowfabric.engine.context import Context

PAGE: Final = 256


async def walk_tree(engine: Context, root: Execution) -> AsyncIterator[Execution]:
    """Yield the members of a tree whose removal has not begun, each before its dependants."""
    yield root
    async for page in dependant_pages(engine, root):
        for dependant in page:
            if dependant.removing_since is not None:
                continue
            if dependant.hook_ids or may_have_children(dependant):
                async for member in walk_tree(engine, dependant):
                    yield member
            else:
                # Most members are leaves, and a generator for each would cost as much as loading it.
                yield dependant


async def dependant_pages(engine: Context, execution: Execution) -> AsyncIterator[list[Execution]]:
    """Yield an execution's failure hooks and attached children."""
    hook_ids = possible_hook_ids(execution)
    for first in range(0, len(hook_ids), PAGE):
        yield await load_all(engine.store, Execution, hook_ids[first : first + PAGE])
    if may_have_children(execution):
        async for rows in index_pages(engine.store, CHILDREN, execution.execution_id, PAGE):
            children = await load_all(engine.store, Execution, members(rows))
            yield [child for child in children if is_child_of(child, execution)]


async def readers_of(engine: Context, execution: Execution) -> list[Execution]:
    """Return one waiter of an execution, if it has any, and its direct and indirect forks.

    A waiter counts until it ends or waits for another execution, since it may not have read the result yet.
    """
    readers: dict[str, Execution] = {}
    fork_ids = set(execution.fork_ids)
    while fork_ids:
        forks = await load_executions(engine, sorted(fork_ids), None)
        readers |= {fork.execution_id: fork for fork in forks}
        fork_ids = {fork_id for fork in forks for fork_id in fork.fork_ids} - readers.keys()
    if not execution.is_awaited:
        return list(readers.values())
    rows = await engine.store.read_index(
        WAITERS, index_scope(execution.namespace, execution.execution_id), limit=1
    )
    return [*await load_executions(engine, members(rows), None), *readers.values()]
