"""The ``submit`` subcommand, which submits one execution, or one per line of a file."""

import asyncio
import json
from argparse import Namespace
from typing import Any

import msgspec
from msgspec.structs import replace

from flowfabric.cli.exits import OK, REFUSED, UsageError
from flowfabric.cli.json_lines import JsonLines, Line, json_lines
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
from flowfabric.cli.unknown_names import warn_of_submissions
from flowfabric.cli.values import decoded_json, json_payload, too_large
from flowfabric.client.options import submit_options
from flowfabric.client.runs import Run
from flowfabric.client.submissions import Submissions, SubmitOptions
from flowfabric.contracts.executions import CreateExecutionArgs, ExecutionDuplicate
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.contracts.options import Subject, flags_of
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.wire import to_wire
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.errors import StoreError
from flowfabric.util import platform
lazy from flowfabric.engine.interface import AnyEngine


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
    if arguments.text is not None:
        if arguments.input is not None or arguments.many is not None or arguments.arguments:
            raise UsageError(
                "--text gives the whole input. Do not combine it with INPUT, --many or --arguments."
            )
        arguments.input = json.dumps(arguments.text, ensure_ascii=False)
    if arguments.many is None:
        return run(_submit_one(arguments, options))
    if arguments.input is not None or arguments.idempotency_key is not None:
        raise UsageError(
            "--many reads its inputs from the file. Do not combine it with INPUT or --idempotency-key."
        )
    with json_lines(arguments.many) as lines:
        return run(_submit_many(arguments, lines, options))


async def _submit_one(arguments: Namespace, options: SubmitOptions) -> int:
    payload = json_payload("null" if arguments.input is None else arguments.input, "the input")
    async with open_engine(arguments, create=True) as engine:
        [command] = await _creations(engine, arguments, [payload], options)
        await warn_of_submissions(engine, arguments.namespace, [command])
        outcome = await engine.execute(command)
        if arguments.wait:
            if not arguments.json:
                print_note(f"submitted {outcome.execution_id}, waiting for it to end")
            return await _wait(engine, arguments, outcome.execution_id)
    if isinstance(outcome, ExecutionDuplicate) and not arguments.json:
        print_note("this run was submitted before; showing the existing id")
    return print_result(arguments, outcome, outcome.execution_id)


async def _submit_many(arguments: Namespace, lines: JsonLines, options: SubmitOptions) -> int:
    """Submit the lines in batches. A refused line is named, and does not stop the other lines."""
    if note := lines.note():
        print_note(note)
    submitted, refused, awaited = 0, 0, list[str]()
    async with open_engine(arguments, create=True) as engine:
        example = await _creations(engine, arguments, [b"null"], options)
        await warn_of_submissions(engine, arguments.namespace, example)
        for batch in lines.batches():
            try:
                outcomes = await _submit_batch(engine, arguments, batch, options)
                for line, outcome in zip(batch, outcomes, strict=True):
                    if isinstance(outcome, Exception):
                        subject = f"{lines.source}, line {line.number}"
                        print_refusal(arguments, outcome, subject, line=line.number)
                        refused += 1
                        continue
                    submitted += 1
                    # With --wait, skip the ids, because each execution's final result is printed later.
                    if arguments.wait:
                        awaited.append(outcome.execution_id)
                    else:
                        print_result(arguments, outcome, outcome.execution_id)
            except StoreError, OSError, asyncio.CancelledError:
                end_progress()
                first, last = batch[0].number, batch[-1].number
                print_note(
                    f"stopped: lines {first} to {last} may have been submitted, and later lines were not"
                )
                raise
            print_progress(f"submitted {submitted} of {lines.total}")
        end_progress()
        if refused:
            print_note(f"submitted {submitted} of {lines.total} lines; submit only the refused ones again")
        return max(REFUSED if refused else OK, await _wait(engine, arguments, *awaited))


async def _submit_batch(
    engine: AnyEngine, arguments: Namespace, batch: list[Line], options: SubmitOptions
) -> list[Any]:
    """Return each line's outcome or error."""
    payloads = [line.data for line in batch if line.data is not None]
    outcomes = iter(await engine.execute_many(await _creations(engine, arguments, payloads, options)))
    return [
        too_large("the input", PAYLOAD_BYTES_MAX) if line.data is None else next(outcomes) for line in batch
    ]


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
    return [
        replace(command, payload_encoding=ARGUMENTS if arguments.arguments else "json")
        for command in commands
    ]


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
                f"Check it with: flowfabric show {platform.quote(execution_id)}"
            ) from error
        lines = [shown_payload(view.result)]
        if view.public_state is not PublicState.COMPLETED:
            reasons = [("because", view.failure_reason), ("because", view.cancellation_reason)]
            lines = field_lines([("run", execution_id), ("ended", view.public_state), *reasons])
            code = REFUSED
        print_result(arguments, run_to_wire(view), *lines)
    return code


def run_to_wire(view: RunView) -> dict[str, Any]:
    """Return the JSON form of a ``RunView``, with the decoded result added as ``result_json``."""
    return {**to_wire(view), "result_json": decoded_json(view.result, view.result_encoding)}
