"""Grouping failed and failing executions by reason. A group's label is true of every execution in it.

The label is the text that all of a group's errors have in common. If there are too many to read, it is the
pattern by which they were grouped.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from flowfabric.contracts.counts import FailureReason, ListFailureReasonsArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.core import filters, indexes
from flowfabric.core.awaited_runs import with_first_cause
from flowfabric.core.journal.roles import step_title
from flowfabric.core.outlines import FIELDS_OF_CONDITION, Outline
from flowfabric.core.state import is_paused, public_state
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.counts import COUNT_MAX
from flowfabric.engine.operations.lists import EXAMINED_PER_CALL, Row, load_outlines, members
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import FAILED_STATES, Search
lazy from flowfabric.core.error_patterns import CHARS_COMPARED, coarse_pattern_of, common_text, pattern_of
lazy from flowfabric.engine.context import Context
lazy from flowfabric.util.redaction import mask

REASONS_MAX: Final = 100
"""The maximum number of distinct failure reasons that are read from the index of reasons.

If there are more, only the most recent failed executions of each kind are loaded and grouped by reason.
"""
COMPARED_MAX: Final = 1_000
"""The number of errors that one call compares for its labels, beyond the examples."""
EXAMPLES: Final = 4
_FAILED_FIELDS: Final = f"completed_at {FIELDS_OF_CONDITION['state']} {FIELDS_OF_CONDITION['reason_id']}"


_Group: TypeAlias = tuple[list[Row], bool]
"""The end times and ids of some executions, latest first, and whether there are no others."""


class _Label(NamedTuple):
    """The name of a step and an error, of one execution or of a group."""

    step: str
    text: str


@operation(ListFailureReasonsArgs)
async def list_failure_reasons(
    engine: Context, args: ListFailureReasonsArgs, envelope: Envelope
) -> tuple[FailureReason, ...]:
    """Return failures grouped by reason, most frequent first."""
    now = await engine.store.now()
    criteria = ExecutionFilter(since=args.since, until=args.until, kind=args.kind).at(now)
    search = await Search.begin(engine, envelope.namespace)
    group = _failing_reasons if args.failing else _failed_reasons
    return tuple(await group(search, criteria, args.limit))


async def _failed_reasons(search: Search, criteria: ExecutionFilter, limit: int) -> list[FailureReason]:
    async def load(rows: Iterable[Row]) -> dict[str, Outline]:
        loaded = await load_outlines(search.engine, members(rows), search.namespace, _FAILED_FIELDS)
        return {member: one for member, one in loaded.items() if one.outcome in filters.FAILURES}

    groups = await _failures_by_reason(search, criteria)
    groups.sort(key=lambda group: (len(group[0]), group[0][0]), reverse=True)
    del groups[max(limit, REASONS_MAX) :]
    samples = [{*rows[:EXAMPLES], rows[-1]} for rows, _ in groups]
    sampled = await load(set[Row]().union(*samples))
    reasons, room = list[FailureReason](), COMPARED_MAX
    for (rows, exact), sample in zip(groups, samples, strict=True):
        examples = [sampled[member] for _, member in sorted(sample) if member in sampled]
        if len(reasons) == limit or not examples or criteria.kind not in (None, examples[0].execution_kind):
            continue
        example, reason_id = examples[-1], filters.reason_id_of(examples[-1])
        label = _common_label(map(_failure_of, examples))
        if not exact or len(rows) > len(sample):
            pattern = _pattern_label(_failure_of(example), reason_id, example.execution_kind, example.outcome)
            if label != pattern and exact and len(rows) <= room:
                room -= len(rows)
                label = _common_label(map(_failure_of, (example, *(await load(rows)).values())))
            else:
                label = pattern
        reasons.append(
            FailureReason(
                reason_id=reason_id,
                namespace=example.namespace,
                kind=example.execution_kind,
                state=public_state(example),
                step=label.step,
                text=label.text,
                count=len(rows),
                exact=exact,
                first_at=rows[-1][0],
                last_at=rows[0][0],
                last_execution_id=rows[0][1],
            )
        )
    return reasons


async def _failures_by_reason(search: Search, criteria: ExecutionFilter) -> list[_Group]:
    """Group the failed executions by failure reason."""
    if await search.is_indexed():
        if (groups := await _read_scopes(search, indexes.REASONS, criteria, COUNT_MAX)) is not None:
            return groups
        if (kinds := await _read_scopes(search, indexes.FAILED, criteria, EXAMINED_PER_CALL)) is not None:
            # The kinds share the limit, so that one whose errors name many hosts hides no other.
            groups, room = [], EXAMINED_PER_CALL
            for left, (rows, exact) in zip(
                range(len(kinds), 0, -1), sorted(kinds, key=lambda kind: len(kind[0])), strict=True
            ):
                taken = rows[: room // left]
                room -= len(taken)
                failed = await load_outlines(search.engine, members(taken), search.namespace, _FAILED_FIELDS)
                groups += _grouped(failed.values(), exact=exact and len(taken) == len(rows))
            return groups
    groups = []
    for state in FAILED_STATES:
        scan = await search.scan(replace(criteria, state=state), None, EXAMINED_PER_CALL)
        groups += _grouped(await scan.outlines(_FAILED_FIELDS), exact=scan.next_cursor is None)
    return groups


async def _read_scopes(
    search: Search, index: str, criteria: ExecutionFilter, limit: int
) -> list[_Group] | None:
    """Return the latest rows of each scope of an index in the filter's period, or None for too many."""
    store, groups = search.engine.store, list[_Group]()
    scopes = [
        scope
        for _, prefix in search.everywhere(index, "")
        for scope in await store.index_scopes(index, prefix, limit=REASONS_MAX + 1)
    ]
    if len(scopes) > REASONS_MAX:
        return None
    since = None if criteria.since is None else int(criteria.since)
    end = None if criteria.until is None else (int(criteria.until), "")
    for scope in scopes:
        if rows := await store.read_index(
            index, scope, after=end, upto=since, limit=limit + 1, descending=True
        ):
            groups.append((rows[:limit], len(rows) <= limit))
    return groups


def _grouped(executions: Iterable[Outline], *, exact: bool) -> list[_Group]:
    by_reason: dict[tuple[str, str], list[Row]] = defaultdict(list)
    for one in executions:
        if one.outcome in filters.FAILURES:
            by_reason[one.namespace, filters.reason_id_of(one)].append(
                (one.completed_at or 0, one.execution_id)
            )
    return [(sorted(rows, reverse=True), exact) for rows in by_reason.values()]


async def _failing_reasons(search: Search, criteria: ExecutionFilter, limit: int) -> list[FailureReason]:
    """Group the newest failing executions that match a filter."""
    scan = await search.scan(replace(criteria, failing=True), None, COUNT_MAX)
    groups: dict[tuple[str, str], list[Outline]] = defaultdict(list)
    outlines = await scan.outlines(f"execution_kind pause_reason {FIELDS_OF_CONDITION['state']}")
    for execution in sorted(outlines, key=lambda one: one.failing[0].failed_at, reverse=True):
        groups[execution.namespace, execution.failing[0].reason_id].append(execution)
    reasons, room, exact = list[FailureReason](), COMPARED_MAX, scan.next_cursor is None
    for executions in sorted(groups.values(), key=len, reverse=True)[:limit]:
        latest, calls = executions[0], [one.failing[0] for one in executions]
        errors = [_Label(step_title(name), error) for name, error in {(one.name, one.error) for one in calls}]
        if exact and len(errors) <= max(room, EXAMPLES):
            room -= len(errors)
            label = _common_label(errors)
        else:
            label = _pattern_label(errors[0], calls[0].reason_id, latest.execution_kind, filters.FAILING)
        reasons.append(
            FailureReason(
                reason_id=calls[0].reason_id,
                namespace=latest.namespace,
                kind=latest.execution_kind,
                state=public_state(latest),
                step=label.step,
                text=label.text,
                count=len(calls),
                exact=exact,
                first_at=min(one.since for one in calls),
                last_at=calls[0].failed_at,
                last_execution_id=latest.execution_id,
                next_try_at=min(
                    (one.failing[0].next_try_at for one in executions if not is_paused(one)), default=None
                ),
                paused=sum(map(is_paused, executions)),
            )
        )
    return reasons


def _failure_of(execution: Outline) -> _Label:
    return _Label(filters.failure_step_of(execution), execution.failure_reason)


def _common_label(errors: Iterable[_Label]) -> _Label:
    steps, texts = zip(*errors, strict=True)
    return _shortened(common_text(steps), common_text(map(with_first_cause, texts)))


def _pattern_label(error: _Label, reason_id: str, kind: str, outcome: str) -> _Label:
    """Return the pattern that all errors of a group have. An earlier release may have formed the group."""
    if reason_id != filters.group_id(kind, outcome, *error):
        return _shortened(coarse_pattern_of(mask(error.step)), coarse_pattern_of(mask(error.text)))
    return _shortened(pattern_of(mask(error.step)), pattern_of(mask(with_first_cause(error.text))))


def _shortened(step: str, text: str) -> _Label:
    return _Label(*(filters.text_prefix(one.encode(), CHARS_COMPARED) for one in (step, text)))
