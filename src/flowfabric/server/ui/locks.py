"""The list of locks, and the page of one lock with its holders, its queue and its state."""

from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.locks import ListLockQueueArgs, ListLocksArgs, LocksPage, ReadLockArgs
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.held_back import shown_states
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context, page


async def _read_locks(request: PageRequest) -> LocksPage:
    fields = {"name": request.query("name"), "cursor": request.query("cursor")}
    return await request.read(convert_fields(ListLocksArgs, fields))


@page("locks", "locks", "list_locks", probe=_read_locks, query=("name", "cursor"))
async def locks(request: PageRequest) -> Context:
    """Show a page of locks, or the lock in ``name``. If several namespaces have that name, list these."""
    listed, name = await _read_locks(request), request.query("name")
    context: Context = {
        "listed": listed,
        "name": name,
        "lock": None,
        "shown": await shown_states(request, (one.holder for one in listed.locks if one.holder)),
        "live": {"name": name, "cursor": request.query("cursor")},
    }
    if name is None or len(listed.locks) != 1:
        return context
    namespace = listed.locks[0].namespace
    lock = await request.read(ReadLockArgs(namespace=namespace, lock=name))
    runs = (await request.read(ListLockQueueArgs(namespace=namespace, lock=name))).executions
    holder_ids = {lock.holder_id, *lock.holder_ids}
    holders = [run for run in runs if run.execution_id in holder_ids]
    explanation = None
    if holders:
        explanation = await request.execute(ExplainExecutionArgs(execution_id=holders[0].execution_id))
    return context | {
        "lock": lock,
        "holders": holders,
        "explanation": explanation,
        "shown": await shown_states(request, holders),
        "queue": [run for run in runs if run.execution_id not in holder_ids],
    }
