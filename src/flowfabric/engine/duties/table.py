"""The definitions of all background duties. Each names an index of due entries and a command to run."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import lru_cache, partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.bulk import AdvanceBulkArgs
from flowfabric.contracts.executions import ExpireExecutionArgs, ExpireReason, PromoteDelayedArgs
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.suspensions import ExpireSuspensionArgs
from flowfabric.core import commands, indexes
from flowfabric.core.records import StoredPeriods
from flowfabric.core.retention import KEEP_ALL, RetentionPolicy
from flowfabric.core.rules.submissions import KEY_RESERVATION_GRACE_MS
from flowfabric.engine.operations.log_retention import first_to_trim, trim_log
from flowfabric.engine.operations.outbox import (
    apply_pending_release,
    cancel_member,
    deliver,
    finish_lock_change,
    forget_pending_release,
    start_lock_change,
    wake_all,
)
from flowfabric.engine.operations.reindex import backfill_indexes
from flowfabric.engine.operations.retention_periods import PeriodSource
from flowfabric.engine.operations.retention_sweeps import (
    PAGES,
    SWEEPS,
    execute_trims,
    replace_earlier_dates,
    trim_command,
)
from flowfabric.engine.operations.rounds import sweep_command
from flowfabric.engine.operations.schedules import rewind_schedules
from flowfabric.engine.operations.wait_repairs import repair_waits
from flowfabric.stores.base import Store, split_tag
lazy from flowfabric.engine.engine import Engine

HEADROOM_PAGES: Final = 100
"""The maximum number of pages of blocked executions that one sweep unblocks per budget or quota."""
PAGE: Final = 100
CHORE_MS: Final = 2_000
LOG_CHORE_MS: Final = 10_000


class Duty(msgspec.Struct, frozen=True):
    """One background duty."""

    name: str
    index: str
    interval_ms: int
    """The longest pause between two sweeps.

    The pause ends earlier if an entry becomes due or a notification arrives.
    """
    command: Callable[[str], Command[Any]] | None = None
    """A function that builds the command for one due entry, given the entry's id in the index."""
    forget: Callable[[str], Command[Any]] | None = None
    """A function that builds a second command, which removes the due entry from the index.

    It is needed when ``command`` runs in a different partition from the entry, and so cannot remove it.
    """
    scope: str = ""
    grace_ms: int = 0
    """The delay between the time stored in an index entry and the time at which the duty processes it."""
    is_recheck: bool = False
    """Whether the duty only repairs what a failover has lost, so that a test's clock need not stop for it."""
    gather_ms: int = 0
    """The shortest time between the starts of two sweeps, so that successive entries share a commit.

    It is set for a *chore*: a duty that only frees space, and for which no run waits.
    """
    is_hastened: bool = False
    """Whether a setting has shortened the interval. The process then never stands by for this duty."""
    page: int = PAGE
    """The number of entries that are processed together."""
    execute: Callable[[Engine, list[Command[Any]]], Awaitable[list[Any]]] | None = None
    """An optional function that executes a page of commands together, if that is cheaper than one by one."""
    whole: Callable[[Engine], Awaitable[int]] | None = None
    """A function that performs the entire sweep, for a duty that has no index of due times.

    It returns the number of items that it processed.
    """
    first: Callable[[Store], Awaitable[list[tuple[int, str]]]] | None = None
    """A function that reads the first entry for ``whole``. Without it, every process runs that duty."""
    timers: tuple[Duty, ...] = ()
    """The sub-duties that are used instead of ``command``, one for each type of execution timer.

    Their names are the timer names that ``indexes.timers_of`` returns.
    """
    own_periods: PeriodSource | None = None
    """For a retention duty, the process's own settings. Pass such a duty through ``under_periods``."""

    @property
    def parts(self) -> tuple[Duty, ...]:
        """The sub-duties in ``timers`` if there are any, otherwise this duty alone.

        Their names are the duty names that appear in settings and metrics.
        """
        return self.timers or (self,)


def _each(command: type[Command[Any]], **fields: Any) -> Callable[[str], Command[Any]]:
    """Return a function that builds ``command``, passing the id of a due entry as the first field."""
    return lambda member: command(**{command.__struct_fields__[0]: member}, **fields)


_ALWAYS: Final = (
    Duty("suspension_timeout", indexes.DUE_SUSPENSION, 2_000, _each(ExpireSuspensionArgs)),
    Duty("pending_wp_expiry", indexes.DUE_WAITPOINT, 5_000, _each(commands.ExpireWaitpointArgs)),
    Duty(
        "reservation_settler",
        indexes.DUE_KEY_RESERVATION,
        15_000,
        _each(commands.SettleReservationArgs),
        scope="open",
        grace_ms=KEY_RESERVATION_GRACE_MS,
    ),
    Duty(
        "reservation_expiry",
        indexes.DUE_KEY_RESERVATION,
        60_000,
        _each(commands.SettleReservationArgs),
        scope="confirmed",
        gather_ms=CHORE_MS,
    ),
    Duty("dedup_expiry", indexes.DUE_DEDUP, 60_000, _each(commands.ForgetDedupArgs), gather_ms=CHORE_MS),
    # The delay lets one sweep cover all the rounds of an execution that restarts many times a second.
    Duty("past_rounds", indexes.DUE_ROUND, 15_000, sweep_command, grace_ms=1_000),
    Duty("live_frame_expiry", indexes.DUE_LIVE_FRAMES, 5_000, _each(commands.ExpireLiveFramesArgs)),
    Duty(
        "bulk_actions",
        indexes.DUE_BULK,
        5_000,
        lambda member: AdvanceBulkArgs(bulk_id=split_tag(member)[0], rounds=20),
        page=4,
    ),
    Duty(
        "tally_expiry",
        indexes.DUE_TALLY,
        3_600_000,
        lambda member: commands.ForgetTallyArgs(tally_id=split_tag(member)[0]),
        gather_ms=CHORE_MS,
    ),
    Duty(
        "failing_checks",
        indexes.DUE_FAILING,
        60_000,
        _each(commands.CheckFailingArgs),
        is_recheck=True,
        gather_ms=CHORE_MS,
    ),
    Duty("index_backfill", "", 3_600_000, whole=backfill_indexes),
    Duty("deletions", indexes.DUE_DELETION, 60_000, _each(commands.FinishDeletionArgs), grace_ms=30_000),
    Duty("message_delivery", indexes.DUE_MESSAGE, 15_000, deliver),
    Duty("waiter_wakeup", indexes.DUE_WAITERS, 15_000, wake_all),
    Duty("wait_repair", "", 60_000, whole=repair_waits, is_recheck=True),
    Duty("flow_cancellation", indexes.DUE_MEMBER_CANCEL, 15_000, cancel_member),
    # A new entry prompts a sweep only if it is due within `NEAR_MS`, so a longer interval would miss others.
    Duty("budget_reset", indexes.DUE_BUDGET_RESET, 5_000, _each(commands.RollBudgetArgs)),
    Duty("reserved_usage", indexes.DUE_RESERVED_USAGE, 15_000, _each(commands.LapseReservationsArgs)),
    Duty("ledger_pruner", indexes.DUE_LEDGER, 15_000, _each(commands.PruneLedgersArgs)),
    Duty(
        "unblock", indexes.DUE_HEADROOM, 5_000, _each(commands.ReleaseBlockedWorkArgs, pages=HEADROOM_PAGES)
    ),
    Duty("quota_reconciler", indexes.DUE_ADMISSION, 30_000, _each(commands.SettleAdmissionArgs)),
    Duty(
        "quota_slot_checks",
        indexes.DUE_ADMISSION,
        60_000,
        _each(commands.SettleAdmissionArgs),
        scope="confirmed",
        is_recheck=True,
    ),
    Duty("quota_limits", indexes.DUE_QUOTA_LIMITS, 15_000, _each(commands.UpdateQuotaKeysArgs), page=4),
    Duty(
        "quota_key_expiry",
        indexes.DUE_QUOTA_KEY,
        60_000,
        _each(commands.ForgetQuotaKeyArgs),
        gather_ms=CHORE_MS,
    ),
    Duty(
        "admission_return", indexes.DUE_PENDING_RELEASE, 15_000, apply_pending_release, forget_pending_release
    ),
    # Submissions of `ff.within` join their locks through this duty, unless a later request comes first.
    Duty("lock_changes", indexes.DUE_LOCK, 1_000, start_lock_change, finish_lock_change),
    Duty("lock_checks", indexes.DUE_LOCK_CHECK, 60_000, finish_lock_change, is_recheck=True),
    Duty("schedule_rewind", indexes.SCHEDULE_CLOCK, 5_000, whole=rewind_schedules),
    Duty("schedules", indexes.DUE_SCHEDULE, 1_000, _each(commands.TickScheduleArgs)),
    Duty("worker_registry_ttl_sweep", indexes.DUE_WORKER, 30_000, _each(commands.ExpireWorkerArgs)),
    Duty("worker_death", indexes.DUE_WORKER_DEATH, 5_000, _each(commands.SettleWorkerDeathArgs)),
)
"""The background duties that do not depend on the arguments of ``duties()``."""


def duties(
    *,
    reclaim_grace_ms: int = 0,
    retention_ms: int | None = RETENTION_MS,
    failed_retention_ms: int | None = None,
    own_periods: frozenset[str] = frozenset(),
) -> tuple[Duty, ...]:
    """Return all background duties of an engine.

    Args:
        reclaim_grace_ms: the delay between a lease's expiry and the time at which other workers may reclaim
            the execution.
        retention_ms: how long finished executions and flows are kept; None keeps them for ever. Stored
            periods replace this one and the next.
        failed_retention_ms: how long failed or expired executions and flows are kept; None means
            ``retention_ms``.
        own_periods: the names of the periods that a setting has chosen. The process declares these, and
            other processes' declarations lengthen the rest.
    """
    due, expire = indexes.DUE_EXECUTION, partial(_each, ExpireExecutionArgs)
    timers = (
        Duty("lease_expiry", due, 1_500, _each(commands.ExpireLeaseArgs, reclaim_grace_ms=reclaim_grace_ms)),
        Duty("reclaim_grace", due, 1_500, _each(commands.EndReclaimGraceArgs)),
        Duty("delayed_promoter", due, 750, _each(PromoteDelayedArgs)),
        Duty("route_check", due, 5_000, _each(commands.UnblockRouteArgs)),
        Duty("attempt_timeout", due, 2_000, expire(expire_reason=ExpireReason.ATTEMPT_TIMEOUT)),
        Duty("execution_deadline", due, 5_000, expire(expire_reason=ExpireReason.EXECUTION_DEADLINE)),
    )
    return (_of_timers(timers), *_ALWAYS, *retention_duties(retention_ms, failed_retention_ms, own_periods))


def _of_timers(timers: tuple[Duty, ...]) -> Duty:
    interval_ms = min(timer.interval_ms for timer in timers)
    return Duty(
        name="execution_timers",
        index=indexes.DUE_EXECUTION,
        interval_ms=interval_ms,
        is_hastened=any(timer.is_hastened for timer in timers),
        timers=timers,
    )


def with_intervals(all_duties: Iterable[Duty], intervals: Mapping[str, int | None]) -> tuple[Duty, ...]:
    """Return the background duties with their sweep intervals overridden.

    ``intervals`` maps duty names to milliseconds. A value of None disables the duty.
    """
    chosen = []
    for duty in all_duties:
        if duty.timers:
            if timers := with_intervals(duty.timers, intervals):
                chosen.append(_of_timers(timers))
        elif (interval_ms := intervals.get(duty.name, duty.interval_ms)) is not None:
            chosen.append(replace(duty, interval_ms=interval_ms, is_hastened=interval_ms < duty.interval_ms))
    return tuple(chosen)


def retention_duties(
    retention_ms: int | None,
    failed_retention_ms: int | None = None,
    own_periods: frozenset[str] = frozenset(),
) -> tuple[Duty, ...]:
    """Return the duties that delete executions, flows and events past their retention, oldest first."""
    policy = RetentionPolicy.of_settings(retention_ms, failed_retention_ms)
    return tuple(_retention_duties(PeriodSource(policy, own_periods), policy).values())


def under_periods(duty: Duty, record: StoredPeriods) -> Duty | None:
    """Return a duty as it runs while the store has these periods, or None if retention is then off."""
    if duty.own_periods is None:
        return duty
    if (policy := duty.own_periods.under(record)) == KEEP_ALL:
        return None
    if policy == duty.own_periods.given:
        return duty
    current = _retention_duties(duty.own_periods, policy)[duty.name]
    return replace(current, interval_ms=duty.interval_ms, is_hastened=duty.is_hastened)


@lru_cache(maxsize=8)
def _retention_duties(source: PeriodSource, policy: RetentionPolicy) -> Mapping[str, Duty]:
    """Return the retention duties by name, scheduled by ``policy``. Each removal reads the periods again."""
    retention_ms = policy.retention_ms

    def sweeping(name: str, index: str, **fields: Any) -> Duty:
        command = partial(trim_command, index, policy)
        return Duty(
            name,
            index,
            60_000,
            command,
            gather_ms=CHORE_MS,
            page=PAGES[index],
            execute=partial(execute_trims, source=source),
            **fields,
        )

    all_duties = (
        *(
            sweeping(name, index, scope=period, grace_ms=policy.length_ms(period))
            for name, (index, period) in SWEEPS.items()
        ),
        sweeping("retention_rechecks", indexes.RETENTION_RECHECK),
        Duty("retention_backfill", "", 3_600_000, whole=partial(replace_earlier_dates, source=source)),
        Duty(
            "event_log_trimmer",
            "",
            60_000,
            grace_ms=retention_ms,
            gather_ms=LOG_CHORE_MS,
            whole=partial(trim_log, retention_ms=retention_ms, source=source),
            first=partial(first_to_trim, retention_ms=retention_ms),
        ),
    )
    return {duty.name: replace(duty, own_periods=source) for duty in all_duties}


DUTIES: Final = duties()
