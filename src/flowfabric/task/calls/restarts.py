"""Preparing a restart, which takes effect when the handler returns the call's value."""

from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.codec import require_size
from flowfabric.contracts.journal import JOURNAL_FORMAT
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.contracts.rounds import NextRound, RequireEndedChildrenArgs
from flowfabric.errors import InvalidInput
from flowfabric.handlers import BoundCall, Handler, input_name_of
from flowfabric.handlers.exceptions import Fatal
from flowfabric.task.calls.steps import run_step
from flowfabric.task.listeners import is_handler
from flowfabric.task.runtime import Runtime

# A restart fits the handler's result type. Checkers infer nothing from `-> None`, hence the default.

STEP: Final = "task.restart"
NOT_RETURNED: Final = "The handler has not returned the value of task.restart. Put `return` before the call."


async def restart(runtime: Runtime, value: Any) -> NextRound:
    """Implement ``Task.restart``."""
    journal, branch = runtime.journal, runtime.journal.branch()
    if not is_handler(branch):
        raise InvalidInput(
            "task.restart was called inside a step or a branch. Return from it, and restart in the handler.",
            field="restart",
        )
    if runtime.next_round is not None:
        raise Fatal(NOT_RETURNED)
    if runtime.listeners.is_busy:
        raise InvalidInput(
            "task.restart was called while another branch is still handling a signal, which the new input "
            "would miss. Wait until that branch has ended or waits again, or cancel it.",
            field="restart",
        )
    following = _with_input(runtime, value)
    if runtime.matcher.is_rerun:
        runtime.matcher.guard.require_signals(journal.peek_key(STEP))

    async def count_children() -> int:
        return await runtime.leased.execute(RequireEndedChildrenArgs(execution_id=runtime.execution_id))

    # The input is fixed, so a signal that another branch received from now on would be lost.
    runtime.next_round = following
    runtime.listeners.cancel()
    try:
        if branch.gate is not None and branch.gate.code.branches:
            await runtime.run.deliver_cancellations(branch.gate)
        # As a step, a refusal that the handler catches is the same in a re-run.
        count = await run_step(runtime, journal.next_key(STEP), partial(count_children), may_vary=True)
    finally:
        runtime.next_round = None
    runtime.next_round = replace(following, ended_children=count)
    return runtime.next_round


def _with_input(runtime: Runtime, value: Any) -> NextRound:
    handler = runtime.handler
    assert handler is not None
    if type(value) is BoundCall and value.handler.kind != handler.kind:
        raise InvalidInput(
            f"A run of {handler.kind!r} cannot restart as {value.handler.kind!r}. Submit a new run instead.",
            field="restart",
        )
    data, encoding = handler.encode_input(value, may_be_ignored=runtime.claim.has_earlier_rules)
    if not runtime.leased.has_codecs:
        require_size(data, PAYLOAD_BYTES_MAX, "the input")
    _require_same_keys(handler, runtime.claim, data, encoding)
    return NextRound(
        input_payload=data,
        payload_encoding=encoding,
        input_name=input_name_of(value),
        input_binding=handler.parameters.binding,
        version=handler.version or 1,
        journal_format=JOURNAL_FORMAT,
        last_signal=runtime.last_signal,
    )


def _require_same_keys(handler: Handler[..., Any], claim: ClaimedWork, data: bytes, encoding: str) -> None:
    """Compare the keys of the two inputs, and not the stored ones, which a submitter may have chosen."""
    stored = claim.input_payload, claim.payload_encoding or "json", claim.input_binding
    for name, key_of in (("lock", handler.lock_of), ("quota key", handler.quota_key_of)):
        if (new := key_of(data, encoding)) != (old := key_of(*stored, has_begun=True)):
            raise InvalidInput(
                f"The input of task.restart gives the {name} {new!r} instead of {old!r}. Keep the arguments "
                "that it derives from, or submit a new run.",
                field="restart",
            )


def listening(runtime: Runtime) -> AbstractAsyncContextManager[None]:
    """Return the block around a wait for a signal, through which a restart finds the waiting branch."""
    branch, is_restarting = (
        runtime.journal.branch(),
        runtime.next_round is not None and runtime.ending is None,
    )
    if not is_handler(branch):
        return runtime.listeners.waiting(branch, is_restarting=is_restarting)
    if is_restarting:
        raise Fatal(NOT_RETURNED)
    return nullcontext()
