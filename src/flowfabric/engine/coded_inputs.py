"""Checking a submission by name against its handler declaration, before a codec hides its input.

The submission rule cannot read a coded input. A wrong one that is merged would hold back the items of other
submitters, or replace their input, so the process that encodes it refuses it instead.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.core.payloads.declared_inputs import require_fitting_input

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from flowfabric.contracts.declarations import HandlerDeclaration

MERGING: Final = (OverlapAction.BATCH, OverlapAction.DEBOUNCE)


async def unfit_inputs(
    commands: Sequence[object],
    declared: Callable[[str, str], Awaitable[Sequence[HandlerDeclaration]]],
    find: Callable[[FindRunArgs], Awaitable[Any]],
) -> dict[int, errors.InvalidInput]:
    """Return the refusals of the submissions that may be merged although their input is wrong, by position.

    Args:
        commands: any commands, before they are encoded.
        declared: returns the declarations in force for a namespace and a kind, the newest first.
        find: executes the lookup of an idempotency key.
    """
    refusals: dict[int, errors.InvalidInput] = {}
    known: dict[tuple[str, str], Sequence[HandlerDeclaration]] = {}
    for position, command in enumerate(commands):
        if not isinstance(command, CreateExecutionArgs) or DeclaredPart.INPUT not in command.declared_parts:
            continue
        if command.overlap is not None and command.overlap.action not in MERGING:
            continue
        if (kind := (command.namespace, command.execution_kind)) not in known:
            known[kind] = await declared(*kind)
        if not (declarations := known[kind]):
            continue
        overlap = command.overlap or declarations[0].overlap
        if overlap is None or overlap.action not in MERGING or not (command.lock or declarations[0].lock):
            continue
        try:
            require_fitting_input(declarations, command)
        except errors.InvalidInput as refusal:
            # A repeated key finds its execution even if a deployment has changed the declaration since.
            with suppress(errors.ExecutionNotFound):
                if key := command.idempotency_key:
                    await find(FindRunArgs(namespace=command.namespace, idempotency_key=key))
                    continue
            refusals[position] = refusal
    return refusals
