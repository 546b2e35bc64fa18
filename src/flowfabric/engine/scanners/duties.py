"""Every duty, as data: which index tells what is due, and which command acts on it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.contracts.bulk import AdvanceBulkArgs
from flowfabric.contracts.executions import ExpireExecutionArgs, ExpireReason, PromoteDelayedArgs
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.suspensions import ExpireSuspensionArgs
from flowfabric.core import indexes
from flowfabric.core.commands import (
    EndReclaimGraceArgs,
    ExpireLeaseArgs,
    ExpireLiveFramesArgs,
    ExpireWaitpointArgs,
    ExpireWorkerArgs,
    ForgetDedupArgs,
    ForgetQuotaKeyArgs,
    ForgetTallyArgs,
    LapseReservationsArgs,
    PruneLedgersArgs,
    ReleaseBlockedWorkArgs,
    RollBudgetArgs,
    SettleAdmissionArgs,
    SettleReservationArgs,
    SettleWorkerDeathArgs,
    TickScheduleArgs,
)
from flowfabric.core.rules.creation import RESERVATION_GRACE_MS
from flowfabric.engine.backfill import backfill_indexes
from flowfabric.engine.outbox import apply_pending_release, cancel_member, deliver, forget_pending_release
from flowfabric.engine.retention import PAGE as RETENTION_PAGE
from flowfabric.engine.retention import PIECE_MIN, trim_command, trim_executions, trim_log
from flowfabric.stores.base import split_tag

if TYPE_CHECKING:
    from flowfabric.engine.engine import Engine

HEADROOM_PAGES: Final = 100
"""How many pages of those that wait one sweep lets go."""
PAGE: Final = 100


def _no_command(member: str) -> Command[Any]:
    raise AssertionError(f"a duty without an index was given {member}")


class Duty(msgspec.Struct, frozen=True, kw_only=True):
    """One background duty."""

    name: str
    index: str
    interval_ms: int
    """The longest pause between two sweeps; the next entry, or a wake-up, ends it sooner."""
    command: Callable[[str], Command[Any]] = _no_command
    """Makes the command for one index member."""
    forget: Callable[[str], Command[Any]] | None = None
    """Makes the command that removes the entry, if ``command`` cannot: it lies in another partition."""
    scope: str = ""
    grace_ms: int = 0
    """How long after its instant an entry is due."""
    page: int = PAGE
    """How many entries are done side by side."""
    execute: Callable[[Engine, list[Command[Any]]], Awaitable[list[Any]]] | None = None
    """Carries out the commands of a page, where that is cheaper than one by one."""
    whole: Callable[[Engine], Awaitable[int]] | None = None
    """Does the duty without an index of instants. Returns how much there was to do."""
    timers: tuple[Duty, ...] = ()
    """In the place of ``command``: what to do for each of ``indexes.timers_of`` an execution, by its name."""

    @property
    def parts(self) -> tuple[Duty, ...]:
        """What settings and metrics know this duty as."""
        return self.timers or (self,)


_ALWAYS: Final = (
    Duty(
        name="suspension_timeout",
        index=indexes.DUE_SUSPENSION,
        interval_ms=2_000,
        command=lambda member: ExpireSuspensionArgs(execution_id=member),
    ),
    Duty(
        name="pending_wp_expiry",
        index=indexes.DUE_WAITPOINT,
        interval_ms=5_000,
        command=lambda member: ExpireWaitpointArgs(waitpoint_identity=member),
    ),
    Duty(
        name="reservation_settler",
        index=indexes.DUE_RESERVATION,
        scope="open",
        grace_ms=RESERVATION_GRACE_MS,
        interval_ms=15_000,
        command=lambda member: SettleReservationArgs(reservation_id=member),
    ),
    Duty(
        name="reservation_expiry",
        index=indexes.DUE_RESERVATION,
        scope="confirmed",
        interval_ms=60_000,
        command=lambda member: SettleReservationArgs(reservation_id=member),
    ),
    Duty(
        name="dedup_expiry",
        index=indexes.DUE_DEDUP,
        interval_ms=60_000,
        command=lambda member: ForgetDedupArgs(dedup_id=member),
    ),
    Duty(
        name="live_frame_expiry",
        index=indexes.DUE_LIVE_FRAMES,
        interval_ms=5_000,
        command=lambda member: ExpireLiveFramesArgs(stream_id=member),
    ),
    Duty(
        name="bulk_actions",
        index=indexes.DUE_BULK,
        interval_ms=5_000,
        page=4,
        command=lambda member: AdvanceBulkArgs(bulk_id=split_tag(member)[0], rounds=20),
    ),
    Duty(
        name="tally_expiry",
        index=indexes.DUE_TALLY,
        interval_ms=3_600_000,
        command=lambda member: ForgetTallyArgs(tally_id=split_tag(member)[0]),
    ),
    Duty(name="index_backfill", index="", interval_ms=3_600_000, whole=backfill_indexes),
    Duty(name="message_delivery", index=indexes.DUE_MESSAGE, interval_ms=15_000, command=deliver),
    Duty(
        name="flow_cancellation",
        index=indexes.DUE_MEMBER_CANCEL,
        interval_ms=15_000,
        command=cancel_member,
    ),
    Duty(
        name="budget_reset",
        index=indexes.DUE_BUDGET_RESET,
        interval_ms=15_000,
        command=lambda member: RollBudgetArgs(budget_identity=member),
    ),
    Duty(
        name="reserved_usage",
        index=indexes.DUE_RESERVED,
        interval_ms=15_000,
        command=lambda member: LapseReservationsArgs(ledger_id=member),
    ),
    Duty(
        name="ledger_pruner",
        index=indexes.DUE_LEDGER,
        interval_ms=15_000,
        command=lambda member: PruneLedgersArgs(budget_identity=member),
    ),
    Duty(
        name="unblock",
        index=indexes.DUE_HEADROOM,
        interval_ms=5_000,
        command=lambda member: ReleaseBlockedWorkArgs(subject=member, pages=HEADROOM_PAGES),
    ),
    Duty(
        name="quota_reconciler",
        index=indexes.DUE_ADMISSION,
        interval_ms=30_000,
        command=lambda member: SettleAdmissionArgs(admission_id=member),
    ),
    Duty(
        name="quota_key_expiry",
        index=indexes.DUE_QUOTA_KEY,
        interval_ms=60_000,
        command=lambda member: ForgetQuotaKeyArgs(quota_identity=member),
    ),
    Duty(
        name="admission_return",
        index=indexes.DUE_PENDING_RELEASE,
        interval_ms=15_000,
        command=apply_pending_release,
        forget=forget_pending_release,
    ),
    Duty(
        name="schedules",
        index=indexes.DUE_SCHEDULE,
        interval_ms=1_000,
        command=lambda member: TickScheduleArgs(schedule_identity=member),
    ),
    Duty(
        name="worker_registry_ttl_sweep",
        index=indexes.DUE_WORKER,
        interval_ms=30_000,
        command=lambda member: ExpireWorkerArgs(worker_identity=member),
    ),
    Duty(
        name="worker_death",
        index=indexes.DUE_WORKER_DEATH,
        interval_ms=5_000,
        command=lambda member: SettleWorkerDeathArgs(death_id=member),
    ),
)
"""The duties that nobody can set."""


def duties(
    *,
    reclaim_grace_ms: int = 0,
    retention_ms: int | None = RETENTION_MS,
    failed_retention_ms: int | None = None,
) -> tuple[Duty, ...]:
    """All duties of an engine.

    Args:
        reclaim_grace_ms: how long a lapsed lease keeps others from reclaiming the execution.
        retention_ms: how long what has ended is kept; None keeps it for ever.
        failed_retention_ms: how long what has failed or expired is kept; None for as long as the rest.
    """
    timers = (
        _timer("lease_expiry", 1_500, ExpireLeaseArgs, reclaim_grace_ms=reclaim_grace_ms),
        _timer("reclaim_grace", 1_500, EndReclaimGraceArgs),
        _timer("delayed_promoter", 750, PromoteDelayedArgs),
        _timer("attempt_timeout", 2_000, ExpireExecutionArgs, expire_reason=ExpireReason.ATTEMPT_TIMEOUT),
        _timer(
            "execution_deadline", 5_000, ExpireExecutionArgs, expire_reason=ExpireReason.EXECUTION_DEADLINE
        ),
    )
    retention = () if retention_ms is None else retention_duties(retention_ms, failed_retention_ms)
    return (_of_timers(timers), *_ALWAYS, *retention)


def _timer(name: str, interval_ms: int, command: Callable[..., Command[Any]], **fields: Any) -> Duty:
    return Duty(
        name=name,
        index=indexes.DUE_EXECUTION,
        interval_ms=interval_ms,
        command=lambda member: command(execution_id=member, **fields),
    )


def _of_timers(timers: tuple[Duty, ...]) -> Duty:
    interval_ms = min(timer.interval_ms for timer in timers)
    return Duty(name="execution_timers", index=indexes.DUE_EXECUTION, interval_ms=interval_ms, timers=timers)


def with_intervals(found: Iterable[Duty], intervals: Mapping[str, int | None]) -> tuple[Duty, ...]:
    """The duties with other intervals, without those that have none.

    Args:
        found: some duties.
        intervals: the longest pause of duties in milliseconds, by their names; None leaves one out.
    """
    chosen = []
    for duty in found:
        if duty.timers:
            if timers := with_intervals(duty.timers, intervals):
                chosen.append(_of_timers(timers))
        elif (interval_ms := intervals.get(duty.name, duty.interval_ms)) is not None:
            chosen.append(msgspec.structs.replace(duty, interval_ms=interval_ms))
    return tuple(chosen)


def retention_duties(retention_ms: int, failed_retention_ms: int | None = None) -> tuple[Duty, ...]:
    """Those that remove what ended longer ago, the oldest first, and the events of that time."""
    graces = {"": retention_ms, indexes.OWN_SCOPE: 0, indexes.FLOW_SCOPE: retention_ms}
    names = {
        "": "retention_trimmer",
        indexes.OWN_SCOPE: "retention_trimmer_own_date",
        indexes.FLOW_SCOPE: "retention_trimmer_flows",
    }
    return (
        *(
            Duty(
                name=names[scope],
                index=indexes.RETENTION_SCOPES[scope],
                scope=scope,
                grace_ms=grace_ms,
                interval_ms=60_000,
                page=PIECE_MIN if scope == indexes.FLOW_SCOPE else RETENTION_PAGE,
                execute=None if scope == indexes.FLOW_SCOPE else trim_executions,
                command=partial(
                    trim_command,
                    scope,
                    retention_ms=retention_ms,
                    failed_retention_ms=failed_retention_ms,
                ),
            )
            for scope, grace_ms in graces.items()
        ),
        Duty(
            name="event_log_trimmer",
            index="",
            interval_ms=60_000,
            whole=partial(trim_log, retention_ms=retention_ms),
        ),
    )


DUTIES: Final = duties()
