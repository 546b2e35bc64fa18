"""Listing an execution's recorded steps, in their order or by duration."""

from typing import Final, NamedTuple

import msgspec

from flowfabric.contracts.journal import FORMAT_3
from flowfabric.contracts.steps import ReadStepsArgs, RecordedStep, RecordedSteps, StepOrder
from flowfabric.core.indexes import JOURNAL, index_scope
from flowfabric.core.journal.roles import is_listed_step, is_plumbing_step, shown_parts
from flowfabric.core.records import Execution, JournalRecord, key_for
from flowfabric.engine.operations.journal import PAGE_ENTRIES
from flowfabric.engine.operations.lists import index_pages, load_all, require_execution
from flowfabric.engine.operations.registry import operation
from flowfabric.errors import InvalidInput
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

PAGE_BYTES: Final = 4 << 20
"""The size of the results after which a page ends."""


class _Step(NamedTuple):
    """A step without its result. Steps of the same millisecond sort by the commit that recorded them."""

    recorded_at: int
    version: int
    position: int
    identity: str
    duration_ms: int
    size: int


@operation(ReadStepsArgs)
async def read_steps(engine: Context, args: ReadStepsArgs, envelope: Envelope) -> RecordedSteps:
    """Return a page of an execution's steps.

    Raises:
        ExecutionNotFound: the execution does not exist.
        InvalidInput: the cursor is malformed.
    """
    cursor = args.cursor or "0"
    if not (cursor.isascii() and cursor.isdigit()):
        raise InvalidInput(field="cursor", value=repr(cursor), rule="a cursor that this list has returned")
    execution = await require_execution(engine, args.execution_id, envelope.namespace)
    first = int(cursor)
    wanted = first + args.limit if args.order is StepOrder.RECORDED else None
    steps = await _scan(engine, execution, wanted, with_plumbing=args.with_plumbing)
    numbered = list(enumerate(steps, 1))
    if args.order is StepOrder.SLOWEST:
        numbered.sort(key=lambda item: -item[1].duration_ms)
    elif args.order is StepOrder.LATEST:
        numbered.reverse()
    numbers, size = dict[str, int](), 0
    for number, step in numbered[first : first + args.limit]:
        size += step.size
        if numbers and size > PAGE_BYTES:
            break
        numbers[step.identity] = number
    entries = await load_all(engine.store, JournalRecord, numbers)
    end = first + len(numbers)
    return RecordedSteps(
        steps=tuple(_recorded_step(entry, numbers[entry.identity]) for entry in entries),
        next_cursor=str(end) if end < len(steps) else None,
    )


async def _scan(
    engine: Context, execution: Execution, wanted: int | None, *, with_plumbing: bool
) -> list[_Step]:
    """Return the steps in their order: all of them, or at least one more than the first ``wanted``."""
    scope = index_scope(execution.execution_id, str(execution.journal_generation))
    has_start_times = execution.journal_format >= FORMAT_3
    steps: list[_Step] = []
    async for rows in index_pages(engine.store, JOURNAL, scope, PAGE_ENTRIES):
        if wanted is not None and len(steps) > wanted and rows[0][0] > steps[wanted].recorded_at:
            break
        loaded = await engine.store.load([key_for(JournalRecord, identity) for _, identity in rows])
        steps += sorted(
            _Step(
                entry.recorded_at,
                version,
                entry.position,
                entry.identity,
                -1 if entry.started_at is None else entry.recorded_at - entry.started_at,
                len(entry.value or b""),
            )
            for _, version, entry in loaded.rows
            if isinstance(entry, JournalRecord) and is_listed_step(entry, has_start_times=has_start_times)
            if with_plumbing or not is_plumbing_step(entry)
        )
    return sorted(steps)


def _recorded_step(entry: JournalRecord, number: int) -> RecordedStep:
    try:
        result, encoding = msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])
    except msgspec.DecodeError, UnicodeError:
        # A worker written in another language may record any bytes.
        result, encoding = entry.value or b"", None
    branch, name = shown_parts(entry.full_name or entry.name)
    return RecordedStep(
        number=number,
        name=name,
        branch=branch,
        started_at=entry.started_at,
        duration_ms=None if entry.started_at is None else max(0, entry.recorded_at - entry.started_at),
        result=result,
        result_encoding=encoding,
    )
