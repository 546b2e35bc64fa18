"""Plain JSON routes for schedules, one per action."""

from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import asdict
from starlette.responses import Response

from flowfabric.client.documents import NO_VALUE, given_call, given_json
from flowfabric.client.options import document_values, submit_options
from flowfabric.client.schedules import schedule_creation
from flowfabric.client.unknown_handlers import unknown_handler_warnings
from flowfabric.contracts.budgets import AmountByDimension
from flowfabric.contracts.ids import DurationMs, Name, Tags, Text, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.schedules import (
    TIMING_OPTIONS,
    BackfillScheduleArgs,
    ChangeScheduleArgs,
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
from flowfabric.errors import FlowFabricError
from flowfabric.server.auth import Role
from flowfabric.server.request import JSON, ApiRequest
from flowfabric.server.routes.budgets import OverrideRemoval
from flowfabric.server.routing import (
    CURSOR,
    EXECUTION_BODY_BYTES,
    plain_route,
    text,
    whole_number,
)

SCHEDULE: Final = "/v1/schedules/{name}"


class TimingDocument(ScheduleTiming, forbid_unknown_fields=True):
    """A schedule's timing: either a cron expression (``cron``, ``tz``) or an interval (``every_ms``)."""

    def timing(self) -> ScheduleTiming:
        """Return only the timing fields, as a ``ScheduleTiming``."""
        return ScheduleTiming(**{name: getattr(self, name) for name in ScheduleTiming.__struct_fields__})


class ScheduleDocument(TimingDocument):
    """A new schedule: its name, its timing and the run that it submits."""

    name: Name
    kind: Name
    input: msgspec.Raw = NO_VALUE
    lane: str | None = None
    priority: int | None = None
    tags: Tags | None = None
    budgets: list[str] | None = None
    quota: str | None = None
    quota_key: str | None = None
    lock: str | None = None
    on_failure: str | None = None
    delay_ms: DurationMs | None = None
    policy: dict[str, Any] | None = None
    limits: AmountByDimension | None = None
    arguments: msgspec.Raw = NO_VALUE
    """An object of the handler's arguments by name, used instead of ``input``."""
    places: int | None = None
    tenant: str | None = None


class ScheduleChange(TimingDocument):
    """A new timing for a schedule. Omitted options keep their current values."""

    reason: Text = ""


class ScheduleAnswer(ScheduleUpdated, tag="Updated"):
    """A created or changed schedule. ``warning`` names a handler that no worker has declared, if any.

    The routes declare ``ScheduleUpdated``, because generated clients depend on that schema's name.
    """

    warning: str = ""


class ScheduleReason(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The reason for an action on a schedule, which is recorded in the operator log."""

    reason: Text = ""


class BackfillDocument(ScheduleReason):
    """The time range of a backfill, from ``start`` (inclusive) to ``end`` (exclusive)."""

    start: TimestampMs
    end: TimestampMs


@plain_route(
    "GET",
    "/v1/schedules",
    "list_schedules",
    returns=SchedulesPage,
    query={"cursor": CURSOR, "limit": whole_number("maximum number of schedules", 1, PAGE_ROWS_MAX)},
)
async def list_schedules(request: ApiRequest) -> Response:
    """List schedules, sorted by name."""
    limit = request.query_number("limit", 100, PAGE_ROWS_MAX)
    return request.respond(
        await request.execute(ListSchedulesArgs(cursor=request.query("cursor"), limit=limit))
    )


@plain_route(
    "POST",
    "/v1/schedules",
    "create_schedule",
    roles=[Role.OPERATOR, Role.WORKER],
    body=ScheduleDocument,
    statuses={200: ScheduleUpdated, 201: ScheduleUpdated},
    body_bytes_max=EXECUTION_BODY_BYTES,
)
async def create_schedule(request: ApiRequest) -> Response:
    """Create a schedule. Repeating the request changes nothing. An unknown handler adds a ``warning``."""
    document = await request.document(ScheduleDocument)
    creation = await schedule_creation(
        request.engine,
        request.own_namespace,
        document.name,
        document.timing(),
        handler=document.kind,
        value=given_call(given_json(document.input), document.arguments),
        options=submit_options(document_values(document, "schedule")),
    )
    outcome = await request.execute(creation)
    answer = await _with_warning(request, outcome, {document.kind, document.on_failure or document.kind})
    return request.respond(answer, 201 if outcome.changed else 200)


@plain_route("GET", SCHEDULE, "describe_schedule", returns=ScheduleInfo)
async def read_schedule(request: ApiRequest) -> Response:
    """Read a schedule, with its upcoming times, recent runs and missed or skipped times."""
    return request.respond(await request.execute(DescribeScheduleArgs(**_schedule_key(request))))


@plain_route(
    "DELETE",
    SCHEDULE,
    "delete_schedule",
    returns=ScheduleUpdated,
    query={"reason": text("the reason, recorded in the operator log")},
)
async def delete_schedule(request: ApiRequest) -> Response:
    """Delete a schedule. Runs that it has already submitted continue."""
    return request.respond(
        await request.execute(
            DeleteScheduleArgs(**_schedule_key(request), reason=request.query("reason") or "")
        )
    )


@plain_route("POST", f"{SCHEDULE}/change", "change_schedule", body=ScheduleChange, returns=ScheduleUpdated)
async def change_schedule(request: ApiRequest) -> Response:
    """Change a schedule's timing from now on. An unknown handler adds a ``warning``."""
    given = await request.document(dict[str, msgspec.Raw])
    change = request.unpacked(msgspec.json.encode(given), ScheduleChange, JSON)
    keep = tuple(option for option in TIMING_OPTIONS if option not in given)
    key = _schedule_key(request)
    outcome = await request.execute(
        ChangeScheduleArgs(**key, timing=change.timing(), reason=change.reason, keep=keep)
    )
    handlers = set()
    # The change is stored, so a failure to read the schedule must not fail the request.
    with suppress(FlowFabricError):
        handlers.add((await request.execute(DescribeScheduleArgs(**key))).execution_kind)
    return request.respond(await _with_warning(request, outcome, handlers))


async def _with_warning(request: ApiRequest, outcome: ScheduleUpdated, handlers: set[str]) -> ScheduleAnswer:
    warnings = await unknown_handler_warnings(request.execute, request.own_namespace, handlers)
    return ScheduleAnswer(**asdict(outcome), warning=" ".join(warnings))


def _schedule_key(request: ApiRequest) -> dict[str, str]:
    return {"namespace": request.own_namespace, "name": request.path("name")}


def _register_action(name: str, kind: Any, body: type[Any], summary: str) -> None:
    """Register a POST route whose command is built from the schedule's name and the body's fields."""

    async def endpoint(request: ApiRequest) -> Response:
        fields = asdict(await request.document(body))
        return request.respond(await request.execute(kind(**_schedule_key(request), **fields)))

    operation = operation_name(kind)
    endpoint.__name__, endpoint.__doc__ = operation, summary
    plain_route("POST", f"{SCHEDULE}/{name}", operation, body=body, returns=result_type_of(kind))(endpoint)


_register_action("pause", PauseScheduleArgs, ScheduleReason, "Pause a schedule until it is resumed.")
_register_action("resume", ResumeScheduleArgs, ScheduleReason, "Resume a paused schedule.")
_register_action("trigger", TriggerScheduleArgs, ScheduleReason, "Submit one run of a schedule now.")
_register_action(
    "backfill",
    BackfillScheduleArgs,
    BackfillDocument,
    "Run a schedule for a past period, one run at a time, skipping times that already ran.",
)
_register_action(
    "remove-overrides", RemoveScheduleOverridesArgs, OverrideRemoval, "Restore a schedule's declared timing."
)
