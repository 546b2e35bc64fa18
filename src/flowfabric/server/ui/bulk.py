"""Bulk actions on all matching executions, and their progress page."""

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.bulk import (
    BulkAct,
    BulkState,
    BulkView,
    DescribeBulkArgs,
    PreviewBulkArgs,
    StartBulkArgs,
    StopBulkArgs,
    shown_ids,
)
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.engine.ids import new_uuid4
from flowfabric.server.problems import refused
from flowfabric.server.request import parse_unsigned
from flowfabric.server.ui.alternatives import with_alternatives
from flowfabric.server.ui.cancelling import UNDOES_STEPS
from flowfabric.server.ui.executions import FILTERS, filter_of, filter_query
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.replay_choices import CHECKED_MAX, keep_journal_of, with_replay_choices
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import JOURNAL, Context, Dialog, action, page
from flowfabric.server.ui.run_now import RUN_NOW_EFFECT, SKIP_SLEEP

SHOWN: Final[dict[str, tuple[str, ...]]] = {"shown": ()}
"""The form field with the ids of the runs that a dialog has counted."""
_LEFT_OUT: Final = " Left out: {} that began to match after the dialog had opened."
_PAST_TENSE: Final = {
    BulkAct.REPLAY: "replayed",
    BulkAct.CANCEL: "cancelled",
    BulkAct.DELETE: "deleted",
    BulkAct.WAIVE: "waived",
    BulkAct.UNPAUSE: "unpaused",
}


@action("replay", "start_bulk", query=(*FILTERS, "as_of"), fields={**JOURNAL, **SHOWN, "at_once": ()})
async def replay_all(request: PageRequest) -> Dialog:
    """Replay all executions that match the filter in the query string."""
    return await _bulk_dialog(request, BulkAct.REPLAY, "")


@action("cancel", "start_bulk", query=(*FILTERS, "as_of"), fields=SHOWN)
async def cancel_all(request: PageRequest) -> Dialog:
    """Cancel all executions that match the filter in the query string."""
    text = f"Children of these runs are cancelled too. {UNDOES_STEPS} You can replay the runs later."
    return await _bulk_dialog(request, BulkAct.CANCEL, text)


@action("unpause", "start_bulk", query=(*FILTERS, "as_of"), fields=SHOWN)
async def unpause_all(request: PageRequest) -> Dialog:
    """Unpause the paused executions that match the filter in the query string."""
    text = "Workers may start these runs again. A delay that has not passed still applies."
    return await _bulk_dialog(request, BulkAct.UNPAUSE, text)


@action("run-now", "run_now", query=(*FILTERS, "as_of"), fields={**SKIP_SLEEP, **SHOWN})
async def run_all_now(request: PageRequest) -> Dialog:
    """End the delays of the executions that match the filter in the query string."""
    text = f"The delay before the start or the next try of each ends. {RUN_NOW_EFFECT}"
    dialog = await _bulk_dialog(request, BulkAct.RUN_NOW, text)
    preview, conditions = dialog.context["preview"], filter_of(request)
    if not dialog.button:
        return replace(dialog, title="Nothing to run now")
    context = {**dialog.context, "may_skip_sleep": conditions.kind is not None and not conditions.failing}
    dialog = replace(dialog, template="run_now_dialog", context=context)
    if preview.exact and preview.paused == preview.count:
        text = "All matching runs are paused. Unpause them first."
        return replace(dialog, title="Nothing to run now", text=text, button="")
    return replace(dialog, title=f"Run {number(preview, 'run')} now?", button="Run now")


@action("waive", "waive_execution", query=(*FILTERS, "as_of"), fields=SHOWN)
async def waive_all(request: PageRequest) -> Dialog:
    """Waive strictness for the executions that match the filter in the query string."""
    text = "Runs that only strictness holds back continue as with strict=False from now on."
    return await _bulk_dialog(request, BulkAct.WAIVE, f"{text} Other runs are skipped.")


@action("delete", "delete_execution", query=(*FILTERS, "as_of"), fields=SHOWN)
async def delete_all(request: PageRequest) -> Dialog:
    """Delete all executions that match the filter in the query string. The engine refuses an empty filter."""
    text = "Descendants are deleted too. Unfinished runs, flow members and the children of other runs"
    return await _bulk_dialog(request, BulkAct.DELETE, f"{text} are kept, and listed afterwards.")


async def _bulk_dialog(request: PageRequest, bulk_act: BulkAct, text: str) -> Dialog:
    """Build the confirmation dialog of a bulk action.

    The action covers only the executions that already matched when the dialog was opened.
    """
    as_of = request.query_number("as_of", request.now)
    conditions = filter_of(request).at(as_of)
    skips_completed = bulk_act is BulkAct.REPLAY
    only_ids = _sent_ids(request)
    counting = PreviewBulkArgs(
        act=bulk_act,
        filter=conditions,
        as_of=as_of,
        only_ids=only_ids,
        with_ids=True,
        skips_completed=skips_completed,
    )
    preview = await request.read(counting)
    namespaces = [request.namespace] if request.namespace else await request.namespaces()

    async def act(reason: str) -> FlashMessage:
        if len(namespaces) != 1:
            raise refused(400, "Choose a namespace first.")
        submitted = request.form.get("at_once", "all")
        at_once = parse_unsigned(submitted, PAGE_ROWS_MAX)
        if at_once is None and submitted != "all":
            raise refused(400, f"The concurrency must be 'all' or a whole number up to {PAGE_ROWS_MAX:,}.")
        bulk = StartBulkArgs(
            bulk_id=request.request_id or new_uuid4(),
            namespace=namespaces[0],
            act=bulk_act,
            filter=conditions,
            keep_journal=keep_journal_of(request.form.get("journal")),
            skips_completed=skips_completed,
            trust_journal=request.form.get("journal") == "trust",
            at_once=at_once,
            skip_sleep="skip_sleep" in request.form,
            reason=reason,
            as_of=as_of,
            only_ids=only_ids,
        )
        later = _LEFT_OUT.format(number(preview.later_left_out, "run")) if preview.later_left_out else ""
        started = await request.execute(bulk)
        return FlashMessage(_outcome(started) + later, link=request.url(f"bulk/{started.bulk_id}"))

    dialog = Dialog(
        title=f"{bulk_act.title()} {number(preview, 'run')}?",
        text=text,
        button=f"{bulk_act.title()} {number(preview)}",
        act=act,
        template="bulk_dialog",
        context={
            "bulk_act": bulk_act,
            "filters": filter_query(request),
            "preview": preview,
            "shown_ids": only_ids or shown_ids(preview.execution_ids, is_complete=preview.exact),
            "choices": namespaces,
            "target": request.here(as_of=as_of),
        },
    )
    dialog = await with_alternatives(request, dialog, bulk_act, conditions, preview)
    if bulk_act is not BulkAct.REPLAY or not dialog.button:
        return dialog
    listed = await request.read(ListExecutionSummariesArgs(filter=conditions, limit=CHECKED_MAX))
    ids = [
        row.execution_id
        for row in listed.executions
        if row.ended_at is not None
        and not (row.parent_id and preview.children_left_out)
        and (conditions.state or row.public_state != "completed")
    ]
    is_complete = preview.exact and len(ids) == preview.count
    return await with_replay_choices(request, dialog, ids, is_complete=is_complete)


def _outcome(started: BulkView) -> str:
    """Return the message for a bulk action that has just begun, and may have ended."""
    runs = number(started.done, "run")
    is_run_now = started.act is BulkAct.RUN_NOW
    message = f"Ended the delay of {runs}" if is_run_now else f"{runs} {_PAST_TENSE[started.act]}"
    message += " so far" if started.state is BulkState.RUNNING else ""
    message += f", {started.refused:,} refused." if started.refused else "."
    if started.paused:
        message += f" {number(started.paused, 'run')} will not start until unpaused."
    if started.without_delay:
        sleeps = "" if started.skip_sleep or started.filter.failing else ", or asleep"
        message += f" {number(started.without_delay, 'run')} had no delay to end: already due{sleeps}."
        if sleeps:
            first = "" if started.filter.kind else "filter by a handler and "
            message += f" To end sleeps, {first}tick “End current sleeps too”."
    return message


def _sent_ids(request: PageRequest) -> tuple[str, ...] | None:
    """Return the ids of the runs that the dialog has counted, or None if its form has not listed them."""
    text = request.form.get("shown")
    return None if text is None else tuple(map(parse_any_execution_id, text.split()))


async def _progress(request: PageRequest) -> BulkView:
    return await request.read(DescribeBulkArgs(bulk_id=request.path_id("bulk_id")))


@page("bulk/{bulk_id}", "bulk", "describe_bulk", probe=_progress)
async def bulk(request: PageRequest) -> Context:
    """Show a bulk action's progress, and the executions for which the action was refused."""
    progress = await _progress(request)
    return {
        "bulk": progress,
        "conditions": msgspec.to_builtins(progress.filter),
        "live": {} if progress.state is BulkState.RUNNING else None,
    }


@action("bulk/{bulk_id}/stop", "stop_bulk")
async def stop(request: PageRequest) -> Dialog:
    progress = await _progress(request)
    act = request.act(
        StopBulkArgs(bulk_id=progress.bulk_id), FlashMessage("The bulk action has been stopped.")
    )
    if progress.state is not BulkState.RUNNING:
        text = "The bulk action has already ended. Go back to see its result."
        return Dialog(title="Nothing to stop", text=text, button="", act=act)
    text = "Changes made so far are not undone. The remaining runs are left unchanged."
    return Dialog(
        title=f"Stop this bulk {progress.act.replace('_', '-')}?", text=text, button="Stop", act=act
    )
