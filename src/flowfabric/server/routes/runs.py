"""Routes that submit runs and flows and wait for results, for clients that have only plain HTTP.

The server generates ids, partitions and timestamps, so a client sends just the kind and the input. JSON
inputs and results appear as JSON values, and binary ones as base64.
"""

import asyncio
import hashlib
from typing import Any, Final, Literal

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.documents import NO_VALUE, RunAnswer, given_call, given_json, run_document
from flowfabric.client.flow_documents import FlowDocument, build_flow, malformed_member
from flowfabric.client.options import document_values, submit_options
from flowfabric.client.runs import ENDED, SAFETY_POLL_MS
from flowfabric.client.submissions import Submissions, with_ascending_ids
from flowfabric.contracts.budgets import AmountByDimension
from flowfabric.contracts.check import check
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionDuplicate
from flowfabric.contracts.flows import FlowExists, SubmitFlowArgs
from flowfabric.contracts.ids import DurationMs, RunTags
from flowfabric.contracts.member_errors import name_member
from flowfabric.contracts.overlap import OverlapPolicy
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.core.commands import CheckFlowArgs
from flowfabric.core.topics import ended_topic
from flowfabric.server.permissions import as_principal
from flowfabric.server.problems import Refused
from flowfabric.server.request import ApiRequest
from flowfabric.server.routing import DATA_BODY_BYTES, plain_route, whole_number

WAIT_MS_MAX: Final = 30_000
RUNS_MAX: Final = 1_000
WAIT: Final = {"wait_ms": whole_number("how long to wait for the run to end", 0, WAIT_MS_MAX)}


class RunDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A run to submit: its handler name, its input and the submission options."""

    kind: str
    input: msgspec.Raw = NO_VALUE
    input_base64: bytes | None = None
    """Binary input, used instead of ``input`` for a handler that takes bytes."""
    lane: str | None = None
    priority: int | None = None
    idempotency_key: str | None = None
    delay_ms: DurationMs | None = None
    execution_deadline_at: int | None = None
    tags: RunTags | None = None
    policy: dict[str, Any] | None = None
    budgets: list[str] | None = None
    quota: str | None = None
    quota_key: str | None = None
    lock: str | None = None
    on_failure: str | None = None
    overlap: Literal["queue", "skip", "cancel"] | OverlapPolicy | None = None
    key_window_ms: DurationMs | None = None
    limits: AmountByDimension | None = None
    arguments: msgspec.Raw = NO_VALUE
    """An object of the handler's arguments by name, used instead of ``input``."""
    places: int | None = None
    tenant: str | None = None


class ManyRuns(msgspec.Struct, forbid_unknown_fields=True):
    """A batch of runs to submit."""

    runs: list[RunDocument]


class Submitted(msgspec.Struct, omit_defaults=True):
    """The outcome of one submission in a batch: a run id, or an HTTP status and an error."""

    status: int
    execution_id: str = ""
    duplicate: bool = False
    problem: dict[str, Any] | None = None


class ManySubmitted(msgspec.Struct):
    """The outcomes of a batch of submissions, in request order."""

    answers: list[Submitted]


class GraphAnswer(msgspec.Struct):
    """A submitted or validated flow, with the run id of each member by name."""

    flow_id: str
    members: dict[str, str]
    duplicate: bool = False
    valid: bool = True


class GraphDocument(FlowDocument, forbid_unknown_fields=True, kw_only=True):
    """A complete flow to submit in one request."""

    idempotency_key: str | None = None


@plain_route(
    "POST",
    "/v1/runs",
    "create_execution",
    body=RunDocument,
    statuses={200: RunAnswer, 201: RunAnswer},
    query=WAIT,
    body_bytes_max=DATA_BODY_BYTES,
)
async def submit_run(request: ApiRequest) -> Response:
    """Submit a run, and optionally wait for it to end."""
    command = await _creation(request, await request.document(RunDocument))
    # Take a waiting request's permit first, so that nothing is submitted if no such permit is free.
    prepare_wait(request)
    outcome = await request.execute(command)
    duplicate = isinstance(outcome, ExecutionDuplicate)
    view = await wait_for_run(request, outcome.execution_id)
    return request.respond(run_document(view, duplicate=duplicate), 200 if duplicate else 201)


@plain_route(
    "POST",
    "/v1/runs/batch",
    "create_execution",
    body=ManyRuns,
    returns=ManySubmitted,
    body_bytes_max=DATA_BODY_BYTES,
)
async def submit_runs(request: ApiRequest) -> Response:
    """Submit a batch of runs. Each gets its own outcome or error, in request order."""
    documents = (await request.document(ManyRuns)).runs
    if len(documents) > RUNS_MAX:
        raise errors.InvalidInput(field="runs", rule=f"at most {RUNS_MAX} runs")
    commands = [await _creation(request, document, position) for position, document in enumerate(documents)]
    outcomes = await request.engine.execute_many(
        with_ascending_ids(commands), namespace=request.namespace, actor=request.principal.name
    )
    replies = []
    for outcome in outcomes:
        if isinstance(outcome, Exception):
            # Report the error in this run's reply instead of raising it, because other runs in the batch may
            # have been submitted.
            problem = request.report(outcome, "a submission", log_known=False)
            replies.append(Submitted(problem.status, problem=problem.body))
        else:
            duplicate = isinstance(outcome, ExecutionDuplicate)
            replies.append(Submitted(200 if duplicate else 201, outcome.execution_id, duplicate))
    return request.respond(ManySubmitted(replies))


@plain_route(
    "POST",
    "/v1/graphs",
    "submit_flow",
    body=GraphDocument,
    statuses={200: GraphAnswer, 201: GraphAnswer},
    query={"validate": whole_number("if 1, validate the flow without submitting it", 0, 1)},
    body_bytes_max=DATA_BODY_BYTES,
)
async def submit_graph(request: ApiRequest) -> Response:
    """Submit a complete flow: its named members and their dependencies."""
    try:
        document = await request.document(GraphDocument)
    except errors.InvalidInput as error:
        name_member(error, malformed_member(request.received_body, error))
        raise
    key = _idempotency_key(request, document.idempotency_key)
    try:
        flow = build_flow(document, request.principal.name)
        submissions = Submissions({}, request.own_namespace)
        command, ids = await flow.command(request.engine, submissions, key)
    except errors.FlowFabricError:
        raise
    except (ValueError, TypeError) as error:
        # Programs may compare the rule, so only the message names the member.
        message, rule = f"body is not valid: {str(error)[:1_000]}.", str(error.__cause__ or error)[:1_000]
        raise errors.InvalidInput(message, field="body", rule=rule) from error
    if request.query_number("validate", 0, 1):
        check(submission := as_principal(request.principal, command))
        assert isinstance(submission, SubmitFlowArgs)
        exists = isinstance(await request.execute_internal(CheckFlowArgs(submission=submission)), FlowExists)
        return request.respond(GraphAnswer("", dict.fromkeys(ids, ""), duplicate=exists))
    outcome = await request.execute(command)
    duplicate = isinstance(outcome, FlowExists)
    answer = GraphAnswer(outcome.flow_id, ids, duplicate=duplicate)
    return request.respond(answer, 200 if duplicate else 201)


def _idempotency_key(request: ApiRequest, key: str | None, position: int = 0) -> str | None:
    """Return ``key`` if it is given, or otherwise an idempotency key derived from the request id, if any.

    With the derived key, a retried request submits nothing twice, although the server generates new execution
    ids for it. The derived key includes the token's name, because different clients may choose the same
    request id.
    """
    if key is not None or not request.request_id:
        return key
    name = request.principal.name
    identity = f"{request.route.path}:{len(name)}:{name}{request.request_id}"
    return f"request:{hashlib.sha256(identity.encode()).hexdigest()}/{position}"


async def _creation(request: ApiRequest, document: RunDocument, position: int = 0) -> CreateExecutionArgs:
    """Build the command that creates the execution for a run document."""
    value = given_call(given_input(document.input, document.input_base64), document.arguments)
    values = document_values(document, "run")
    values["idempotency_key"] = _idempotency_key(request, document.idempotency_key, position)
    values["creator"] = request.principal.name
    # This document's deadline is a timestamp, which may be beyond the range of a datetime.
    deadline_at = values.pop("deadline")
    submissions = Submissions({}, request.own_namespace)
    [command] = await submissions.creations(request.engine, document.kind, [value], submit_options(values))
    return msgspec.structs.replace(command, execution_deadline_at=deadline_at)


def given_input(text: msgspec.Raw, data: bytes | None) -> msgspec.Raw | bytes | None:
    """Return a document's ``input`` or its ``input_base64``.

    Raises:
        InvalidInput: the document has both, or its ``input`` is invalid.
    """
    value = given_json(text)
    if value is not None and data is not None:
        raise errors.InvalidInput(field="input", rule="one of input and input_base64")
    return value if data is None else data


async def wait_for_run(request: ApiRequest, execution_id: str, *, with_input: bool = False) -> RunView:
    """Wait until a run ends, ``wait_ms`` elapses or the server stops, and return the run's current view.

    A request that has just submitted the run gets a normal response even if its token becomes invalid during
    the wait. An error response could make the client submit the run again.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + prepare_wait(request) / 1_000
    with request.engine.notifier.subscribe(ended_topic(execution_id)) as changes:
        while True:
            view = await request.execute(ReadRunArgs(execution_id=execution_id, with_input=with_input))
            remaining_ms = (deadline - loop.time()) * 1_000
            if view.public_state in ENDED or remaining_ms <= 0 or request.service.closing:
                return view
            try:
                await request.wait_for(changes.wait_or_poll(SAFETY_POLL_MS, remaining_ms))
            except Refused:
                if request.service.closing or request.route.method == "POST":
                    return view
                raise


def prepare_wait(request: ApiRequest) -> int:
    """Return the ``wait_ms`` query parameter. Unless it is zero, take a permit for a waiting request.

    Raises:
        Refused: ``wait_ms`` is invalid, or the limit on waiting requests has been reached.
    """
    wait_ms = request.query_number("wait_ms", 0, WAIT_MS_MAX)
    if wait_ms:
        request.permit.wait()
    return wait_ms
