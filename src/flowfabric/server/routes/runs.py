"""Submitting and waiting in one request, for whoever has nothing but HTTP.

The server mints ids, partitions and times; a client says what is to be done and with what. Inputs
and results are plain JSON values where they are JSON, and base64 where they are bytes.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Unpack

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.flow_documents import FlowDocument, build_flow
from flowfabric.client.runs import ENDED, SAFETY_POLL_MS
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.codec import JSON, Unencodable
from flowfabric.contracts.check import check
from flowfabric.contracts.declarations import HandlerDeclaration, ListDeclarationsArgs
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionDuplicate
from flowfabric.contracts.flows import FlowExists
from flowfabric.contracts.ids import DurationMs, Tags
from flowfabric.contracts.policy import policy_from_builtins
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import PublicState
from flowfabric.core.payload_marks import without_class_tags
from flowfabric.core.rules.declarations import require_fitting_input
from flowfabric.engine.notifications.topics import ended_topic
from flowfabric.server.problems import Refused
from flowfabric.server.routing import DATA_BODY_BYTES, plain_route, whole_number

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.server.request import Call

WAIT_MS_MAX: Final = 30_000
RUNS_MAX: Final = 1_000
WAIT: Final = {"wait_ms": whole_number("how long to wait for the run to end", 0, WAIT_MS_MAX)}


class RunDocument(msgspec.Struct, forbid_unknown_fields=True):
    """What is to be done: the kind, the input, and what else there is to say."""

    kind: str
    input: Any = None
    input_base64: bytes | None = None
    """Instead of ``input``, for a handler that takes bytes."""
    lane: str | None = None
    priority: int | None = None
    idempotency_key: str | None = None
    delay_ms: DurationMs | None = None
    execution_deadline_at: int | None = None
    tags: Tags | None = None
    policy: dict[str, Any] | None = None
    budgets: list[str] | None = None
    quota: str | None = None
    quota_key: str | None = None
    key_window_ms: DurationMs | None = None


class RunAnswer(msgspec.Struct):
    """A run: what was submitted, how it stands, and its result once there is one."""

    execution_id: str
    public_state: str
    duplicate: bool = False
    result: Any = None
    """Of a run that has completed, if it is JSON."""
    result_base64: bytes | None = None
    """Instead of it, if it is not."""
    failure_reason: str = ""
    failure_category: str = ""
    cancellation_reason: str = ""
    progress_pct: int | None = None
    progress_message: str | None = None
    attempts: int = 0
    completed_at: int | None = None


class ManyRuns(msgspec.Struct, forbid_unknown_fields=True):
    """Runs to submit together."""

    runs: list[RunDocument]


class Submitted(msgspec.Struct, omit_defaults=True):
    """What became of one of many submissions: the run, or a status with the problem."""

    status: int
    execution_id: str = ""
    duplicate: bool = False
    problem: dict[str, Any] | None = None


class ManySubmitted(msgspec.Struct):
    """What became of many submissions, in their order."""

    answers: list[Submitted]


class GraphAnswer(msgspec.Struct):
    """A flow that was submitted, or would have been, with the executions of its members by name."""

    flow_id: str
    members: dict[str, str]
    duplicate: bool = False
    valid: bool = True


class GraphDocument(FlowDocument, forbid_unknown_fields=True, kw_only=True):
    """A flow to submit as a whole."""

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
async def submit_run(call: Call) -> Response:
    """Submit a run, and wait for its end if asked to."""
    command = await _creation(call, await call.document(RunDocument))
    _ready_to_wait(call)  # whoever cannot wait is told so before anything is submitted
    outcome = await call.execute(command)
    duplicate = isinstance(outcome, ExecutionDuplicate)
    view = await _awaited(call, outcome.execution_id)
    return call.answer(_answer(view, duplicate=duplicate), 200 if duplicate else 201)


@plain_route("GET", "/v1/runs/{execution_id}", "read_run", answers=RunAnswer, query=WAIT)
async def read_run(call: Call) -> Response:
    """Read how a run stands, and wait for its end if asked to."""
    return call.answer(_answer(await _awaited(call, call.path_id("execution_id"))))


@plain_route(
    "POST",
    "/v1/runs/batch",
    "create_execution",
    body=ManyRuns,
    answers=ManySubmitted,
    body_bytes_max=DATA_BODY_BYTES,
)
async def submit_runs(call: Call) -> Response:
    """Submit many runs; each has its own outcome or problem, in the same order."""
    asked = (await call.document(ManyRuns)).runs
    if len(asked) > RUNS_MAX:
        raise errors.InvalidInput(field="runs", rule=f"at most {RUNS_MAX} runs")
    commands = [await _creation(call, document, position) for position, document in enumerate(asked)]
    outcomes = await call.engine.execute_many(commands, namespace=call.namespace, actor=call.principal.name)
    answers = []
    for outcome in outcomes:
        if isinstance(outcome, Exception):  # never raised: the runs beside it may have been submitted
            problem = call.report(outcome, "a submission", log_known=False)
            answers.append(Submitted(problem.status, problem=problem.body))
        else:
            duplicate = isinstance(outcome, ExecutionDuplicate)
            answers.append(Submitted(200 if duplicate else 201, outcome.execution_id, duplicate))
    return call.answer(ManySubmitted(answers))


@plain_route(
    "POST",
    "/v1/graphs",
    "submit_flow",
    body=GraphDocument,
    statuses={200: GraphAnswer, 201: GraphAnswer},
    query={"validate": whole_number("1: validate the flow without submitting it", 0, 1)},
    body_bytes_max=DATA_BODY_BYTES,
)
async def submit_graph(call: Call) -> Response:
    """Submit a flow as a whole: members by name, and what each comes after."""
    document = await call.document(GraphDocument)
    key = _key_of(call, document.idempotency_key)
    try:
        flow = build_flow(document, call.principal.name)
        submissions = Submissions({}, call.own_namespace)
        command, ids = await flow.command(call.engine, submissions, key)
    except errors.FlowFabricError:
        raise
    except (ValueError, TypeError) as error:
        raise errors.InvalidInput(field="body", rule=str(error)[:1_000]) from error
    if call.query_number("validate", 0, 1):
        check(command)
        await _require_fitting_inputs(call, command.executions)
        return call.answer(GraphAnswer("", dict.fromkeys(ids, "")))
    outcome = await call.execute(command)
    duplicate = isinstance(outcome, FlowExists)
    answer = GraphAnswer(outcome.flow_id, ids, duplicate=duplicate)
    return call.answer(answer, 200 if duplicate else 201)


async def _require_fitting_inputs(call: Call, members: Sequence[CreateExecutionArgs]) -> None:
    """Check inputs as a submission would, without one."""
    in_force: dict[str, list[HandlerDeclaration]] = {}
    for member in members:
        if (kind := member.execution_kind) not in in_force:
            page = await call.execute_unseen(ListDeclarationsArgs(namespace=member.namespace, kind=kind))
            in_force[kind] = [one.declaration for one in page.declarations if one.is_served or one.is_current]
        if in_force[kind]:
            require_fitting_input(in_force[kind], member)


def _key_of(call: Call, key: str | None, place: int = 0) -> str | None:
    """The idempotency key of a submission: its own, or else one that stands for the request.

    So a request that is sent again under the same id submits nothing twice, though the ids of runs are
    new each time. The name of the token is part of it: clients choose their ids without knowing of
    each other.
    """
    if key is not None or not call.request_id:
        return key
    name = call.principal.name
    asked = f"{call.route.path}:{len(name)}:{name}{call.request_id}"
    return f"request:{hashlib.sha256(asked.encode()).hexdigest()}/{place}"


async def _creation(call: Call, document: RunDocument, position: int = 0) -> CreateExecutionArgs:
    """The command that submits a run."""
    if document.input is not None and document.input_base64 is not None:
        raise errors.InvalidInput(field="input", rule="one of input and input_base64")
    command = await submission_of(
        call,
        document,
        document.input if document.input_base64 is None else document.input_base64,
        idempotency_key=_key_of(call, document.idempotency_key, position),
        delay=None if document.delay_ms is None else document.delay_ms / 1_000,
        policy=policy_from_builtins(document.policy),
        key_window=None if document.key_window_ms is None else document.key_window_ms / 1_000,
        creator=call.principal.name,
    )
    return msgspec.structs.replace(command, execution_deadline_at=document.execution_deadline_at)


async def submission_of(
    call: Call, document: Any, value: Any, **options: Unpack[SubmitOptions]
) -> CreateExecutionArgs:
    """The command that submits a value, as the document of a run or of a schedule says."""
    for name in ("lane", "priority", "tags", "budgets", "quota", "quota_key"):
        options[name] = getattr(document, name)
    submissions = Submissions({}, call.own_namespace)
    try:
        [command] = await submissions.creations(call.engine, document.kind, [value], options)
    except Unencodable as error:
        raise errors.InvalidInput(field="input", rule=str(error)) from error
    return command


async def _awaited(call: Call, execution_id: str) -> RunView:
    """The run as it stands when it has ended, when the time is over, or when the server ends.

    A submission is answered all the same, also if its token ends: it must not be submitted again.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _ready_to_wait(call) / 1_000
    with call.engine.notifier.subscribe(ended_topic(execution_id)) as changes:
        while True:
            view = await call.execute(ReadRunArgs(execution_id=execution_id))
            left_ms = (deadline - loop.time()) * 1_000
            if view.public_state in ENDED or left_ms <= 0 or call.service.closing:
                return view
            try:
                await call.wait_for(changes.wait(min(left_ms, SAFETY_POLL_MS)))
            except Refused:
                if call.service.closing or call.route.method == "POST":
                    return view
                raise


def _ready_to_wait(call: Call) -> int:
    """How long to wait, in milliseconds. The request has its place among those that wait then.

    Raises:
        Refused: there is no such place, or the time is none.
    """
    wait_ms = call.query_number("wait_ms", 0, WAIT_MS_MAX)
    if wait_ms:
        call.slot.wait()
    return wait_ms


def _answer(view: RunView, *, duplicate: bool = False) -> RunAnswer:
    answer = RunAnswer(
        execution_id=view.execution_id,
        public_state=view.public_state,
        duplicate=duplicate,
        failure_reason=view.failure_reason,
        failure_category=view.failure_category,
        cancellation_reason=view.cancellation_reason,
        progress_pct=view.progress_pct,
        progress_message=view.progress_message,
        attempts=view.total_attempt_count,
        completed_at=view.completed_at,
    )
    if view.public_state is PublicState.COMPLETED and view.result is not None:
        answer.result_base64 = view.result
        if view.result_encoding in (None, JSON):
            with suppress(ValueError, msgspec.DecodeError, RecursionError):  # NaN, or another client's bytes
                answer.result, answer.result_base64 = (
                    msgspec.json.decode(without_class_tags(view.result)),
                    None,
                )
    return answer
