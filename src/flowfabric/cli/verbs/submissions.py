"""The ``submit`` subcommand, which submits one execution, or one per line of a file."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.cli.exits import OK, REFUSED, UsageError
from flowfabric.cli.options import given_options
from flowfabric.cli.output import (
    end_progress,
    field_lines,
    print_note,
    print_progress,
    print_refusal,
    print_result,
    shown_payload,
)
from flowfabric.cli.session import open_engine, run
from flowfabric.cli.values import decoded_json, json_lines, json_payload
from flowfabric.client.options import submit_options
from flowfabric.client.runs import Run
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionDuplicate
from flowfabric.contracts.options import Subject, flags_of
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.wire import to_wire

if TYPE_CHECKING:
    from argparse import Namespace

    from flowfabric.contracts.runs import RunView
    from flowfabric.engine.interface import AnyEngine

BATCH: Final = 500


def submit(arguments: Namespace) -> int:
    """Run ``flowfabric submit``."""
    if arguments.timeout is not None and not arguments.wait:
        raise UsageError("--timeout can only be used with --wait. Add --wait, or remove --timeout.")
    if arguments.key_window is not None and arguments.idempotency_key is None:
        raise UsageError(
            "--key-window can only be used with --idempotency-key. Add a key, or remove --key-window."
        )
    options = flag_options(arguments, "run")
    options["creator"] = "cli"
    if arguments.many is None:
        return run(_submit_one(arguments, options))
    if arguments.input is not None or arguments.idempotency_key is not None:
        raise UsageError(
            "--many reads its inputs from the file. Do not combine it with INPUT or --idempotency-key."
        )
    return run(_submit_many(arguments, json_lines(arguments.many), options))


async def _submit_one(arguments: Namespace, options: SubmitOptions) -> int:
    payload = json_payload("null" if arguments.input is None else arguments.input, "the input")
    async with open_engine(arguments, create=True) as engine:
        [command] = await _creations(engine, arguments, [payload], options)
        outcome = await engine.execute(command)
        if arguments.wait:
            if not arguments.json:
                print_note(f"submitted {outcome.execution_id}, waiting for it to end")
            return await _wait(engine, arguments, outcome.execution_id)
    if isinstance(outcome, ExecutionDuplicate) and not arguments.json:
        print_note("this execution was submitted before; showing the existing id")
    return print_result(arguments, outcome, outcome.execution_id)


async def _submit_many(arguments: Namespace, payloads: list[bytes], options: SubmitOptions) -> int:
    """Submit the payloads in batches. A rejected line is reported and does not stop the other lines."""
    codes: list[int] = []
    if not payloads:
        print_note("there is nothing to submit: all lines are blank")
    async with open_engine(arguments, create=True) as engine:
        submitted: list[str] = []
        for start in range(0, len(payloads), BATCH):
            commands = await _creations(engine, arguments, payloads[start : start + BATCH], options)
            for outcome in await engine.execute_many(commands):
                if isinstance(outcome, Exception):
                    codes.append(print_refusal(arguments, outcome))
                    continue
                submitted.append(outcome.execution_id)
                # With --wait, skip the ids, because each execution's final result is printed later.
                if not arguments.wait:
                    print_result(arguments, outcome, outcome.execution_id)
            print_progress(f"submitted {len(submitted)} of {len(payloads)}")
        end_progress()
        if arguments.wait:
            codes.append(await _wait(engine, arguments, *submitted))
    return max(codes, default=OK)


def flag_options(arguments: Namespace, subject: Subject) -> SubmitOptions:
    """Return the submission options whose flags are on the command line.

    Raises:
        UsageError: the policy is unreadable, or is not JSON.
        InvalidPolicyJson, InvalidCapabilities: the policy cannot be honoured.
    """
    values = {
        option.name: getattr(arguments, flag.name.removeprefix("--").replace("-", "_"))
        for option, flag in flags_of(subject)
        if flag.name in given_options(arguments)
    }
    if "policy" in values:
        values["policy"] = msgspec.json.decode(json_payload(values["policy"], "the policy"))
    return submit_options(values)


async def _creations(
    engine: AnyEngine, arguments: Namespace, payloads: list[bytes], options: SubmitOptions
) -> list[CreateExecutionArgs]:
    """Build a command for each JSON text. The text is stored unchanged, so numbers keep their digits."""
    commands = await Submissions({}, arguments.namespace).creations(engine, arguments.kind, payloads, options)
    return [replace(command, payload_encoding="json") for command in commands]


async def _wait(engine: AnyEngine, arguments: Namespace, *execution_ids: str) -> int:
    """Wait for each execution to end, print its outcome, and return the exit code.

    Raises:
        TimeoutError: ``--timeout`` expired while waiting for an execution. The executions keep running.
    """
    code, timeout_s = OK, None if arguments.timeout is None else arguments.timeout / 1_000
    for execution_id in execution_ids:
        try:
            async with asyncio.timeout(timeout_s):
                view = await Run[Any](lambda: engine, execution_id, arguments.namespace).wait()
        except TimeoutError as error:
            raise TimeoutError(
                f"{execution_id} has not ended within the timeout, and was not cancelled. "
                f"Check it with: flowfabric show '{execution_id}'"
            ) from error
        lines = [shown_payload(view.result)]
        if view.public_state is not PublicState.COMPLETED:
            reasons = [("because", view.failure_reason), ("because", view.cancellation_reason)]
            lines = field_lines([("execution", execution_id), ("ended", view.public_state), *reasons])
            code = REFUSED
        print_result(arguments, run_to_wire(view), *lines)
    return code


def run_to_wire(view: RunView) -> dict[str, Any]:
    """Return the JSON form of a ``RunView``, with the decoded result added as ``result_json``."""
    return {**to_wire(view), "result_json": decoded_json(view.result, view.result_encoding)}
