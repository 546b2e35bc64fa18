"""Finding the parents of the runs that match a filter, for a bulk action that leaves children out."""

from collections import Counter
from typing import Final

from flowfabric.contracts.bulk import ParentOfMatches, ParentsPreview, PreviewParentsArgs
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records import Execution
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_executions
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import Search, summarize
lazy from flowfabric.engine.context import Context

EXAMINED_MAX: Final = 200


@operation(PreviewParentsArgs)
async def preview_parents(engine: Context, args: PreviewParentsArgs, envelope: Envelope) -> ParentsPreview:
    """Return the runs whose replay reaches the matching children, with the number of children of each."""
    search = await Search.begin(engine, envelope.namespace)
    criteria = args.filter.at(await engine.store.now())
    matches, cursor, *_ = await search.page(criteria, None, EXAMINED_MAX, newest_first=True)

    ancestors: dict[str, Execution] = {}
    level = matches
    while ids := {one.parent_id for one in level if one.parent_id} - ancestors.keys():
        level = await load_executions(engine, sorted(ids), envelope.namespace)
        ancestors |= {one.execution_id: one for one in level}

    children, deletable = Counter[str](), 0
    for match in matches:
        if (parent := ancestors.get(match.parent_id or "")) is None:
            deletable += is_terminal(match) and match.flow_id is None
            continue
        # An ancestor that is open or has completed has handled the failure, so replaying it would not help.
        while (
            _is_unsuccessful(parent)
            and (above := ancestors.get(parent.parent_id or ""))
            and _is_unsuccessful(above)
        ):
            parent = above
        children[parent.execution_id] += 1
    runs = await summarize(engine, [ancestors[one] for one, _ in children.most_common()], with_input=False)
    return ParentsPreview(
        parents=tuple(ParentOfMatches(run=run, children=children[run.execution_id]) for run in runs),
        examined=len(matches),
        exact=cursor is None,
        deletable=deletable,
    )


def _is_unsuccessful(execution: Execution) -> bool:
    return is_terminal(execution) and execution.outcome is not TerminalOutcome.SUCCESS
