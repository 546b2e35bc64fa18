"""Reading an execution's log records."""

import logging
import re
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.logs import LOG_RECORDS_MAX, LogRecord, LogsPage, ReadLogsArgs
from flowfabric.core.projection import project
from flowfabric.core.records import RunLog, StoredLogRecord, decoder_of
from flowfabric.engine.operations.lists import load_one, require_execution
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

_CURSOR: Final = re.compile(r"([0-9]{1,10})-([0-9]{1,18})")


@operation(ReadLogsArgs)
async def read_logs(engine: Context, args: ReadLogsArgs, envelope: Envelope) -> LogsPage:
    """Return a page of an execution's log records.

    Raises:
        ExecutionNotFound: the execution does not exist.
        InvalidInput: the level is unknown, or the cursor is malformed.
    """
    lowest, cursor = _severity_of(args.level), _position_of(args.cursor)
    await require_execution(engine, args.execution_id, envelope.namespace)
    log = await load_one(engine.store, RunLog, args.execution_id)
    if log is None:
        return LogsPage(logs=())
    direction = -1 if args.from_end else 1
    found: list[tuple[int, int, StoredLogRecord]] = []
    for attempt in log.attempts[::direction]:
        index, first, last = attempt.attempt_index, attempt.first, attempt.last
        if cursor is not None and index == cursor[0]:
            first, last = (first, cursor[1] - 1) if args.from_end else (cursor[1] + 1, last)
        if first > last or (cursor is not None and (index - cursor[0]) * direction < 0):
            continue
        frames = await engine.store.read_frames(
            log.stream(index), first=(first, 0), last=(last, 0), limit=LOG_RECORDS_MAX
        )
        try:
            records = [(index, frame.ms, decoder_of(StoredLogRecord).decode(frame.data)) for frame in frames]
        except msgspec.DecodeError as error:
            raise errors.StoreCorrupt(stream=log.stream(index)) from error
        found += [
            item
            for item in records[::direction]
            if item[2].severity >= lowest and args.step_digest in (0, item[2].step_digest)
        ]
        if len(found) > args.limit:
            break
    page = found[: args.limit]
    return LogsPage(
        logs=tuple(project(LogRecord, record, attempt=index) for index, _, record in page[::direction]),
        dropped=log.dropped,
        next_cursor=f"{page[-1][0]}-{page[-1][1]}" if len(found) > len(page) else None,
    )


def _severity_of(level: str | None) -> int:
    if not level or (level.isascii() and level.isdigit()):
        return int(level or 0)
    severity = logging.getLevelNamesMapping().get(level.upper())
    if severity is None:
        rule = "one of info, warning, error and critical, or a level's number"
        raise errors.InvalidInput(field="level", value=repr(level), rule=rule)
    return severity


def _position_of(cursor: str | None) -> tuple[int, int] | None:
    if not cursor:
        return None
    if (match := _CURSOR.fullmatch(cursor)) is None:
        raise errors.InvalidInput(
            field="cursor", value=repr(cursor), rule="a cursor that this list has returned"
        )
    return int(match[1]), int(match[2])
