"""Read-only GET routes that respond in plain JSON (with bytes in base64) or in msgpack.

Each route executes one read command. The path and query parameters are the command's fields, and the response
is its outcome. A missing object gives status 404.
"""

import re
from collections.abc import Iterable
from functools import reduce
from operator import or_
from types import NoneType
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import FieldInfo, replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.children import ListChildrenArgs
from flowfabric.contracts.counts import CountStatesArgs, CountVersionsArgs, ListFailureReasonsArgs
from flowfabric.contracts.demand import ReadDemandArgs
from flowfabric.contracts.events import FROM_START, EventsPage, ListEventsArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.filters import ExecutionFilter, Since, state_condition
from flowfabric.contracts.flows import (
    DescribeEdgeArgs,
    DescribeFlowArgs,
    EdgeList,
    IncomingEdges,
    ListEdgesArgs,
    ListFlowMembersArgs,
    ListFlowsArgs,
    ListRecentFlowsArgs,
    OutgoingEdges,
    ReadFlowGraphArgs,
    ReadParentResultsArgs,
)
from flowfabric.contracts.history import ListAttemptsArgs, ListSignalsArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.packed import JSON, MSGPACK, pack, refusal_of
from flowfabric.contracts.predicates import unwrap
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.quotas import ListQuotaKeysArgs, ListQuotaPoliciesArgs, ReadQuotaPolicyLimitsArgs
from flowfabric.contracts.reads import (
    DescribeExecutionArgs,
    ListExecutionSummariesArgs,
    ListExpiredLeasesArgs,
    ListLanesArgs,
    ListSuspendedArgs,
    ReadExecutionContextArgs,
)
from flowfabric.contracts.schema import Form, Schemas
from flowfabric.contracts.spending import ListBudgetsArgs, ListTopSpendersArgs, ReadCostArgs, SumCostsArgs
from flowfabric.contracts.streams import ReadSummaryArgs
from flowfabric.contracts.suspensions import ListPendingWaitpointsArgs
from flowfabric.contracts.tallies import ListKindsArgs, ReadTalliesArgs
from flowfabric.contracts.tenants import tags_to_match
from flowfabric.contracts.workers import ListWorkersArgs
from flowfabric.core.registry import result_type_of
from flowfabric.engine.layers import operation_name
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.live import LOG_QUERY, events_command
from flowfabric.server.routing import CURSOR, PATH_FIELD, Parameter, plain_route, text, whole_number

_BEFORE_DOTTED_KEY: Final = re.compile(r",(?=\w+\.[\w.-]+=)")
_BEFORE_ANY_KEY: Final = re.compile(r",(?=[\w.-]+=)")
_LISTS: Final = (frozenset, tuple)
_CONDITIONS: Final = {
    name: hint
    for name, hint in get_type_hints(ExecutionFilter, include_extras=True).items()
    if name != "tags"
}
PAGE_ROWS: Final = 100
_DESCRIPTIONS: Final = {
    "cursor": CURSOR.summary,
    "limit": "maximum number of rows",
    "since": "a duration before now, such as 6h, a date (UTC), an ISO 8601 time, or milliseconds since 1970",
    "until": "like since, but only runs before this time",
    "contains": "a text in the input or result, ignoring case; only lists and exports accept it",
    "changed_after": "like since, but applied to the latest state change",
    "held_back": "if true, only runs that a worker could not continue",
    "failing": "if true, only runs with a step, a compensation or a handler that will be tried again",
    "budget": "only runs that wait for the budget with this id",
    "quota": "only runs that wait for the quota policy with this id",
    "reason": "a substring of the reason",
    "families": "comma-separated event families",
}
"""Descriptions of the query parameters whose names are not self-explanatory."""


def outcome_response(request: ApiRequest, outcome: Any) -> Response:
    """Encode an outcome as JSON or msgpack, according to the ``Accept`` header.

    Raises:
        Refused: with status 404, if the outcome is None.
    """
    if outcome is None:
        raise refused(404, "not found")
    form = MSGPACK if MSGPACK in request.http.headers.get("accept", "") else JSON
    return Response(pack(outcome, form), media_type=form, headers={"Vary": "Accept"})


def view(path: str, kind: type[Command[Any]], summary: str, **defaults: Any) -> None:
    """Register a GET route for a read command.

    Args:
        path: the route's path. Its parameters are fields of the command.
        kind: the command type. Its remaining fields, and the fields of its filter, become query parameters.
            The namespace is always the caller's.
        summary: the route's summary in the OpenAPI document.
        defaults: values for fields that the query omits, overriding the command's own defaults.
    """
    in_path = PATH_FIELD.findall(path)
    hints = get_type_hints(kind, include_extras=True)
    has_filter = "filter" in hints
    query_fields = [
        field for field in msgspec.structs.fields(kind) if field.name not in {*in_path, "namespace", "filter"}
    ]

    async def endpoint(request: ApiRequest) -> Response:
        query = request.http.query_params
        for field in query_fields:
            if field.required and field.name not in query and field.name not in defaults:
                raise errors.InvalidInput(
                    field=field.name, rule="this query parameter is required", rule_is="problem"
                )
        texts = {
            name: request.path_id(name) if name.endswith("_id") else request.path(name) for name in in_path
        }
        texts |= {field.name: query[field.name] for field in query_fields if field.name in query}
        fields = {name: _parse_parameter(name, value, hints[name]) for name, value in texts.items()}
        if "namespace" in hints:
            fields["namespace"] = request.namespace
        if has_filter:
            fields["filter"] = filter_of(request)
        return outcome_response(request, await request.execute(convert_fields(kind, defaults | fields)))

    operation = operation_name(kind)
    endpoint.__name__ = f"view_{operation}"
    endpoint.__doc__ = summary
    parameters = _parameters(query_fields, hints) | (FILTER_QUERY if has_filter else {})
    plain_route("GET", path, operation, returns=_without_none(result_type_of(kind)), query=parameters)(
        endpoint
    )


def filter_of(request: ApiRequest) -> ExecutionFilter:
    """Build the filter that the parameters of ``FILTER_QUERY`` describe.

    Raises:
        InvalidInput: a parameter is invalid.
    """
    query = request.http.query_params
    fields = {
        name: _parse_parameter(name, query[name], hint)
        for name, hint in _CONDITIONS.items()
        if name in query and name != "state"
    }
    if "state" in query:
        fields |= state_condition(query["state"])
    fields["tags"] = tags_to_match(_tags(query.get("tag")), query.get("tenant"))
    return convert_fields(ExecutionFilter, fields)


def _parameters(fields: Iterable[FieldInfo], hints: dict[str, Any]) -> dict[str, Parameter]:
    """Describe the query parameters for the fields of a command or a filter."""
    schemas, parameters = Schemas(Form.PLAIN), {}
    for field in fields:
        description = _DESCRIPTIONS.get(field.name, field.name.removesuffix("_id").replace("_", " "))
        parameters[field.name] = Parameter(
            description, _query_schema(schemas, hints[field.name]), field.required
        )
    return parameters


def _tags(parameter: str | None) -> dict[str, str]:
    """Parse the ``tag`` query parameter, a comma-separated list of ``key=value`` pairs.

    A comma separates two pairs only if a key follows it; otherwise it is part of the value. If the first key
    contains a dot, only keys with a dot are recognised, so a value such as ``cn=a,ou=b`` stays whole.
    """
    if parameter is None:
        return {}
    separator = _BEFORE_DOTTED_KEY if "." in parameter.partition("=")[0] else _BEFORE_ANY_KEY
    pairs = [pair.partition("=") for pair in separator.split(parameter)]
    tags = {key: value for key, equals, value in pairs if equals}
    if len(tags) < len(pairs):
        raise errors.InvalidInput(
            field="tag", value=repr(parameter)[:64], rule="key=value, and each key once"
        )
    return tags


def convert_fields[T](kind: type[T], fields: dict[str, Any], *, strict: bool = True) -> T:
    """Convert a dictionary to a command or document of type ``kind``.

    Raises:
        InvalidInput: the fields are not valid for that type.
    """
    try:
        return msgspec.convert(fields, kind, strict=strict)
    except msgspec.ValidationError as error:
        raise refusal_of(error) from error


def _parse_parameter(name: str, value: str, hint: Any) -> Any:
    """Convert a query parameter to the type ``hint``. The string "null" has no special meaning.

    Raises:
        InvalidInput: the value is not valid for that type.
    """
    value_type = _without_none(hint)
    try:
        return msgspec.convert(value.split(",") if _is_list(hint) else value, value_type, strict=False)
    except msgspec.ValidationError as error:
        _, _, is_secret = unwrap(value_type)
        shown = "<redacted>" if is_secret else value[:64]
        raise errors.InvalidInput(field=name, value=shown, rule=str(error), rule_is="problem") from error


def _without_none(hint: Any) -> Any:
    """Return a type hint with ``None`` removed from its union."""
    members = [member for member in get_args(hint) if member is not NoneType]
    return reduce(or_, members) if NoneType in get_args(hint) else hint


def _is_list(hint: Any) -> bool:
    plain = unwrap(hint)[0]
    return (get_origin(plain) or plain) in _LISTS


def _query_schema(schemas: Schemas, hint: Any) -> dict[str, Any]:
    """Return the JSON Schema of a query parameter. A list is described as a comma-separated string."""
    plain = unwrap(hint)[0]
    if _is_list(hint):
        return {"type": "string"}
    members = [member for member in get_args(plain) if member is not NoneType]
    return schemas.of(members[-1]) if NoneType in get_args(plain) or hint == Since else schemas.of(hint)


FILTER_QUERY: Final = {
    **_parameters(
        (one for one in msgspec.structs.fields(ExecutionFilter) if one.name in _CONDITIONS), _CONDITIONS
    ),
    "tag": text("comma-separated key=value pairs; if any key has no dot, put it first"),
    "tenant": text("only runs of this tenant"),
}
"""The query parameters that filter executions."""
EXECUTION: Final = "/v1/view/executions/{execution_id}"
FLOW: Final = "/v1/view/flows/{flow_id}"

view("/v1/view/executions", ListExecutionSummariesArgs, "List runs, newest first.", with_input=True)
view("/v1/view/counts", CountStatesArgs, "Count runs by state and lane, with the load of each lane.")
view(
    "/v1/view/demand",
    ReadDemandArgs,
    "Count the runs that are running or could start now, in one lane or all.",
)
view("/v1/view/versions", CountVersionsArgs, "Count unfinished runs by handler and version.")
view("/v1/view/reasons", ListFailureReasonsArgs, "Group failures by reason, most frequent first.")
view("/v1/view/tallies", ReadTalliesArgs, "Read how many runs completed and failed in each minute.")
view(
    "/v1/view/kinds",
    ListKindsArgs,
    "List handlers with their failure rates, waiting times and running times.",
)
view("/v1/view/costs", SumCostsArgs, "Add up the costs of runs by the value of the tag named in by.")
view(EXECUTION, DescribeExecutionArgs, "Read the current snapshot of a run.")
view(f"{EXECUTION}/explanation", ExplainExecutionArgs, "Explain why a run is not running.")
view(f"{EXECUTION}/input", ReadExecutionContextArgs, "Read the input and context of a run.")
view(f"{EXECUTION}/inputs", ReadParentResultsArgs, "Read the results of a run's upstream flow members.")
view(f"{EXECUTION}/attempts", ListAttemptsArgs, "List the attempts of a run.")
view(
    f"{EXECUTION}/attempts/{{attempt_index}}/summary",
    ReadSummaryArgs,
    "Read the summary document of an attempt's stream.",
)
view(f"{EXECUTION}/signals", ListSignalsArgs, "List the signals that a run has received.")
view(f"{EXECUTION}/waitpoints", ListPendingWaitpointsArgs, "List the pending waitpoints of a run.")
view(f"{EXECUTION}/journal", ReadJournalArgs, "Read the journal of a run's current generation.")
view(f"{EXECUTION}/events", ListEventsArgs, "Read the history of a run, oldest events first.")
view(f"{EXECUTION}/children", ListChildrenArgs, "List the children of a run, oldest first.")
view(f"{EXECUTION}/cost", ReadCostArgs, "Read the costs of a run, of its steps and of its descendants.")
view("/v1/view/budgets", ListBudgetsArgs, "List budgets with their spent and reserved amounts.")
view("/v1/view/budgets/{budget_id}/top", ListTopSpendersArgs, "List the top spenders of a budget.")
view("/v1/view/inbox", ListQuestionsArgs, "List open questions and approvals, earliest deadline first.")
view("/v1/view/suspended", ListSuspendedArgs, "List suspended runs, earliest deadline first.")
view("/v1/view/expired-leases", ListExpiredLeasesArgs, "List expired leases, oldest first.")
view("/v1/view/flows", ListFlowsArgs, "List flows.")
view("/v1/view/recent-flows", ListRecentFlowsArgs, "List flows, newest first.")
view(f"{FLOW}/graph", ReadFlowGraphArgs, "Read all members and edges of a flow.")
view(FLOW, DescribeFlowArgs, "Read the current snapshot of a flow.")
view(f"{FLOW}/members", ListFlowMembersArgs, "List the members of a flow.")
view(f"{FLOW}/edges/{{edge_id}}", DescribeEdgeArgs, "Read one edge of a flow.")
view("/v1/view/lanes", ListLanesArgs, "List lanes and their states.")
view("/v1/view/workers", ListWorkersArgs, "List workers.", count_leases=True)
view("/v1/view/quotas", ListQuotaPoliciesArgs, "List quota policies with their limits and overrides.")
view("/v1/view/quotas/{quota_policy_id}", ReadQuotaPolicyLimitsArgs, "Read a quota policy.")
view("/v1/view/quotas/{quota_policy_id}/keys", ListQuotaKeysArgs, "List the busiest keys of a quota policy.")
view("/v1/view/keys", ListWaitpointHmacKidsArgs, "List the ids of the keys that sign waitpoint tokens.")


@plain_route(
    "GET",
    f"{FLOW}/members/{{execution_id}}/edges",
    "list_edges",
    returns=EdgeList,
    query={
        "direction": Parameter(
            "in (the default) for incoming edges, out for outgoing edges",
            {"type": "string", "enum": ["in", "out"]},
        )
    },
)
async def view_edges(request: ApiRequest) -> Response:
    """List the incoming or outgoing edges of a flow member."""
    member, direction = request.path_id("execution_id"), request.query("direction") or "in"
    if direction not in ("in", "out"):
        raise errors.InvalidInput(field="direction", value=repr(direction[:64]), rule="in or out")
    side = IncomingEdges(to_node=member) if direction == "in" else OutgoingEdges(from_node=member)
    command = ListEdgesArgs(flow_id=request.path_id("flow_id"), direction=side)
    return outcome_response(request, await request.execute(command))


@plain_route(
    "GET",
    "/v1/view/events",
    "tail_events",
    returns=EventsPage,
    query={
        **LOG_QUERY,
        "after": text("the next_cursor of the previous page; defaults to the oldest stored event"),
        "limit": whole_number("maximum number of events", 1, PAGE_ROWS_MAX),
    },
)
async def view_events(request: ApiRequest) -> Response:
    """Read the event log from a cursor. The end is reached when next_cursor stops changing."""
    command = replace(events_command(request), limit=request.query_number("limit", PAGE_ROWS, PAGE_ROWS_MAX))
    after = request.query("after") or FROM_START
    return outcome_response(request, await request.execute(replace(command, after=after)))
