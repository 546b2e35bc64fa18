"""The ``debug`` subcommand, which re-runs one execution's handler from a recording.

An execution in a store is first read into a recording, and the store is closed before the handler is called.
"""

import inspect
import re
import sys
import traceback
from argparse import Namespace
from collections.abc import Iterator
from contextlib import nullcontext, redirect_stdout, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from flowfabric.app import FlowFabric
from flowfabric.cli.debugger import open_debugger
from flowfabric.cli.exits import OK, REFUSED, USAGE, UsageError
from flowfabric.cli.output import print_note, print_result, printable
from flowfabric.cli.run_keys import run_with_key
from flowfabric.cli.session import open_engine, run, use_store_of
from flowfabric.cli.verbs.worker import load_app
from flowfabric.contracts.states import state_word
from flowfabric.engine.duties import without_duties
from flowfabric.stores.formats import only_reading
from flowfabric.util.redaction import mask
from flowfabric.worker.debugging.attempts import LatestAttempt
from flowfabric.worker.debugging.following import Stop, following, latest_attempt
from flowfabric.worker.debugging.outcomes import CallOutcome, Outcomes, payload_text
from flowfabric.worker.debugging.recordings import (
    Recording,
    RecordingError,
    load_recording,
    read_recording,
    save_recording,
    seed_advice,
)
from flowfabric.worker.runs.failures import describe

LINE_CHARS_MAX: Final = 1_000
_WORKER_FRAME: Final = re.compile(
    r'^([ |]*)File ".*/flowfabric/(?:worker|task|reruns|util)/.*\n(?:\1  .*\n)*', re.MULTILINE
)
_HEADLINES: Final = {
    "returned": "The handler returned {result}",
    "raised": "The handler raised an exception.",
    "failed_step": "Stopped before {call!r}, which failed.",
    "next_call": "Stopped before {call!r}, which has no recorded outcome and would run next.",
    "wait": "The handler waits at {call!r}.",
    "journal_end": "Stopped at the end of the journal.",
    "not_called": "The handler was not called: the run has no recorded steps, so all its work would be real.",
    "interrupted": "Stopped early.",
}


def debug(arguments: Namespace) -> int:
    """Run ``flowfabric debug``. The app is not started, because starting it writes to the store."""
    if sum(one is not None for one in (arguments.execution_id, arguments.key, arguments.recording)) != 1:
        raise UsageError("name the run in one way: by its ID, with --key KEY, or with --from FILE.")
    if arguments.pdb and arguments.json:
        raise UsageError("give either --pdb or --json, but not both.")
    with (
        only_reading(),
        without_duties(until_exit=arguments.owns_process),
        redirect_stdout(sys.stderr) if arguments.json else nullcontext(),
    ):
        try:
            if arguments.recording:
                recording = load_recording(path := Path(arguments.recording))
                if arguments.owns_process and path.is_file():  # A pipe cannot be read again after a restart.
                    arguments.seed_adoption.adopt(recording.hash_seed.seed)
                app = load_app(arguments.app)
            else:
                app = load_app(arguments.app)
                recording = run(_read(app, arguments))
                if arguments.owns_process:
                    arguments.seed_adoption.adopt(recording.hash_seed.seed)
            if arguments.save:
                save_recording(recording, Path(arguments.save))
                print_note(f"saved the recording as {arguments.save}; keep it as private as the store")
        except RecordingError as error:
            raise UsageError(f"{error}.") from error
        if (kind := recording.claim.execution_kind) in app._kinds_of_extensions():  # noqa: SLF001
            raise UsageError(f"the task {kind!r} keeps no journal to follow. Call its function directly.")
        report = run(_follow(app, recording, arguments), runs_handlers=True)
    if arguments.json:
        print_result(arguments, _masked(report))
    return {True: OK, False: REFUSED, None: USAGE}[report["fits"]]


async def _read(app: FlowFabric, arguments: Namespace) -> Recording:
    use_store_of(app, arguments)
    arguments.namespace = arguments.namespace_given or app.namespace
    execution_id = arguments.execution_id or await run_with_key(arguments, "newest")
    async with open_engine(arguments) as engine:
        return await read_recording(engine, arguments.namespace, execution_id, app._codecs)  # noqa: SLF001


async def _follow(app: FlowFabric, recording: Recording, arguments: Namespace) -> dict[str, Any]:
    """Print the calls as they end, so that they precede a breakpoint's prompt, and then the ending."""
    attempt = await latest_attempt(recording, app._codecs)  # noqa: SLF001
    claim, calls, output = attempt.claim, [], sys.stdout

    def show(*lines: str) -> None:
        for line in () if arguments.json else lines:
            rest = " ... (--json prints the rest)" if len(line) > LINE_CHARS_MAX else ""
            with suppress(OSError):  # A closed pipe must not be raised in the handler.
                print(printable(mask(line, end=LINE_CHARS_MAX)) + rest, file=output, flush=True)

    def show_call(call: CallOutcome) -> None:
        calls.append(call._asdict())
        show(f"  {call.name}: {call.outcome}")

    state, given = recording.run.public_state, payload_text(claim.input_payload, claim.payload_encoding)
    show(
        f"{claim.execution_kind} {claim.execution_id}: {state_word(state)}, "
        f"attempt {claim.attempt_index + 1}",
        f"Input: {given}",
    )
    for upstream in attempt.recording.inputs.results if attempt.recording.inputs else ():
        show(f"Input from {upstream.name}: {payload_text(upstream.result, upstream.encoding)}")
    if (lock_state := Outcomes(attempt.recording).lock_state()) is not None:
        show(f"State of the lock {claim.lock!r}: {lock_state}")
    async with following(app, attempt, show_call, needs_steps=not arguments.call) as stop:
        ending = _ending(stop, attempt)
        show("", *_lines(ending))
        if stop.kind == "not_called" and attempt.has_steps():
            print_note("it has only waits or similar calls; if its code is safe to repeat, add --call")
        if advice := seed_advice(recording):
            print_note(advice)  # Even code that fits may have stopped at another item of a set.
        if arguments.pdb and (stop.stack or stop.function):
            await open_debugger(stop, app, claim)
        elif arguments.pdb:
            print_note("there is no place for --pdb to stop; put breakpoint() into the handler instead")
    return {
        "execution_id": claim.execution_id,
        "kind": claim.execution_kind,
        "state": state.value,
        "input": given,
        "lock_state": lock_state,
        "calls": calls,
        **ending,
    }


def _ending(stop: Stop, attempt: LatestAttempt) -> dict[str, Any]:
    view, finding = attempt.recording.run, stop.finding
    frames = traceback.format_exception(stop.error) if stop.error else traceback.format_tb(stop.stack)
    function = cast("partial[Any] | None", stop.function)
    return {
        "ending": stop.kind,
        "result": _repr(stop.value) if stop.kind == "returned" else None,
        "open_calls": [call._asdict() for call in stop.calls],
        "function": function and _function_text(function),
        "arguments": _arguments(function) if function else {},
        "traceback": mask("".join(frames)),
        "new_exception": mask(describe(stop.error)) if stop.error and stop.is_new_error else None,
        "stored_result": payload_text(view.result, view.result_encoding) if attempt.has_returned else None,
        "stored_reason": attempt.reason,
        "stored_traceback": attempt.traceback,
        "compensations": [one._asdict() for one in Outcomes(attempt.recording).compensations()],
        "fits": True if finding is None else False if finding.held_back else None,
        "reason": finding and mask(finding.reason),
    }


def _masked(value: Any, name: str = "") -> Any:
    """Mask every text in a report. A text is read after its name, which may show that it is a secret."""
    if isinstance(value, dict):
        return {key: _masked(one, key) for key, one in value.items()}
    if isinstance(value, list):
        return [_masked(one) for one in value]
    label = f"{name} = "
    return mask(label + value, start=len(label)) if isinstance(value, str) else value


def _lines(ending: dict[str, Any]) -> Iterator[str]:
    calls = ending["open_calls"]
    yield _HEADLINES[ending["ending"]].format(result=ending["result"], call=calls and calls[0]["name"])
    if calls and calls[0]["outcome"]:
        yield f"  {calls[0]['outcome']}"
    yield from _own_lines(ending["traceback"])
    if ending["function"]:
        yield f"Function: {ending['function']}"
        yield from (f"  {name} = {value}" for name, value in ending["arguments"].items())
    if calls[1:]:
        yield f"Other open calls: {', '.join(call['name'] for call in calls[1:])}"
    if ending["stored_result"] is not None:
        yield f"Stored result: {ending['stored_result']}"
    if ending["stored_reason"]:
        yield from ("", f"Stored reason: {ending['stored_reason']}")
    if (stored := _own_lines(ending["stored_traceback"])) != _own_lines(ending["traceback"]):
        yield from stored
    if ending["compensations"]:
        yield from ("", "Compensations, as recorded:")
        yield from (f"  {one['name']}: {one['outcome']}" for one in ending["compensations"])
    yield ""
    if ending["fits"] is None:
        yield f"The run cannot be followed: {ending['reason']}"
    elif ending["fits"] and ending["new_exception"]:
        yield "The calls fit the journal, but the handler does not end as the run did."
        yield f"This exception is new: {ending['new_exception']}"
    else:
        yield "The code fits the journal." if ending["fits"] else f"The code does not fit: {ending['reason']}"


def _own_lines(text: str) -> list[str]:
    """Return the lines of a traceback without the frames of the worker, which surround every step."""
    return _WORKER_FRAME.sub("", text).splitlines()


def _function_text(call: partial[Any]) -> str:
    function = inspect.unwrap(call.func)
    name, code = (
        getattr(function, "__qualname__", None) or _repr(function),
        getattr(function, "__code__", None),
    )
    return name if code is None else f"{name} ({code.co_filename}:{code.co_firstlineno})"


def _arguments(call: partial[Any]) -> dict[str, str]:
    """Return a call's arguments by name or else by position, and the variables of a closure."""
    values = {f"argument {number}": value for number, value in enumerate(call.args, 1)} | call.keywords
    with suppress(TypeError, ValueError):
        values = inspect.signature(call.func).bind_partial(*call.args, **call.keywords).arguments
    with suppress(TypeError, ValueError):
        values = {**inspect.getclosurevars(inspect.unwrap(call.func)).nonlocals, **values}
    return {name: _repr(value) for name, value in values.items()}


def _repr(value: object) -> str:
    try:
        return repr(value)
    except Exception:  # noqa: BLE001 - a user's object, such as a query set in an event loop
        return object.__repr__(value)
