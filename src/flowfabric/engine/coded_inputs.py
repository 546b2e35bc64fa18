"""Applying a handler's declaration to a submission by name, before a codec hides its input.

The submission rule cannot read a coded input, so the process that encodes it fills the handler's templates.
It also refuses a wrong input that may be merged, which would hold back the items of other submitters or
replace their input. Likewise, it puts a Celery task's corrected arguments into the task's message.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.children import SubmitChildrenArgs
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart, ReplayExecutionArgs
from flowfabric.contracts.flows import SubmitFlowArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.reads import DescribeExecutionArgs
from flowfabric.contracts.runs import FindRunArgs, ReadRunArgs
from flowfabric.core.payloads.celery_messages import ID_TAG, corrected_message
from flowfabric.core.payloads.declared_inputs import require_fitting_input
from flowfabric.core.payloads.key_templates import with_filled_templates
lazy from flowfabric.contracts.declarations import HandlerDeclaration

MERGING: Final = (OverlapAction.BATCH, OverlapAction.DEBOUNCE)
LISTED_SUBMISSIONS: Final[dict[type, str]] = {SubmitFlowArgs: "executions", SubmitChildrenArgs: "children"}
"""The commands that have several submissions, and the field that lists them."""


async def read_plain_inputs[C](
    commands: Sequence[C],
    declared: Callable[[str, str], Awaitable[Sequence[HandlerDeclaration]]],
    find: Callable[[FindRunArgs], Awaitable[Any]],
) -> tuple[list[C], dict[int, errors.InvalidInput]]:
    """Return the commands with their templates filled, and the refusals of wrong inputs by position.

    Args:
        commands: any commands, before they are encoded.
        declared: returns the declarations in force for a namespace and a kind, the newest first.
        find: executes the lookup of an idempotency key.
    """
    known: dict[tuple[str, str], Sequence[HandlerDeclaration]] = {}

    async def read(args: CreateExecutionArgs, *, may_merge: bool) -> CreateExecutionArgs:
        if DeclaredPart.INPUT not in args.declared_parts:
            return args
        if (kind := (args.namespace, args.execution_kind)) not in known:
            known[kind] = await declared(*kind)
        if not (declarations := known[kind]):
            return args
        args = with_filled_templates(args, declarations, may_refuse=True)
        overlap = args.overlap or declarations[0].overlap
        if may_merge and overlap and overlap.action in MERGING and (args.lock or declarations[0].lock):
            require_fitting_input(declarations, args)
        return args

    filled: list[Any] = list(commands)
    refusals: dict[int, errors.InvalidInput] = {}
    for position, command in enumerate(filled):
        try:
            if isinstance(command, CreateExecutionArgs):
                filled[position] = await read(command, may_merge=True)
            elif field := LISTED_SUBMISSIONS.get(type(command)):
                listed = [await read(one, may_merge=False) for one in getattr(command, field)]
                filled[position] = replace(command, **{field: tuple(listed)})
        except errors.InvalidInput as refusal:
            # A repeated key finds its execution even if a deployment has changed the declaration since.
            with suppress(errors.ExecutionNotFound):
                if isinstance(command, CreateExecutionArgs) and (key := command.idempotency_key):
                    await find(FindRunArgs(namespace=command.namespace, idempotency_key=key))
                    continue
            refusals[position] = refusal
    return filled, refusals


async def with_whole_message[C](command: C, read: Callable[[Any], Awaitable[Any]]) -> C:
    """Return a command in which a Celery task's corrected input is a whole message. ``read`` decodes.

    Raises:
        InvalidInput: see ``corrected_message``.
    """
    if not isinstance(command, ReplayExecutionArgs | ForkExecutionArgs) or command.input_payload is None:
        return command
    with suppress(errors.ExecutionNotFound, errors.Unauthorized):  # The command gets its own refusal.
        # Any other run's old input is not decoded, because its key or its blob may be gone.
        snapshot = await read(DescribeExecutionArgs(execution_id=command.execution_id))
        if snapshot is not None and ID_TAG in snapshot.tags:
            run = await read(ReadRunArgs(execution_id=command.execution_id, with_input=True))
            data = corrected_message(run.input, command.input_payload, command.payload_encoding)
            return replace(command, input_payload=data)
    return command
