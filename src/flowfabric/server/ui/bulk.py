"""Bulk actions: replaying or cancelling all that a filter means, and what became of it."""

from __future__ import annotations

import msgspec

from flowfabric.contracts.bulk import (
    BulkAct,
    BulkState,
    BulkView,
    DescribeBulkArgs,
    PreviewBulkArgs,
    StartBulkArgs,
    StopBulkArgs,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.engine.ids import new_uuid4
from flowfabric.server.problems import refused
from flowfabric.server.request import whole
from flowfabric.server.ui.executions import FILTERS, filter_of
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import JOURNAL, Context, Dialog, action, page


@action("replay", "start_bulk", query=(*FILTERS, "as_of"), fields={**JOURNAL, "at_once": ()})
async def replay_all(visit: Visit) -> Dialog:
    """Replay what the filter in the address means."""
    return await _bulk_dialog(visit, BulkAct.REPLAY, "")


@action("cancel", "start_bulk", query=(*FILTERS, "as_of"))
async def cancel_all(visit: Visit) -> Dialog:
    """Cancel what the filter in the address means."""
    return await _bulk_dialog(
        visit, BulkAct.CANCEL, "Children of these executions are cancelled too. You can replay them later."
    )


async def _bulk_dialog(visit: Visit, what: BulkAct, text: str) -> Dialog:
    """The action means what there was when the dialog was shown, however long that stays open."""
    as_of = visit.query_number("as_of", visit.now)
    wanted = filter_of(visit).at(as_of)
    preview = await visit.read(PreviewBulkArgs(act=what, filter=wanted))
    namespaces = [visit.namespace] if visit.namespace else await visit.namespaces()

    async def act(reason: str) -> Said:
        if len(namespaces) != 1:
            raise refused(400, "Choose a namespace first.")
        typed = visit.form.get("at_once", "all")
        at_once = whole(typed, PAGE_ROWS_MAX)
        if at_once is None and typed != "all":
            raise refused(400, f"The concurrency must be a number up to {PAGE_ROWS_MAX:,}, or all.")
        started = await visit.execute(
            StartBulkArgs(
                bulk_id=visit.request_id or new_uuid4(),
                namespace=namespaces[0],
                act=what,
                filter=wanted,
                keep_journal=visit.form.get("journal") == "keep",
                at_once=at_once,
                reason=reason,
                as_of=as_of,
            )
        )
        words = f"{number(started.done, 'execution')} {'replayed' if what is BulkAct.REPLAY else 'cancelled'}"
        words += " so far" if started.state is BulkState.RUNNING else ""
        words += f", {started.refused:,} refused." if started.refused else "."
        return Said(words, link=visit.url(f"bulk/{started.bulk_id}"))

    return Dialog(
        title=f"{what.title()} {number(preview, 'execution')}?",
        text=text,
        button=f"{what.title()} {number(preview)}",
        act=act,
        template="bulk_dialog",
        context={"what": what, "preview": preview, "choices": namespaces, "target": visit.here(as_of=as_of)},
    )


async def _progress(visit: Visit) -> BulkView:
    return await visit.read(DescribeBulkArgs(bulk_id=visit.path_id("bulk_id")))


@page("bulk/{bulk_id}", "bulk", "describe_bulk", probe=_progress)
async def bulk(visit: Visit) -> Context:
    """Read how far a bulk action is, and what it was refused."""
    found = await _progress(visit)
    return {
        "bulk": found,
        "conditions": msgspec.to_builtins(found.filter),
        "live": {} if found.state is BulkState.RUNNING else None,
    }


@action("bulk/{bulk_id}/stop", "stop_bulk")
async def stop(visit: Visit) -> Dialog:
    """Stop a bulk action."""
    found = await _progress(visit)
    act = visit.act(StopBulkArgs(bulk_id=found.bulk_id), Said("The bulk action is stopped."))
    text = "Changes made so far are not undone. The remaining executions are left unchanged."
    return Dialog(title=f"Stop this bulk {found.act}?", text=text, button="Stop", act=act)
