"""Retention sweeps: finding the executions and flows to examine, for the duties and for a requested pass."""

import logging
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.retention import RetentionTrimmed, TrimRetentionArgs
from flowfabric.core.commands import LogActArgs, RetentionSettled, TrimExecutionArgs, TrimFlowArgs
from flowfabric.core.earlier_retention import FLOW_SCOPE, OWN_DATE_SCOPE
from flowfabric.core.indexes import FLOW_RETENTION, RETENTION, RETENTION_RECHECK
from flowfabric.core.records import FAILED_PERIOD, NO_PERIOD, ORDINARY_PERIOD, FlowProgress
from flowfabric.core.retention import RECHECK_MS_MIN, RetentionPolicy
from flowfabric.core.rules.retention import KEPT, policy_of
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import LAST, Row, index_pages, members
from flowfabric.engine.operations.log_retention import trim_log
from flowfabric.engine.operations.registry import execute_all, operation
from flowfabric.engine.operations.retention import trim_executions
from flowfabric.engine.operations.retention_periods import PeriodSource
lazy from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.retention")

SWEEPS: Final[dict[str, tuple[str, str]]] = {
    "retention_trimmer": (RETENTION, ORDINARY_PERIOD),
    "retention_trimmer_failed": (RETENTION, FAILED_PERIOD),
    "retention_trimmer_own_date": (RETENTION, NO_PERIOD),
    "retention_trimmer_flows": (FLOW_RETENTION, ORDINARY_PERIOD),
    "retention_trimmer_failed_flows": (FLOW_RETENTION, FAILED_PERIOD),
    "retention_trimmer_flows_own_date": (FLOW_RETENTION, NO_PERIOD),
}
"""The index and the period of each kind of hold, by the name of the duty that sweeps it."""

PAGES: Final = {RETENTION: 1_000, FLOW_RETENTION: 16, RETENTION_RECHECK: 64}
"""The number of rows that are read at once from each index."""


class _Range(NamedTuple):
    index_name: str
    scope: str
    after: Row | None = None
    upto: int | None = None


@operation(TrimRetentionArgs)
async def trim_retention(engine: Context, args: TrimRetentionArgs, envelope: Envelope) -> RetentionTrimmed:
    """Delete all executions, flows and events whose retention period has ended."""
    if envelope.namespace is not None:
        raise errors.Unauthorized(
            "Retention covers all namespaces, so it must be run by a caller that is not restricted "
            "to one namespace."
        )
    names_no_period = policy_of(args) == (RETENTION_MS, None)
    own = frozenset(() if names_no_period else (ORDINARY_PERIOD, FAILED_PERIOD))
    source = PeriodSource(policy_of(args), own, prefers_stored=args.prefers_stored or names_no_period)
    policy = await source.read(engine.store)
    # Write the operator log entry first, because deletion takes many commits and could be interrupted by a
    # crash.
    logged = LogActArgs(act="retention_trimmed", namespace="", told={"retention_ms": policy.retention_ms})
    await execute_all(engine, [logged], envelope.actor)
    now = await engine.store.now()
    due = [
        _Range(index, period, upto=cutoff)
        for index, period in SWEEPS.values()
        if (cutoff := now - policy.length_ms(period)) >= 0
    ]
    left, executions, flows = args.limit, 0, 0
    for index, scope, start, upto in (*_earlier_dates(now), *due, _Range(RETENTION_RECHECK, "")):
        after = start
        while left and (
            page := await engine.store.read_index(
                index, scope, after=after, upto=upto, limit=min(left, PAGES[index])
            )
        ):
            settled, after = await _examine(engine, index, page, source), page[-1]
            executions += sum(one.executions for one in settled)
            flows += sum(one.flows for one in settled)
            # Every pass reads all rechecks, so counting those that stay would hide the rest for ever.
            left -= sum(one.action != KEPT for one in settled) if index == RETENTION_RECHECK else len(page)
    events = await trim_log(engine, policy.retention_ms, source)
    return RetentionTrimmed(executions=executions, flows=flows, events=events, more=not left)


async def replace_earlier_dates(engine: Context, source: PeriodSource) -> int:
    """Examine the records that formats 1 to 4 have scheduled by date, and return how many there were."""
    count = 0
    for index, scope, after, _ in _earlier_dates(await engine.store.now()):
        async for page in index_pages(engine.store, index, scope, PAGES[index], after=after):
            count += len(await _examine(engine, index, page, source))
    return count


def _earlier_dates(now: int) -> list[_Range]:
    """Return the ranges that only ``core.earlier_retention`` fills. Examining a row removes it from them."""
    # The margin leaves out the executions that end while the range is being read.
    postponed = _Range(RETENTION, ORDINARY_PERIOD, after=(now + RECHECK_MS_MIN, LAST))
    return [postponed, _Range(RETENTION, OWN_DATE_SCOPE), _Range(FLOW_RETENTION, FLOW_SCOPE)]


def trim_command(index: str, policy: RetentionPolicy, member: str) -> TrimExecutionArgs | TrimFlowArgs:
    """Build the command that examines the record of an index row."""
    kind, _, identity = member.rpartition("/")
    if index == FLOW_RETENTION or kind == FlowProgress.KIND:
        return TrimFlowArgs(flow_identity=identity, **policy._asdict())
    return TrimExecutionArgs(execution_id=identity, **policy._asdict())


async def execute_trims(engine: Context, trims: Sequence[Any], source: PeriodSource) -> list[Any]:
    """Execute one page's commands with the periods that apply now, and return each outcome or exception."""
    periods = (await source.read(engine.store))._asdict()
    trims = [replace(trim, **periods) for trim in trims]
    if all(isinstance(trim, TrimExecutionArgs) for trim in trims):
        return await trim_executions(engine, trims)
    return await engine.execute_unrestricted(trims)


async def _examine(
    engine: Context, index: str, page: list[Row], source: PeriodSource
) -> list[RetentionSettled]:
    """Apply retention to the records of some index rows. Errors are logged, and left out of the result."""
    trims = [trim_command(index, source.given, member) for member in members(page)]
    results = await execute_trims(engine, trims, source)
    for member, result in zip(members(page), results, strict=True):
        if isinstance(result, Exception):
            engine.fault_log.warn(log, f"retention: {member}", result)
    return [result for result in results if not isinstance(result, Exception)]
