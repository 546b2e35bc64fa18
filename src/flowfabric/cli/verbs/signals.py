"""The ``approve``, ``refuse``, ``approvals``, ``signal``, ``token`` and ``link`` subcommands.

Without ``--token``, the subcommand looks up the waitpoint's token. Operators may do that, as may anyone with
direct access to the store. With ``--token``, the given token is sent as it is, and is rejected if it is
wrong.
"""

from argparse import Namespace
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.cli.exits import UsageError, invalid_as_usage
from flowfabric.cli.output import print_each, print_note, print_result, printable, table
from flowfabric.cli.session import execute, open_engine, run, user_name
from flowfabric.cli.unknown_names import warn_of_unknown
from flowfabric.cli.values import json_payload
from flowfabric.client.approvals import open_approvals
from flowfabric.client.runs import Run
from flowfabric.contracts.ids import ExecutionId, WaitpointId
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.questions import (
    AnswerQuestionArgs,
    ListQuestionsArgs,
    QuestionInfo,
    RevokeAnswerArgs,
)
from flowfabric.contracts.reads import DescribeExecutionArgs
from flowfabric.contracts.signals import (
    DeliverApprovalSignalArgs,
    DeliverSignalArgs,
    DeliverSignalResult,
    SendSignalArgs,
    SignalDuplicate,
    SignalEffect,
)
from flowfabric.contracts.suspensions import (
    ListPendingWaitpointsArgs,
    PendingWaitpointInfo,
    ReadWaitpointTokenArgs,
)
from flowfabric.engine.ids import new_signal_id
from flowfabric.settings import variable
from flowfabric.stores.urls import is_server
from flowfabric.util.json_text import exact_builtins, exact_text, parse_exact
lazy from flowfabric.engine.interface import AnyEngine

DEFAULT_NAME: Final = "approval"

EFFECTS: Final = {
    SignalEffect.RESUME_CONDITION_SATISFIED: "the run resumes",
    SignalEffect.APPENDED_TO_WAITPOINT: "recorded; the run is waiting for more signals",
    SignalEffect.NO_OP: "recorded; it changed nothing",
    SignalEffect.SIGNAL_IGNORED_NOT_IN_CONDITION: "ignored: the run is not waiting for this signal",
    SignalEffect.SIGNAL_IGNORED_MATCHER_FAILED: "ignored: the run is waiting for a different signal",
    SignalEffect.APPENDED_TO_WAITPOINT_DUPLICATE: "this source has signalled before and counts only once",
    SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT: "kept until the run waits for it",
}


def approve(arguments: Namespace) -> int:
    """Run ``flowfabric approve`` or ``refuse``."""
    fields = parse_exact(json_payload(arguments.payload, "the payload"))
    if isinstance(fields, dict):
        fields = {"approved": arguments.approved, **fields}
        if fields["approved"] and not arguments.approved:
            raise UsageError('the payload of a refusal has "approved" set to true. Leave that field out.')
    return run(_approve(arguments, msgspec.json.encode(fields)))


async def _approve(arguments: Namespace, answer: bytes) -> int:
    """Answer the request named by ``--signal``, by default ``approval`` or else the only open question.

    If no such request is open, send the answer as an ordinary signal with that name instead.
    """
    has_token = is_server(arguments.url) and variable("FF_TOKEN")
    name = DEFAULT_NAME if arguments.signal is None else arguments.signal
    async with open_engine(arguments) as engine:
        is_named_by_server = has_token or getattr(engine, "is_user", False)
        by = arguments.identity or ("" if is_named_by_server else user_name())
        answer_to = partial(AnswerQuestionArgs, execution_id=arguments.execution_id, by=by, payload=answer)
        with suppress(errors.WaitpointNotFound, errors.ExecutionNotActive):
            return _report(arguments, await engine.execute(answer_to(name=name)))
        try:
            snapshot = await engine.execute(DescribeExecutionArgs(execution_id=arguments.execution_id))
            if snapshot is None:
                raise errors.ExecutionNotFound(arguments.execution_id)
            waitpoint = await find_waitpoint(engine, arguments.execution_id, name)
        except errors.WaitpointNotFound, errors.Unauthorized:  # a token may answer without reading runs
            if arguments.signal is not None or not (
                only := await _only_question(engine, arguments.execution_id)
            ):
                raise
            outcome = await engine.execute(answer_to(name=only.waitpoint_id))
            current = f" Now: {only.arguments}" if only.editable else ""
            print_note(f"answered {only.name!r}: {only.question}{current}")
            return _report(arguments, outcome)
        outcome = await engine.execute(
            DeliverApprovalSignalArgs(
                execution_id=arguments.execution_id,
                lane_id=snapshot.lane_id,
                waitpoint_id=waitpoint.waitpoint_id,
                signal_name=name,
                idempotency_suffix=waitpoint.waitpoint_id,
                source_identity=arguments.identity or user_name(),
                payload=answer,
                payload_encoding="json",
            )
        )
    return _report(arguments, outcome)


async def _only_question(engine: AnyEngine, execution_id: ExecutionId) -> QuestionInfo | None:
    """Return a run's only open question, unless a late or repeated answer may be meant for ``approval``."""
    page = await engine.execute(ListQuestionsArgs(execution_id=execution_id, instead_of=DEFAULT_NAME))
    return next((question for question in page.questions if question.waitpoint_id == page.substitute), None)


async def send_signal(arguments: Namespace) -> int:
    """Run ``flowfabric signal``."""
    if arguments.token is not None and arguments.waitpoint is None:
        raise UsageError(
            "--token needs --waitpoint, because a token does not identify its waitpoint. Add --waitpoint ID."
        )
    payload = None if arguments.payload is None else json_payload(arguments.payload, "the payload")
    fields: dict[str, Any] = {
        "signal_id": new_signal_id(),
        "execution_id": arguments.execution_id,
        "signal_name": arguments.name,
        "signal_category": "",
        "source_type": "operator" if arguments.token is None else "external",
        "source_identity": arguments.identity or user_name(),
        "payload": payload,
        "payload_encoding": None if payload is None else "json",
        "idempotency_key": arguments.idempotency_key,
    }
    async with open_engine(arguments) as engine:
        if arguments.waitpoint is None:
            outcome = await engine.execute(SendSignalArgs(**fields))
            await warn_if_not_awaited(engine, arguments, outcome)
        else:
            if arguments.token is None:
                waitpoint_token = await read_token(engine, arguments.execution_id, arguments.waitpoint)
            else:
                waitpoint_token = WaitpointToken(arguments.token)
            outcome = await engine.execute(
                DeliverSignalArgs(**fields, waitpoint_id=arguments.waitpoint, waitpoint_token=waitpoint_token)
            )
    return _report(arguments, outcome)


async def warn_if_not_awaited(engine: AnyEngine, arguments: Namespace, outcome: DeliverSignalResult) -> None:
    """Say so if a signal was buffered although its run waits for signals with other names."""
    if (
        isinstance(outcome, SignalDuplicate)
        or outcome.effect is not SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT
    ):
        return
    # A token may be allowed to send signals, but not to read.
    with suppress(errors.FlowFabricError):
        page = await engine.execute(ListPendingWaitpointsArgs(execution_id=arguments.execution_id))
        if awaited := {name for entry in page.entries for name in entry.required_signal_names}:
            warn_of_unknown([arguments.name], awaited, "the run is waiting, but not for the signal")


async def token(arguments: Namespace) -> int:
    """Run ``flowfabric token``."""
    async with open_engine(arguments) as engine:
        waitpoint_id = arguments.waitpoint
        if waitpoint_id is None:
            waitpoint_id = (await find_waitpoint(engine, arguments.execution_id, None)).waitpoint_id
        waitpoint_token = await read_token(engine, arguments.execution_id, waitpoint_id)
    document = {
        "execution_id": arguments.execution_id,
        "waitpoint_id": waitpoint_id,
        "waitpoint_token": waitpoint_token,
    }
    return print_result(arguments, document, waitpoint_token.value)


async def link(arguments: Namespace) -> int:
    """Run ``flowfabric link``."""
    server_url = arguments.url if is_server(arguments.url) else None
    public_url = arguments.public_url or arguments.settings.value("public_url") or server_url
    async with open_engine(arguments) as engine:
        handle = Run[object](lambda: engine, arguments.execution_id, arguments.namespace)
        with invalid_as_usage():
            url = await handle.waitpoint_link(
                arguments.name,
                question=arguments.question,
                choices=dict(arguments.choices),
                person=arguments.person,
                public_url=public_url,
            )
    return print_result(arguments, {"execution_id": arguments.execution_id, "link": url}, url)


async def find_waitpoint(
    engine: AnyEngine, execution_id: ExecutionId, signal_name: str | None
) -> PendingWaitpointInfo:
    """Return the execution's open waitpoint that accepts a signal with the given name.

    A waitpoint that lists that name among its required signals is preferred. If ``signal_name`` is None,
    every open waitpoint matches.

    Raises:
        WaitpointNotFound: no open waitpoint accepts the signal.
        UsageError: several waitpoints match equally well.
    """
    page = await engine.execute(ListPendingWaitpointsArgs(execution_id=execution_id))
    by_name = [entry for entry in page.entries if signal_name in entry.required_signal_names]
    by_key = [entry for entry in page.entries if not by_name and entry.waitpoint_key == signal_name]
    any_name = [entry for entry in page.entries if signal_name is None or not entry.required_signal_names]
    matches = by_name or by_key or any_name
    if not matches:
        names = {
            name for entry in page.entries for name in entry.required_signal_names or [entry.waitpoint_key]
        }
        raise errors.WaitpointNotFound(
            f"The run is not waiting for the signal {signal_name!r}. "
            f"It waits for {', '.join(map(repr, sorted(names)))}. "
            "Use one of these names (with `approve` or `refuse`, pass it as --signal)."
            if names
            else "The run is not waiting for a signal or an approval. "
            "Run `flowfabric explain` to see its state.",
            execution_id=execution_id,
            signal_name=signal_name or "any",
        )
    if len(matches) > 1:
        candidates = ", ".join(f"{entry.waitpoint_id} ({entry.waitpoint_key})" for entry in matches)
        raise UsageError(f"several waitpoints of {execution_id} are open; specify one of them: {candidates}.")
    return matches[0]


async def read_token(
    engine: AnyEngine, execution_id: ExecutionId, waitpoint_id: WaitpointId
) -> WaitpointToken:
    """Return the token of an open waitpoint.

    Raises:
        WaitpointNotFound: the waitpoint is closed or does not exist.
    """
    waitpoint_token = await engine.execute(
        ReadWaitpointTokenArgs(execution_id=execution_id, waitpoint_id=waitpoint_id)
    )
    if waitpoint_token is None:
        raise errors.WaitpointNotFound(execution_id=execution_id, waitpoint_id=waitpoint_id)
    return waitpoint_token


def _report(arguments: Namespace, outcome: DeliverSignalResult) -> int:
    if isinstance(outcome, SignalDuplicate):
        note, signal_id = "this signal was received before; nothing was changed", outcome.existing_signal_id
    else:
        note, signal_id = EFFECTS[outcome.effect], outcome.signal_id
    if not arguments.json:
        print_note(note)
    return print_result(arguments, outcome, signal_id)


async def list_approvals(arguments: Namespace) -> int:
    """Run ``flowfabric approvals``."""
    async with open_engine(arguments) as engine:
        execute = partial(engine.execute, namespace=arguments.namespace)
        approvals = [approval async for approval in open_approvals(execute, arguments.of, is_exact=True)]
    if not approvals:
        return print_each(arguments, [], note="no approvals are waiting for an answer")
    rows = [
        [
            approval.execution_id,
            approval.name,
            f"{len(approval.answers)} of {approval.quorum}",
            ", ".join(approval.missing) if approval.of else "anybody",
            "" if approval.deadline is None else f"{approval.deadline:%Y-%m-%d %H:%M} UTC",
            approval.question + (f" Now: {exact_text(approval.arguments)}" if approval.editable else ""),
        ]
        for approval in approvals
    ]
    lines = table(["RUN", "NAME", "APPROVED", "MISSING", "DEADLINE", "QUESTION"], rows)
    return print_each(arguments, exact_builtins(approvals), *lines)


async def revoke(arguments: Namespace) -> int:
    """Run ``flowfabric approvals revoke``."""
    fields = {"execution_id": arguments.execution_id, "name": arguments.name, "person": arguments.person}
    await execute(arguments, RevokeAnswerArgs(**fields, reason=arguments.reason or ""))
    return print_result(
        arguments, fields, printable(f"removed {arguments.person} from the approval {arguments.name!r}")
    )
