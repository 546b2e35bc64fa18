"""Looking at everything with plain GET requests, in JSON with base64 or in msgpack.

Every row is a read of the contracts: what is in the path and in the query are the fields of its
command, and the answer is its outcome. What is not there is 404.
"""

from __future__ import annotations

import re
from functools import reduce
from operator import or_
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.children import ListChildrenArgs
from flowfabric.contracts.counts import CountStatesArgs, CountVersionsArgs, ListFailureReasonsArgs
from flowfabric.contracts.events import FROM_START, EventsPage, ListEventsArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.filters import ExecutionFilter, Since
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
from flowfabric.contracts.spending import ListBudgetsArgs, ListTopSpendersArgs, ReadCostArgs
from flowfabric.contracts.streams import ReadSummaryArgs
from flowfabric.contracts.suspensions import ListPendingWaitpointsArgs
from flowfabric.contracts.tallies import ReadTalliesArgs
from flowfabric.contracts.workers import ListWorkersArgs
from flowfabric.core.registry import result_type_of
from flowfabric.engine.layers import operation_name
from flowfabric.server.problems import refused
from flowfabric.server.routes.live import LOG_QUERY, log_asked
from flowfabric.server.routing import CURSOR, PATH_FIELD, Parameter, plain_route, text, whole_number

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.server.request import Call

T = TypeVar("T")

_BEFORE_DOTTED_KEY: Final = re.compile(r",(?=\w+\.[\w.-]+=)")
_BEFORE_ANY_KEY: Final = re.compile(r",(?=[\w.-]+=)")
_LISTS: Final = (frozenset, tuple)
PAGE_ROWS: Final = 100
_MEANINGS: Final = {
    "cursor": CURSOR.summary,
    "limit": "maximum number of rows",
    "since": "a duration before now, such as 6h, a time in ISO 8601, or milliseconds since 1970",
    "changed_after": "like since, but applied to the latest state change",
    "reason": "a substring of the reason",
    "families": "comma-separated event families",
}
"""What query parameters mean whose names do not say it."""


def answered(call: Call, outcome: Any) -> Response:
    """The outcome of a read.

    Raises:
        Refused: there is no such thing.
    """
    if outcome is None:
        raise refused(404, "not found")
    form = MSGPACK if MSGPACK in call.request.headers.get("accept", "") else JSON
    return Response(pack(outcome, form), media_type=form, headers={"Vary": "Accept"})


def view(path: str, kind: type[Command[Any]], summary: str, **defaults: Any) -> None:
    """Register a GET route for a read.

    Args:
        path: where; what is in braces are fields of the command.
        kind: the command. Its other fields are query parameters, as are those of its filter; the
            namespace is the caller's.
        summary: what is seen.
        defaults: values of fields that the query leaves out, where they are not the command's own.
    """
    in_path = PATH_FIELD.findall(path)
    hints = get_type_hints(kind, include_extras=True)
    asked = [field for field in msgspec.structs.fields(kind) if field.name not in {*in_path, "namespace"}]
    conditions = get_type_hints(ExecutionFilter, include_extras=True) if "filter" in hints else {}
    if conditions:
        hints |= conditions
        asked += msgspec.structs.fields(ExecutionFilter)
        asked = [field for field in asked if field.name not in ("filter", "tags")]

    async def answer(call: Call) -> Response:
        query = call.request.query_params
        texts = {name: call.path_id(name) if name.endswith("_id") else call.path(name) for name in in_path}
        texts |= {field.name: query[field.name] for field in asked if field.name in query}
        fields = {name: _read(name, value, hints[name]) for name, value in texts.items()}
        if "namespace" in hints:
            fields["namespace"] = call.namespace
        if conditions:
            fields["filter"] = {name: fields.pop(name) for name in conditions if name in fields}
            fields["filter"]["tags"] = _tags(query.get("tag"))
        return answered(call, await call.execute(made(kind, defaults | fields)))

    operation = operation_name(kind)
    answer.__name__ = f"view_{operation}"
    answer.__doc__ = summary
    schemas, parameters = Schemas(Form.PLAIN), {}
    for field in asked:
        meaning = _MEANINGS.get(field.name, field.name.removesuffix("_id").replace("_", " "))
        parameters[field.name] = Parameter(meaning, _query_schema(schemas, hints[field.name]), field.required)
    if conditions:
        parameters["tag"] = text("comma-separated key=value pairs; if any key has no dot, put it first")
    plain_route("GET", path, operation, answers=_present(result_type_of(kind)), query=parameters)(answer)


def _tags(given: str | None) -> dict[str, str]:
    """The tags of a query. A comma belongs to a value unless a key follows it.

    If the first key has a dot, only dotted keys count, so that a value such as ``cn=a,ou=b`` stays whole.
    """
    if given is None:
        return {}
    separator = _BEFORE_DOTTED_KEY if "." in given.partition("=")[0] else _BEFORE_ANY_KEY
    pairs = [one.partition("=") for one in separator.split(given)]
    tags = {key: value for key, equals, value in pairs if equals}
    if len(tags) < len(pairs):
        raise errors.InvalidInput(field="tag", value=repr(given)[:64], rule="key=value, and each key once")
    return tags


def made(kind: type[T], fields: dict[str, Any], *, strict: bool = True) -> T:
    """The command or document with these fields.

    Raises:
        InvalidInput: they do not describe one.
    """
    try:
        return msgspec.convert(fields, kind, strict=strict)
    except msgspec.ValidationError as error:
        raise refusal_of(error) from error


def _read(name: str, value: str, hint: Any) -> Any:
    """The value of a query parameter; the word null is text like any other.

    Raises:
        InvalidInput: it is no such value.
    """
    wanted = _present(hint)
    try:
        return msgspec.convert(value.split(",") if _is_list(hint) else value, wanted, strict=False)
    except msgspec.ValidationError as error:
        raise errors.InvalidInput(field=name, value=value[:64], rule=str(error)) from error


def _present(hint: Any) -> Any:
    """What a value is when it is there."""
    members = [member for member in get_args(hint) if member is not NoneType]
    return reduce(or_, members) if NoneType in get_args(hint) else hint


def _is_list(hint: Any) -> bool:
    plain = unwrap(hint)[0]
    return (get_origin(plain) or plain) in _LISTS


def _query_schema(schemas: Schemas, hint: Any) -> dict[str, Any]:
    """The schema of a query parameter: of a scalar, or of several with commas between."""
    plain = unwrap(hint)[0]
    if _is_list(hint):
        return {"type": "string"}
    members = [member for member in get_args(plain) if member is not NoneType]
    return schemas.of(members[-1]) if NoneType in get_args(plain) or hint == Since else schemas.of(hint)


EXECUTION: Final = "/v1/view/executions/{execution_id}"
FLOW: Final = "/v1/view/flows/{flow_id}"

view("/v1/view/executions", ListExecutionSummariesArgs, "List executions, newest first.", with_input=True)
view("/v1/view/counts", CountStatesArgs, "Count executions by state and lane, with the load of each lane.")
view("/v1/view/versions", CountVersionsArgs, "Count unfinished executions by kind and version.")
view("/v1/view/reasons", ListFailureReasonsArgs, "Group failures by reason, most frequent first.")
view("/v1/view/tallies", ReadTalliesArgs, "Read how many executions completed and failed in each minute.")
view(EXECUTION, DescribeExecutionArgs, "Read the current snapshot of an execution.")
view(f"{EXECUTION}/explanation", ExplainExecutionArgs, "Explain why an execution is not running.")
view(f"{EXECUTION}/input", ReadExecutionContextArgs, "Read the input and context of an execution.")
view(
    f"{EXECUTION}/inputs", ReadParentResultsArgs, "Read the results of an execution's upstream flow members."
)
view(f"{EXECUTION}/attempts", ListAttemptsArgs, "List the attempts of an execution.")
view(
    f"{EXECUTION}/attempts/{{attempt_index}}/summary",
    ReadSummaryArgs,
    "Read the summary document of an attempt's stream.",
)
view(f"{EXECUTION}/signals", ListSignalsArgs, "List the signals that an execution has received.")
view(f"{EXECUTION}/waitpoints", ListPendingWaitpointsArgs, "List the pending waitpoints of an execution.")
view(f"{EXECUTION}/journal", ReadJournalArgs, "Read the journal of an execution's current generation.")
view(f"{EXECUTION}/events", ListEventsArgs, "Read the history of an execution, oldest events first.")
view(f"{EXECUTION}/children", ListChildrenArgs, "List the children of an execution, oldest first.")
view(f"{EXECUTION}/cost", ReadCostArgs, "Read the cost of an execution, its steps and its descendants.")
view("/v1/view/budgets", ListBudgetsArgs, "List budgets with their spent and reserved amounts.")
view("/v1/view/budgets/{budget_id}/top", ListTopSpendersArgs, "List the top spenders of a budget.")
view("/v1/view/inbox", ListQuestionsArgs, "List open questions and approvals, earliest deadline first.")
view("/v1/view/suspended", ListSuspendedArgs, "List suspended executions, earliest deadline first.")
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
    answers=EdgeList,
    query={
        "direction": Parameter(
            "in (the default) for incoming edges, out for outgoing edges",
            {"type": "string", "enum": ["in", "out"]},
        )
    },
)
async def view_edges(call: Call) -> Response:
    """List the edges before or behind a member of a flow."""
    member, direction = call.path_id("execution_id"), call.query("direction") or "in"
    if direction not in ("in", "out"):
        raise errors.InvalidInput(field="direction", value=repr(direction[:64]), rule="in or out")
    side = IncomingEdges(to_node=member) if direction == "in" else OutgoingEdges(from_node=member)
    asked = ListEdgesArgs(flow_id=call.path_id("flow_id"), direction=side)
    return answered(call, await call.execute(asked))


@plain_route(
    "GET",
    "/v1/view/events",
    "tail_events",
    answers=EventsPage,
    query={
        **LOG_QUERY,
        "after": text("the next_cursor of the previous page; defaults to the oldest stored event"),
        "limit": whole_number("maximum number of events", 1, PAGE_ROWS_MAX),
    },
)
async def view_events(call: Call) -> Response:
    """Read the log of events from a place on; it ends where next_cursor stays the same."""
    asked = replace(log_asked(call), limit=call.query_number("limit", PAGE_ROWS, PAGE_ROWS_MAX))
    after = call.query("after") or FROM_START
    return answered(call, await call.execute(replace(asked, after=after)))
