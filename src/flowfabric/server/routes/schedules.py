"""Schedules in plain JSON: one route for each verb."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.codec import Unencodable
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, Name, Tags, Text, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.schedules import (
    BackfillQueued,
    BackfillScheduleArgs,
    ChangeScheduleArgs,
    CreateScheduleArgs,
    DeleteScheduleArgs,
    DescribeScheduleArgs,
    ListSchedulesArgs,
    PauseScheduleArgs,
    ResumeScheduleArgs,
    ScheduledRun,
    ScheduleInfo,
    SchedulesPage,
    ScheduleTiming,
    ScheduleUpdated,
    TriggerScheduleArgs,
)
from flowfabric.contracts.schema import Form
from flowfabric.server.access import Role
from flowfabric.server.routing import EXECUTION_BODY_BYTES, Answer, route, text, whole_number
from flowfabric.submissions import Submissions, SubmitOptions

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.server.calls import Call


SCHEDULE: Final = "/v1/schedules/{name}"


class TimingDocument(ScheduleTiming, forbid_unknown_fields=True):
    """When a schedule runs: ``cron`` with ``tz``, or ``every_ms``."""

    def timing(self) -> ScheduleTiming:
        """The timing alone."""
        return ScheduleTiming(**{name: getattr(self, name) for name in ScheduleTiming.__struct_fields__})


class ScheduleDocument(TimingDocument):
    """A new schedule: its name, its times, and what it submits."""

    name: Name
    kind: Name
    input: Any = None
    lane: str | None = None
    priority: int | None = None
    tags: Tags | None = None
    budgets: list[str] | None = None
    quota: str | None = None
    quota_key: str | None = None


class ScheduleChange(TimingDocument):
    """Other times for a schedule."""

    reason: Text = ""


class ScheduleReason(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Why something is done to a schedule, for the operators' log."""

    reason: Text = ""


class BackfillDocument(ScheduleReason):
    """The span of a backfill: from ``start`` to before ``end``."""

    start: TimestampMs
    end: TimestampMs


@route(
    "GET",
    "/v1/schedules",
    Role.READ,
    statuses={200: SchedulesPage},
    form=Form.PLAIN,
    query={
        "cursor": text("the next_cursor of the page before"),
        "limit": whole_number("how many at most", 1, PAGE_ROWS_MAX),
    },
)
async def list_schedules(call: Call) -> Response:
    """List schedules by name."""
    limit = call.query_number("limit", 100, PAGE_ROWS_MAX)
    return call.answer(await call.execute(ListSchedulesArgs(cursor=call.query("cursor"), limit=limit)))


@route(
    "POST",
    "/v1/schedules",
    Role.OPERATOR,
    Role.WORKER,
    body=ScheduleDocument,
    statuses={200: ScheduleUpdated, 201: ScheduleUpdated},
    form=Form.PLAIN,
    body_bytes_max=EXECUTION_BODY_BYTES,
)
async def create_schedule(call: Call) -> Response:
    """Create a schedule; the same again changes nothing."""
    asked, namespace = await call.document(ScheduleDocument), call.namespace or DEFAULT_NAMESPACE
    options = SubmitOptions(
        lane=asked.lane,
        priority=asked.priority,
        tags=asked.tags,
        budgets=asked.budgets,
        quota=asked.quota,
        quota_key=asked.quota_key,
    )
    try:
        [submission] = await Submissions({}, namespace).creations(
            call.engine, asked.kind, [asked.input], options
        )
    except Unencodable as error:
        raise errors.InvalidInput(field="input", rule=str(error)) from error
    outcome = await call.execute(
        CreateScheduleArgs(namespace=namespace, name=asked.name, timing=asked.timing(), submission=submission)
    )
    return call.answer(outcome, 201 if outcome.changed else 200)


@route("GET", SCHEDULE, Role.READ, statuses={200: ScheduleInfo}, form=Form.PLAIN)
async def read_schedule(call: Call) -> Response:
    """Read a schedule: its next times, its last runs, and what was missed or skipped."""
    return call.answer(await call.execute(DescribeScheduleArgs(**_named(call))))


@route(
    "DELETE",
    SCHEDULE,
    Role.OPERATOR,
    statuses={200: ScheduleUpdated},
    form=Form.PLAIN,
    query={"reason": text("why, for the operators' log")},
)
async def delete_schedule(call: Call) -> Response:
    """Remove a schedule; what it has submitted goes on."""
    return call.answer(
        await call.execute(DeleteScheduleArgs(**_named(call), reason=call.query("reason") or ""))
    )


def _verb(name: str, body: type, outcome: type) -> Callable[[Answer], Answer]:
    return route(
        "POST", f"{SCHEDULE}/{name}", Role.OPERATOR, body=body, statuses={200: outcome}, form=Form.PLAIN
    )


@_verb("pause", ScheduleReason, ScheduleUpdated)
async def pause_schedule(call: Call) -> Response:
    """Submit nothing until the schedule is resumed."""
    return call.answer(await call.execute(PauseScheduleArgs(**_named(call), reason=await _reason(call))))


@_verb("resume", ScheduleReason, ScheduleUpdated)
async def resume_schedule(call: Call) -> Response:
    """End the pause of a schedule."""
    return call.answer(await call.execute(ResumeScheduleArgs(**_named(call), reason=await _reason(call))))


@_verb("trigger", ScheduleReason, ScheduledRun)
async def trigger_schedule(call: Call) -> Response:
    """Submit one run of a schedule now."""
    return call.answer(await call.execute(TriggerScheduleArgs(**_named(call), reason=await _reason(call))))


@_verb("backfill", BackfillDocument, BackfillQueued)
async def backfill_schedule(call: Call) -> Response:
    """Run past times of a schedule that have not run, one after another."""
    span = await call.document(BackfillDocument)
    command = BackfillScheduleArgs(**_named(call), start=span.start, end=span.end, reason=span.reason)
    return call.answer(await call.execute(command))


@_verb("change", ScheduleChange, ScheduleUpdated)
async def change_schedule(call: Call) -> Response:
    """Give a schedule other times from now on."""
    change = await call.document(ScheduleChange)
    command = ChangeScheduleArgs(**_named(call), timing=change.timing(), reason=change.reason)
    return call.answer(await call.execute(command))


def _named(call: Call) -> dict[str, str]:
    return {"namespace": call.namespace or DEFAULT_NAMESPACE, "name": call.path("name")}


async def _reason(call: Call) -> str:
    return (await call.document(ScheduleReason)).reason
