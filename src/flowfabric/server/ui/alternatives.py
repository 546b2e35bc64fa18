"""What a bulk dialog offers if its action would leave out the matching runs: why, and their parents."""

from collections import defaultdict
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.bulk import BulkAct, BulkPreview, ParentOfMatches, PreviewParentsArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.held_back import shown_states
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Dialog

_GONE: Final = (
    "They may have been replayed or deleted since the page was shown. Go back to see the current list."
)
_ALL_COMPLETED: Final = (
    "All matching runs that have ended are completed. To replay them, filter by that state."
)
_NO_MATCHES: Final = {
    BulkAct.REPLAY: f"No ended run matches the filter. {_GONE}",
    BulkAct.DELETE: f"No run matches the filter. {_GONE}",
    BulkAct.WAIVE: "No matching run is held back by strictness alone. Each run's page says what it needs.",
    BulkAct.RUN_NOW: "No matching run is waiting. Go back to see the current list.",
    BulkAct.UNPAUSE: "No matching run is paused. Go back to see the current list.",
    BulkAct.CANCEL: "The runs have ended or are being cancelled already. Go back to see the current list.",
}


async def with_alternatives(
    request: PageRequest, dialog: Dialog, act: BulkAct, conditions: ExecutionFilter, preview: BulkPreview
) -> Dialog:
    """Return a bulk dialog, extended by the parents of the children that it leaves out.

    If the action would change nothing, the dialog says why and has no button. It keeps its ``act``, so a form
    that is sent twice still reports its first outcome.
    """
    is_kept = (
        act is BulkAct.DELETE
        and preview.examples
        and all(row.parent_id or row.flow_id or row.ended_at is None for row in preview.examples)
    )
    if not (preview.children_left_out or is_kept):
        if preview.count or not preview.exact:
            return dialog
        text = _ALL_COMPLETED if preview.completed_left_out else _NO_MATCHES[act]
        return replace(dialog, title=f"Nothing to {act}", text=text, button="", template="dialog")

    found = await request.read(PreviewParentsArgs(filter=conditions))
    context = {**dialog.context, "found": found, "groups": _failure_groups(found.parents)}
    context["shown"] = await shown_states(request, (parent.run for parent in found.parents))
    dialog = replace(dialog, template="bulk_parents", context=context)
    if act is BulkAct.REPLAY and not preview.count:
        count = preview.children_left_out
        text = (
            "The matching run is a child." if count == 1 else f"{number(count)} matching runs are children."
        )
        text += " A child runs again when its parent is replayed, so that the parent gets its result."
        button = "" if preview.exact else "Replay any matches that are not children"
        return replace(dialog, title="Replay their parents instead", text=text, button=button)
    if act is BulkAct.DELETE and not found.deletable:
        subject = "The matching runs" if found.exact else f"The latest {found.examined} matches"
        text = (
            f"{subject} cannot be deleted on their own. "
            "Delete a child's parent or a member's flow instead, and cancel an unfinished run first."
        )
        if found.exact:
            return replace(dialog, title="Nothing to delete", text=text, button="")
        return replace(dialog, text=f"{text} {dialog.text}")
    return dialog


def _failure_groups(parents: tuple[ParentOfMatches, ...]) -> list[list[ParentOfMatches]]:
    """Return the groups of several parents that failed for one reason, and that a bulk replay would take."""
    groups = defaultdict(list)
    for parent in parents:
        run = parent.run
        if run.reason_id and not run.parent_id:
            groups[run.namespace, run.execution_kind, run.public_state, run.reason_id].append(parent)
    return sorted((group for group in groups.values() if len(group) > 1), key=len, reverse=True)
