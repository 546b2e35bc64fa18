"""Preparing a restart, which takes effect when the handler returns the call's value."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric.codec import require_size
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.contracts.rounds import NextRound, RequireEndedChildrenArgs
from flowfabric.errors import InvalidInput
from flowfabric.handlers import BoundCall, input_name_of
from flowfabric.handlers.exceptions import Fatal
from flowfabric.task.calls.steps import run_step

if TYPE_CHECKING:
    from flowfabric.contracts.leases import ClaimedWork
    from flowfabric.handlers import Handler
    from flowfabric.reruns.branches import Branch
    from flowfabric.task.runtime import Runtime

STEP: Final = "task.restart"
NOT_RETURNED: Final = "The handler has not returned the value of task.restart. Put `return` before the call."


async def restart(runtime: Runtime, value: Any) -> NextRound:
    """Implement ``Task.restart``."""
    journal, branch = runtime.journal, runtime.journal.branch()
    if not _is_handler(branch):
        raise InvalidInput(
            "task.restart was called inside a step or a branch. Return from it, and restart in the handler.",
            field="restart",
        )
    if runtime.next_round is not None:
        raise Fatal(NOT_RETURNED)
    following = _with_input(runtime, value)

    async def count_children() -> int:
        return await runtime.leased.execute(RequireEndedChildrenArgs(execution_id=runtime.execution_id))

    # The input is fixed, so a signal that another branch received from now on would be lost.
    runtime.next_round = following
    for listener in runtime.listeners:
        listener.cancel()
    try:
        if branch.gate is not None and branch.gate.code.branches:
            await runtime.run.deliver_cancellations(branch.gate)
        # As a step, a refusal that the handler catches is the same in a re-run.
        count = await run_step(runtime, journal.next_key(STEP), partial(count_children), may_vary=True)
    finally:
        runtime.next_round = None
    runtime.next_round = replace(following, ended_children=count)
    return runtime.next_round


def _is_handler(branch: Branch) -> bool:
    """Return whether the handler itself is calling: directly, from its thread, or in a rollback's re-run."""
    return not branch.path and bool(branch.begun_by is None or branch.calling_thread or branch.is_member)


def _with_input(runtime: Runtime, value: Any) -> NextRound:
    handler = runtime.handler
    assert handler is not None
    if type(value) is BoundCall and value.handler.kind != handler.kind:
        raise InvalidInput(
            f"A run of {handler.kind!r} cannot restart as {value.handler.kind!r}. Submit a new run instead.",
            field="restart",
        )
    data, encoding = handler.encode_input(value)
    if not runtime.leased.has_codecs:
        require_size(data, PAYLOAD_BYTES_MAX, "the input")
    _require_same_keys(handler, runtime.claim, data, encoding)
    return NextRound(
        input_payload=data,
        payload_encoding=encoding,
        input_name=input_name_of(value),
        input_binding=handler.parameters.binding,
        version=handler.version or 1,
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


class Listening:
    """A block in which the current asyncio task waits for a signal, so that a restart cancels it."""

    def __init__(self, runtime: Runtime) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._runtime, self._task = runtime, task

    async def __aenter__(self) -> None:
        runtime = self._runtime
        if runtime.next_round is not None and runtime.ending is None:
            raise Fatal(NOT_RETURNED) if _is_handler(runtime.journal.branch()) else asyncio.CancelledError
        runtime.listeners[self._task] = None

    async def __aexit__(self, *_: object) -> None:
        self._runtime.listeners.pop(self._task, None)
