"""Every operation over HTTP: one at a time, many at once, and waiting for something to do.

Bodies are msgpack or JSON with bytes in base64; the answer has the form of the question.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from starlette.responses import Response

import flowfabric.contracts
from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.events import TailEventsArgs
from flowfabric.contracts.flows import CancelFlowArgs
from flowfabric.contracts.ids import OPERATOR_OVERRIDE
from flowfabric.contracts.leases import ClaimBatchArgs, ClaimBatchResult
from flowfabric.contracts.packed import JSON, MSGPACK, pack
from flowfabric.contracts.streams import TailFramesArgs
from flowfabric.engine.layers import operation_name
from flowfabric.engine.notifications.topics import EVENTS
from flowfabric.server.auth import Role
from flowfabric.server.live.changes import ChangeSource
from flowfabric.server.live.response import EVENT_STREAM
from flowfabric.server.permissions import as_principal, roles_for
from flowfabric.server.problems import Refused, refused
from flowfabric.server.routes.live import followed
from flowfabric.server.routing import DATA_BODY_BYTES, plain_route, route, text, whole_number

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterable

    from flowfabric.server.request import Call


R = TypeVar("R")

COMMANDS_MAX: Final = 256
WAITING: Final = (TailFramesArgs, TailEventsArgs, CancelFlowArgs)
"""Commands that may wait for something to happen."""
WAIT_MS_MAX: Final = 30_000


class Asked(msgspec.Struct, forbid_unknown_fields=True):
    """One command of a request with many."""

    operation: str
    command: msgspec.Raw
    request_id: str | None = None


class ManyAsked(msgspec.Struct, forbid_unknown_fields=True):
    """Commands that are carried out together; each has its own answer."""

    commands: list[Asked]


class Told(msgspec.Struct, omit_defaults=True):
    """One answer: an outcome, or a status with the problem."""

    outcome: Any = msgspec.UNSET
    status: int = 200
    problem: dict[str, Any] = {}


class ManyTold(msgspec.Struct):
    """The answers to many commands, in their order."""

    answers: list[Told]


@cache
def operations() -> dict[str, type[Command[Any]]]:
    """Every operation that can be asked for, by its name."""
    return {
        operation_name(kind): kind
        for _, kind in inspect.getmembers(flowfabric.contracts, inspect.isclass)
        if issubclass(kind, Command) and kind is not Command
    }


@plain_route(
    "POST",
    "/v1/commands/{operation}",
    None,
    roles=Role,
    answers=Any,
    path_operations=operations,
    body_bytes_max=DATA_BODY_BYTES,
)
async def execute_command(call: Call) -> Response:
    """Carry out one operation: the body is its command, the answer its outcome."""
    kind, form = _permitted(call, call.path("operation")), _form_of(call)
    command = _command_of(call, kind, await call.raw_body(), form)
    outcome = await _answer_of(call, call.execute(command), [command])
    return Response(pack(outcome, form), media_type=form)


@plain_route(
    "POST", "/v1/commands", None, roles=Role, body=ManyAsked, answers=ManyTold, body_bytes_max=DATA_BODY_BYTES
)
async def execute_commands(call: Call) -> Response:
    """Carry out many operations; each has its own outcome or problem, in the same order."""
    form = _form_of(call)
    asked = call.unpacked(await call.raw_body(), ManyAsked, form)
    if len(asked.commands) > COMMANDS_MAX:
        raise errors.InvalidInput(field="commands", rule=f"at most {COMMANDS_MAX} commands")
    commands: dict[int, Command[Any]] = {}
    outcomes: dict[int, Any] = {}
    for position, one in enumerate(asked.commands):
        try:
            commands[position] = _command_of(call, _permitted(call, one.operation), one.command, form)
        except Refused:
            outcomes[position] = errors.InvalidInput(
                field="operation", value=one.operation[:64], rule="a known operation"
            )
        except errors.FlowFabricError as error:
            outcomes[position] = error

    # The digest keeps the id of each command short, however long that of the request is.
    digest = call.request_id and hashlib.sha256(call.request_id.encode()).hexdigest()
    ids = [
        asked.commands[position].request_id or (digest and f"{digest}/{position}") for position in commands
    ]
    work = call.engine.execute_many(
        list(commands.values()), request_ids=ids, namespace=call.namespace, actor=call.principal.name
    )
    outcomes.update(zip(commands, await _answer_of(call, work, commands.values()), strict=True))

    answers = []
    for position, outcome in sorted(outcomes.items()):
        if isinstance(outcome, Exception):  # never raised: the commands beside it may have been carried out
            problem = call.report(outcome, "a command", log_known=False)
            answers.append(Told(status=problem.status, problem=problem.body))
        else:
            answers.append(Told(await call.masked(commands[position], outcome)))
    return Response(pack(ManyTold(answers), form), media_type=form)


@plain_route(
    "POST",
    "/v1/claims",
    "claim_batch",
    body=ClaimBatchArgs,
    answers=ClaimBatchResult,
    query={"wait_ms": whole_number("how long to wait for work", 0, WAIT_MS_MAX)},
)
async def claim_work(call: Call) -> Response:
    """Claim up to ``limit`` executions, and wait for some if there are none."""
    form = _form_of(call)
    wait_ms = call.query_number("wait_ms", 0, WAIT_MS_MAX)
    args = call.unpacked(await call.raw_body(), ClaimBatchArgs, form)
    result = await call.wait_for(_claim(call, args, wait_ms))
    return Response(pack(result, form), media_type=form)


@route(
    "GET",
    "/v1/changes",
    None,
    roles=Role,
    statuses={200: dict[str, str]},
    query={
        "after": text("the mark from the previous response"),
        "wait_ms": whole_number("how long to wait for a change", 0, WAIT_MS_MAX),
    },
)
async def wait_for_change(call: Call) -> Response:
    """Wait until anything may have changed. It never says what. Also as text/event-stream."""
    if EVENT_STREAM in call.request.headers.get("accept", ""):
        return await followed(call, lambda mark: ChangeSource(call.service.changes, mark))
    wait_ms = call.query_number("wait_ms", 0, WAIT_MS_MAX)
    mark = await call.wait_for(call.service.changes.next(call.query("after"), wait_ms))
    return call.answer({"mark": mark})


async def _answer_of(call: Call, work: Coroutine[Any, Any, R], commands: Iterable[object]) -> R:
    """What the work answers. A server that ends gives up what waits, and finishes what does not."""
    if any(isinstance(command, WAITING) for command in commands):
        return await call.wait_for(work)
    return await work


async def _claim(call: Call, args: ClaimBatchArgs, wait_ms: int) -> ClaimBatchResult:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_ms / 1_000
    with call.engine.notifier.subscribe(EVENTS) as news:
        while True:
            if await call.request.is_disconnected():  # what it claimed would wait for its lease to lapse
                return ClaimBatchResult(claims=())
            result = await call.execute(args)
            left_ms = (deadline - loop.time()) * 1_000
            if result.claims or left_ms <= 0:
                return result
            await news.wait(left_ms)


def _form_of(call: Call) -> str:
    form = call.content_type
    if form not in (MSGPACK, JSON):
        raise refused(415, f"send Content-Type: {MSGPACK} or {JSON}")
    return form


def _command_of(call: Call, kind: type[Command[Any]], data: bytes | msgspec.Raw, form: str) -> Command[Any]:
    """The command of a body, as whoever asks may have it carried out."""

    def permit(command: Command[Any]) -> Command[Any]:
        # A worker acts on the leases that it holds; only an operator acts on those of others.
        if getattr(command, "fence", ...) is None and getattr(command, "source", "") == OPERATOR_OVERRIDE:
            call.principal.require(frozenset({Role.OPERATOR}))
        return as_principal(call.principal, command)

    return call.unpacked(data, kind, form, permit)


def _permitted(call: Call, operation: str) -> type[Command[Any]]:
    """The type of an operation's command, if whoever asks may have it carried out."""
    kind = operations().get(operation)
    if kind is None:
        raise refused(404, f"not found: operation {operation[:64]!r}")
    call.principal.require(roles_for(operation))
    return kind
