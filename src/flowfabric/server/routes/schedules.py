"""Schedules in plain JSON: one route for each verb."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import asdict
from starlette.responses import Response

from flowfabric.contracts.ids import Name, Tags, Text, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.schedules import (
    BackfillScheduleArgs,
    ChangeScheduleArgs,
    CreateScheduleArgs,
    DeleteScheduleArgs,
    DescribeScheduleArgs,
    ListSchedulesArgs,
    PauseScheduleArgs,
    RemoveScheduleOverridesArgs,
    ResumeScheduleArgs,
    ScheduleInfo,
    SchedulesPage,
    ScheduleTiming,
    ScheduleUpdated,
    TriggerScheduleArgs,
)
from flowfabric.core.registry import result_type_of
from flowfabric.engine.layers import operation_name
from flowfabric.server.auth import Role
from flowfabric.server.routes.budgets import OverrideRemoval
from flowfabric.server.routes.runs import submission_of
from flowfabric.server.routing import (
    CURSOR,
    EXECUTION_BODY_BYTES,
    plain_route,
    text,
    whole_number,
)

if TYPE_CHECKING:
    from flowfabric.server.request import Call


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


@plain_route(
    "GET",
    "/v1/schedules",
    "list_schedules",
    answers=SchedulesPage,
    query={"cursor": CURSOR, "limit": whole_number("maximum number of schedules", 1, PAGE_ROWS_MAX)},
)
async def list_schedules(call: Call) -> Response:
    """List schedules by name."""
    limit = call.query_number("limit", 100, PAGE_ROWS_MAX)
    return call.answer(await call.execute(ListSchedulesArgs(cursor=call.query("cursor"), limit=limit)))


@plain_route(
    "POST",
    "/v1/schedules",
    "create_schedule",
    roles=[Role.OPERATOR, Role.WORKER],
    body=ScheduleDocument,
    statuses={200: ScheduleUpdated, 201: ScheduleUpdated},
    body_bytes_max=EXECUTION_BODY_BYTES,
)
async def create_schedule(call: Call) -> Response:
    """Create a schedule; the same again changes nothing."""
    asked, namespace = await call.document(ScheduleDocument), call.own_namespace
    submission = await submission_of(call, asked, asked.input)
    outcome = await call.execute(
        CreateScheduleArgs(namespace=namespace, name=asked.name, timing=asked.timing(), submission=submission)
    )
    return call.answer(outcome, 201 if outcome.changed else 200)


@plain_route("GET", SCHEDULE, "describe_schedule", answers=ScheduleInfo)
async def read_schedule(call: Call) -> Response:
    """Read a schedule: its next times, its last runs, and what was missed or skipped."""
    return call.answer(await call.execute(DescribeScheduleArgs(**_named(call))))


@plain_route(
    "DELETE",
    SCHEDULE,
    "delete_schedule",
    answers=ScheduleUpdated,
    query={"reason": text("the reason, recorded in the operator log")},
)
async def delete_schedule(call: Call) -> Response:
    """Remove a schedule; what it has submitted goes on."""
    return call.answer(
        await call.execute(DeleteScheduleArgs(**_named(call), reason=call.query("reason") or ""))
    )


def _named(call: Call) -> dict[str, str]:
    return {"namespace": call.own_namespace, "name": call.path("name")}


def _verb(name: str, kind: Any, body: type[Any], summary: str) -> None:
    """Register the route of a command whose fields are the schedule's name and those of the body."""

    async def answer(call: Call) -> Response:
        given = await call.document(body)
        fields = (
            {"timing": given.timing(), "reason": given.reason} if body is ScheduleChange else asdict(given)
        )
        return call.answer(await call.execute(kind(**_named(call), **fields)))

    operation = operation_name(kind)
    answer.__name__, answer.__doc__ = operation, summary
    plain_route("POST", f"{SCHEDULE}/{name}", operation, body=body, answers=result_type_of(kind))(answer)


_verb("pause", PauseScheduleArgs, ScheduleReason, "Pause a schedule until it is resumed.")
_verb("resume", ResumeScheduleArgs, ScheduleReason, "Resume a paused schedule.")
_verb("trigger", TriggerScheduleArgs, ScheduleReason, "Submit one run of a schedule now.")
_verb(
    "backfill",
    BackfillScheduleArgs,
    BackfillDocument,
    "Run a schedule's past times that have not run, one at a time.",
)
_verb("change", ChangeScheduleArgs, ScheduleChange, "Change a schedule's timing from now on.")
_verb(
    "remove-overrides", RemoveScheduleOverridesArgs, OverrideRemoval, "Restore a schedule's declared timing."
)
