"""Quota policies: admitting claims and releasing admissions.

Invariants:

- ``active`` equals the number of stored admissions.
- An execution is blocked only on a policy that is full and marked as ``waiting``, and the blocking commit
  checks the policy's version. Releasing an admission therefore cannot miss a blocked execution.
- A handler that is still stopping keeps its admission, so a concurrent retry needs a second slot.
- Each quota key is counted in its own copy of the policy, created at its first admission and deleted when
  idle.
- A policy is split into shares only while no execution waits for it. Per-key copies are never split.

Per-key copies already spread the load, and their index rows depend on their counters. A claim that only
computes a lock returns its start to the window; keeping it for later would let executions that have waited
for their lock exceed the rate.

A takeover after a crash keeps its admission, and a claim that only computes a lock or a quota key needs room
but is not counted. Without keys, a new execution queues behind the waiting ones of its lane and priority.
"""

from typing import Final, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.quotas import (
    AdmissionConcurrencyExceeded,
    AdmissionGranted,
    AdmissionRateExceeded,
    AdmissionReleased,
    AlreadyAdmitted,
    CheckAdmissionArgs,
    CheckAdmissionResult,
    QuotaPolicyLimits,
    ReadQuotaPolicyLimitsArgs,
    ReleaseAdmissionArgs,
    ReleaseAdmissionResult,
)
from flowfabric.core.commands import (
    ApplyPendingReleaseArgs,
    CorrectQuotaCounterArgs,
    ForgetPendingReleaseArgs,
    ForgetQuotaKeyArgs,
    SettleAdmissionArgs,
    Settled,
)
from flowfabric.core.indexes import eligible_scope, short_digest
from flowfabric.core.records import (
    Admission,
    Execution,
    Key,
    PendingRelease,
    QuotaPolicy,
    QuotaWindow,
    admission_identity,
    key_for,
    quota_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.quotas.windows import (
    INSTANTS_PER_PIECE,
    KEY_KEPT_MS,
    record_in_window,
    remove_from_window,
    window_frees_at,
    window_records,
)
from flowfabric.core.rules.shared.shares import (
    ACTIVE,
    ADMITTED,
    count_in_share,
    gather,
    read_total,
    shares_of,
    should_split,
    split,
)
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import LeaseState
lazy from flowfabric.core.work import Work

INSTANTS_PER_SHARE_MAX: Final = 128
"""The maximum number of admission times in one share, which is rewritten at each admission."""

ADMISSION_GRACE_MS: Final = 30_000
"""How long a quota slot stays reserved for an execution that was admitted but has not been claimed."""
ADMISSION_CHECK_MS: Final = 60_000
"""The interval at which a slot in use is checked, because a failover can lose its release."""
RECLAIMS_CHECKED_MAX: Final = 100
"""The number of lease epochs after an admission's own in which its pending release is looked for."""

UNUSED_AFTER_MS: Final = 1_000
"""The time after which the room of unblocked executions that no worker has claimed counts as unused."""


class QuotaPolicyCommand(Protocol):
    """A command that has a ``quota_policy_id``."""

    @property
    def quota_policy_id(self) -> str:
        """The id of the target quota policy."""


def quota_subject(args: QuotaPolicyCommand) -> Key:
    """Return the record key of the quota policy that a command targets."""
    return key_for(QuotaPolicy, quota_identity(args.quota_policy_id))


def _target_quota_id(args: CheckAdmissionArgs | ReleaseAdmissionArgs) -> str:
    key = args.quota_key if isinstance(args, CheckAdmissionArgs) else None
    return quota_key_id_of(args.quota_policy_id, key)


def _admission_keys(args: CheckAdmissionArgs | ReleaseAdmissionArgs) -> tuple[Key, ...]:
    admission = admission_identity(_target_quota_id(args), args.execution_id)
    return (key_for(Admission, admission), execution_subject(args))


def find_quota(work: Work, quota_policy_id: str) -> QuotaPolicy | None:
    """Return the quota policy, or None if it does not exist in the caller's namespace."""
    quota = work.read(QuotaPolicy, quota_identity(quota_policy_id))
    namespace = work.envelope.namespace
    return None if quota is None or namespace not in (None, quota.namespace) else quota


def get_quota(work: Work, quota_policy_id: str) -> QuotaPolicy:
    """Return the quota policy with this id in the caller's namespace, or raise ``QuotaPolicyNotFound``."""
    quota = find_quota(work, quota_policy_id)
    if quota is None:
        raise errors.QuotaPolicyNotFound(quota_policy_id=quota_policy_id)
    return quota


# Reading quota policies


@rule(ReadQuotaPolicyLimitsArgs, subject=quota_subject, query=True)
def read_quota_policy_limits(work: Work, args: ReadQuotaPolicyLimitsArgs) -> QuotaPolicyLimits | None:
    """Return a quota policy's limits and current use, or None if the policy does not exist."""
    quota = find_quota(work, args.quota_policy_id)
    if quota is None:
        return None
    frees_at = window_frees_at(work, quota)
    return QuotaPolicyLimits(
        quota_policy_id=quota.quota_policy_id,
        name=quota.name,
        window_seconds=quota.window_ms // 1_000,
        max_requests_per_window=quota.requests_max,
        max_concurrent=quota.concurrent_max,
        zero_limits=quota.zero_limits,
        active=read_total(work, quota).active,
        created_at=quota.created_at,
        namespace=quota.namespace,
        overrides=quota.overrides,
        window_full_until=frees_at if frees_at > work.now else None,
    )


# Capacity


def has_concurrency_room(quota: QuotaPolicy) -> bool:
    """Return whether the quota has a slot for another admission."""
    return open_slots(quota) > 0


def open_slots(quota: QuotaPolicy) -> int:
    """Return how many more admissions may be active. A quota with a limit of 0 has no slots."""
    return 0 if quota.zero_limits else max(0, (quota.concurrent_max or SAFE_INTEGER_MAX) - quota.active)


def has_room(work: Work, quota: QuotaPolicy, execution: Execution) -> bool:
    """Return whether the quota would admit the execution now."""
    return has_concurrency_room(quota) and (
        not execution.counts_in_window or window_frees_at(work, quota) <= work.now
    )


def joins_backlog(quota: QuotaPolicy, execution: Execution, now: int) -> bool:
    """Return whether a new execution must queue behind a quota's waiters, even if a slot is free.

    Otherwise a worker that is still blocking a long backlog would give each freed slot to whichever execution
    it has reached. Other queues and priorities are exempt, and so is every execution once the waiters leave
    their room unused, so that those without a worker delay no others.
    """
    is_new = not (execution.lease_epoch or execution.lacks_headroom)
    is_unused = quota.unclaimed_since is not None and quota.unclaimed_since + UNUSED_AFTER_MS <= now
    return quota.waiting and is_new and not is_unused and quota.backlog == _backlog_of(execution)


def _backlog_of(execution: Execution) -> str:
    return short_digest(f"{execution.priority} {eligible_scope(execution)}")


# Shares


def gather_quota(work: Work, quota: QuotaPolicy) -> QuotaPolicy:
    """Return a quota policy with exact counters and a complete ring buffer, gathering its shares."""
    shares = shares_of(work, quota)
    quota = gather(work, quota)
    if not quota.requests_max:
        for share in shares:
            quota.admitted += share.counts.get(ADMITTED, 0)
        return quota
    instants = sorted(instant for share in shares for instant in share.instants)
    places = range(quota.window_position, quota.window_position + len(instants))
    pieces = {place % quota.requests_max // INSTANTS_PER_PIECE for place in places}
    work.read_all(QuotaWindow, [f"{quota.identity}/{piece}" for piece in pieces])
    for instant in instants:
        record_in_window(work, quota, instant)
    return quota


def free_slots(quota: QuotaPolicy) -> int:
    """Return how many more admissions can be active at once without filling the quota."""
    return open_slots(quota) - 1


def _split_quota(work: Work, quota: QuotaPolicy) -> None:
    """Split a policy if it is contended and far from its limits. ``quota`` must be an editable copy."""
    has_waiters = quota.waiting or quota.waking_at is not None
    if should_split(work, quota) and not (has_waiters or quota.copy_of or quota.excess):
        room = {ACTIVE: free_slots(quota), ADMITTED: _free_in_window(work, quota)}
        split(work, quota, room, {ACTIVE: 1, ADMITTED: 1})


def _free_in_window(work: Work, quota: QuotaPolicy) -> int:
    """Return a number of admissions that would not fill the rate window, or -1 if it is nearly full.

    The ring buffer is ordered by time, so one expired entry proves that all entries before it have expired.
    """
    if not quota.requests_max:
        return SAFE_INTEGER_MAX
    free, ahead = -1, work.escrow.shares * max(1, work.escrow.commands_min)
    limit = min(quota.requests_max - 1, work.escrow.shares * INSTANTS_PER_SHARE_MAX)
    while ahead <= limit:
        # An entry from the future counts as free for one admission, but proves nothing about the others.
        is_unused = quota.window_position + ahead < quota.requests_max
        if not (is_unused or 0 < window_frees_at(work, quota, ahead) <= work.now):
            break
        free, ahead = ahead, 2 * ahead
    return free


# Admitting claims


@rule(
    CheckAdmissionArgs,
    subject=lambda args: key_for(QuotaPolicy, quota_identity(_target_quota_id(args))),
    reads=_admission_keys,
)
def check_admission(work: Work, args: CheckAdmissionArgs) -> CheckAdmissionResult:
    """Admit an execution under a quota, so that it can be claimed.

    Repeating the request before that claim does not take a second slot.

    The commit checks the execution's version. Otherwise a late request, made after another worker has claimed
    the execution, would occupy an unused slot until the admission is settled.

    Raises:
        QuotaPolicyNotFound, ExecutionNotFound: the policy or the execution does not exist.
        InvalidQuotaSpec: the limits in the request differ from the policy's limits.
        ExecutionNotEligible: the execution cannot be claimed now.
    """
    quota = find_quota(work, _target_quota_id(args)) or _copy_for_key(work, args)
    _refuse_other_limits(quota, args)
    execution = execution_under(work, quota, args.execution_id)
    claim_round = execution.admitted_round
    if claim_round is None:
        is_lease_lost = execution.lease is not None and execution.lease.state is not LeaseState.HELD
        if not (is_lease_lost or is_eligible(execution)):
            raise errors.ExecutionNotEligible(execution_id=args.execution_id, lifecycle_phase=execution.phase)
        claim_round = execution.lease_epoch + 1
    identity = admission_identity(quota.quota_policy_id, args.execution_id)
    admission = work.read(Admission, identity)
    if admission is not None and admission.round == claim_round:
        return AdmissionGranted() if admission.request_id == work.envelope.request_id else AlreadyAdmitted()
    if admission is not None and execution.owes_admission and _is_unused(work, admission):
        # The admission is about to be replaced, so its release would come too late to return the start.
        _remove_admission(work, quota, admission, is_unused=True)
        quota, admission = get_quota(work, quota.quota_policy_id), None
    counts = execution.counts_in_window
    is_still_in_use = admission is not None and admission.round == execution.stopping_round
    needs_slot = admission is None or is_still_in_use
    if share := count_in_share(work, quota, {ACTIVE: int(needs_slot), ADMITTED: int(counts)}):
        share.revision += needs_slot
        if counts and quota.requests_max:
            share.instants += (work.now,)
    else:
        quota = gather_quota(work, quota)
        frees_at = window_frees_at(work, quota) if counts else 0
        if frees_at > work.now:
            _mark_waiting(work, quota, execution, frees_at)
            spread_ms = round(work.envelope.random * (args.jitter_ms or 0))
            return AdmissionRateExceeded(retry_after_ms=frees_at - work.now + spread_ms)
        if needs_slot and not has_concurrency_room(quota):
            _mark_waiting(work, quota, execution, None)
            return AdmissionConcurrencyExceeded()
        quota = work.edit(quota)
        quota.unclaimed_since = None
        if counts:
            record_in_window(work, quota, work.now)
        if needs_slot:
            quota.active += 1
            quota.revision += 1
        _split_quota(work, quota)
    if admission is not None and is_still_in_use:
        check_at = work.now + ADMISSION_CHECK_MS
        work.add(replace(admission, is_superseded=True, is_confirmed=True, settle_at=check_at))
    work.add(
        Admission(
            quota_policy_id=quota.quota_policy_id,
            namespace=quota.namespace,
            admitted_id=args.execution_id,
            round=claim_round,
            admitted_at=work.now,
            settle_at=work.now + ADMISSION_GRACE_MS,
            request_id=work.envelope.request_id if share else "",
        )
    )
    return AdmissionGranted()


def _is_unused(work: Work, admission: Admission) -> bool:
    release = work.read(PendingRelease, f"{admission.admitted_id}/{admission.round}")
    return release is not None and release.is_unused


def _copy_for_key(work: Work, args: CheckAdmissionArgs) -> QuotaPolicy:
    """Build the record for a new quota key as a copy of its policy.

    The commit does not check the policy's version, because the policy record changes frequently.
    """
    policy = work.read_unchecked(QuotaPolicy, quota_identity(args.quota_policy_id))
    # The key's id may already be in use by a record in another namespace.
    is_taken = work.read(QuotaPolicy, quota_identity(_target_quota_id(args))) is not None
    if policy is None or is_taken or work.envelope.namespace not in (None, policy.namespace):
        raise errors.QuotaPolicyNotFound(quota_policy_id=args.quota_policy_id)
    return QuotaPolicy(
        quota_policy_id=_target_quota_id(args),
        namespace=policy.namespace,
        name=policy.name,
        created_at=work.now,
        window_ms=policy.window_ms,
        requests_max=policy.requests_max,
        concurrent_max=policy.concurrent_max,
        zero_limits=policy.zero_limits,
        quota_key=args.quota_key or "",
        copy_of=policy.quota_policy_id,
        limits_revision=policy.limits_revision,
        forget_at=work.now + KEY_KEPT_MS,
    )


@rule(ForgetQuotaKeyArgs, subject=no_subject, reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),))
def forget_quota_key(work: Work, args: ForgetQuotaKeyArgs) -> Settled:
    """Delete an idle quota key's record and its ring buffer, unless the key is in use again."""
    quota = work.read(QuotaPolicy, args.quota_identity)
    if quota is None:
        return Settled(action="gone")
    is_busy = quota.active or quota.waiting or quota.waking_at is not None
    if is_busy or quota.forget_at is None or quota.forget_at > work.now:
        return Settled(action="kept")
    for window in window_records(work, quota):
        work.remove(window)
    work.remove(quota)
    return Settled(action="forgotten")


def _refuse_other_limits(quota: QuotaPolicy, args: CheckAdmissionArgs) -> None:
    limits = (
        ("window_seconds", "window_seconds", args.window_seconds, quota.window_ms // 1_000),
        ("rate_limit", "max_requests", args.rate_limit, quota.requests_max),
        ("concurrency_cap", "max_concurrent", args.concurrency_cap, quota.concurrent_max),
    )
    declared = {override.setting: override.declared for override in quota.overrides}
    for field, setting, requested, actual in limits:
        if requested not in (None, actual, declared.get(setting)):
            raise errors.InvalidQuotaSpec(
                field=field, value=requested, rule=f"the policy's own, which is {actual}"
            )


def execution_under(
    work: Work, quota: QuotaPolicy, execution_id: str, *, unchecked: bool = False
) -> Execution:
    """Return the execution. Raise ``ExecutionNotFound`` if it is not in the quota policy's namespace."""
    execution = work.execution(execution_id, unchecked=unchecked)
    if execution.namespace != quota.namespace:
        raise errors.ExecutionNotFound(execution_id=execution_id)
    return execution


def _mark_waiting(work: Work, quota: QuotaPolicy, refused: Execution, frees_at: int | None) -> None:
    """Mark a quota as having waiting executions, and schedule their wake-up no later than ``frees_at``."""
    sooner = frees_at is not None and (quota.waking_at is None or frees_at < quota.waking_at)
    if quota.waiting and not sooner:
        return
    quota = work.edit(quota)
    quota.waiting, quota.backlog = True, "" if quota.copy_of else _backlog_of(refused)
    quota.wake_count += 1
    if sooner:
        quota.waking_at = frees_at


# Releasing admissions


@rule(ReleaseAdmissionArgs, subject=quota_subject, reads=_admission_keys)
def release_admission(work: Work, args: ReleaseAdmissionArgs) -> ReleaseAdmissionResult:
    """Release an admission's concurrency slot. The admission still counts towards the rate limit."""
    quota = get_quota(work, args.quota_policy_id)
    execution_under(work, quota, args.execution_id, unchecked=True)
    admission = work.read(Admission, admission_identity(args.quota_policy_id, args.execution_id))
    if admission is not None:
        _remove_admission(work, quota, admission)
    return AdmissionReleased()


def _remove_admission(
    work: Work, quota: QuotaPolicy, admission: Admission, *, is_unused: bool = False
) -> None:
    """Free an admission's slot. If it has started no handler (``is_unused``), it leaves the window too."""
    work.remove(admission)
    leaves_window = is_unused and quota.requests_max
    if not leaves_window and (share := count_in_share(work, quota, {ACTIVE: -1})):
        share.revision += 1
        return
    quota = work.edit(gather_quota(work, quota))
    if leaves_window:
        remove_from_window(work, quota, admission.admitted_at)
    quota.active -= 1
    quota.excess = max(0, quota.excess - 1)
    if quota.forget_at is not None:
        quota.forget_at = max(quota.forget_at, work.now + KEY_KEPT_MS)
    quota.revision += 1
    if quota.waiting:
        quota.waking_at = work.now
        quota.wake_count += 1
    _split_quota(work, quota)


@rule(
    ApplyPendingReleaseArgs,
    subject=no_subject,
    reads=lambda args: (key_for(PendingRelease, args.release_id),),
)
def apply_pending_release(work: Work, args: ApplyPendingReleaseArgs) -> Settled:
    """Release the quota admission that was held for a lease that has ended.

    If the execution has been admitted again since then, the newer admission is kept.
    """
    pending_release = work.read_unchecked(PendingRelease, args.release_id)
    if pending_release is None:
        return Settled(action="gone")
    if pending_release.is_held(work.now):
        return Settled(action="kept")
    quota = work.read(QuotaPolicy, quota_identity(pending_release.quota_policy_id))
    identity = admission_identity(pending_release.quota_policy_id, pending_release.execution_id)
    admission = work.read(Admission, identity)
    if admission is None or admission.round != pending_release.round:
        admission = work.read(Admission, f"{identity}/{pending_release.round}")  # a superseded admission
    if quota is None or admission is None:
        return Settled(action="kept")
    _remove_admission(work, quota, admission, is_unused=pending_release.is_unused)
    return Settled(action="released")


@rule(
    ForgetPendingReleaseArgs,
    subject=no_subject,
    reads=lambda args: (key_for(PendingRelease, args.release_id),),
)
def forget_pending_release(work: Work, args: ForgetPendingReleaseArgs) -> Settled:
    """Delete the record of a pending quota slot release, once the slot has been freed."""
    pending_release = work.read(PendingRelease, args.release_id)
    if pending_release is None:
        return Settled(action="gone")
    if pending_release.is_held(work.now):
        return Settled(action="kept")
    work.remove(pending_release)
    return Settled(action="forgotten")


@rule(SettleAdmissionArgs, subject=no_subject, reads=lambda args: (key_for(Admission, args.admission_id),))
def settle_admission(work: Work, args: SettleAdmissionArgs) -> Settled:
    """Confirm an admission that a claim uses, or release one that is unused or whose release was lost.

    The commit checks the execution's version, so a concurrent claim that uses the admission wins.
    """
    admission = work.read(Admission, args.admission_id)
    if admission is None or admission.settle_at is None:
        return Settled(action="gone")
    if admission.settle_at > work.now:
        return Settled(action="kept")
    execution = work.read(Execution, admission.admitted_id)
    # The admission must belong to the execution's own quota policy. An admission under any other policy would
    # not be released when the execution ends.
    is_own = execution is not None and execution.quota_id == admission.quota_policy_id
    is_claimed = execution is not None and is_own and admission.round == execution.admitted_round
    if is_claimed or _is_stopping(work, execution, admission):
        admission = work.edit(admission)
        admission.is_confirmed, admission.settle_at = True, work.now + ADMISSION_CHECK_MS
        return Settled(action="confirmed")
    grant = None if execution is None else execution.grant
    if grant is not None and grant.expires_at > work.now:
        work.edit(admission).settle_at = grant.expires_at
        return Settled(action="kept")
    quota = work.read(QuotaPolicy, quota_identity(admission.quota_policy_id))
    if quota is None:
        raise errors.StoreCorrupt(record=key_for(QuotaPolicy, quota_identity(admission.quota_policy_id)))
    _remove_admission(work, quota, admission)
    return Settled(action="released")


def _is_stopping(work: Work, execution: Execution | None, admission: Admission) -> bool:
    """Return whether an admission has a pending release, because its handler has outlived its lease."""
    if execution is not None and execution.stopping_round is None and not admission.is_superseded:
        return False
    epochs = range(admission.round, admission.round + RECLAIMS_CHECKED_MAX + 1)
    releases = work.read_all(PendingRelease, [f"{admission.admitted_id}/{epoch}" for epoch in epochs])
    own = admission.quota_policy_id, admission.round
    return any((release.quota_policy_id, release.round) == own for release in filter(None, releases))


@rule(CorrectQuotaCounterArgs, subject=no_subject, reads=lambda args: (quota_subject(args),))
def correct_quota_counter(work: Work, args: CorrectQuotaCounterArgs) -> Settled:
    """Set a quota's ``active`` counter to a recounted value, unless the quota changed during the count."""
    quota = get_quota(work, args.quota_policy_id)
    total = read_total(work, quota)
    if total.revision != args.revision:
        return Settled(action="busy")
    if total.active == args.active:
        return Settled(action="consistent")
    quota = work.edit(gather_quota(work, quota))
    quota.active = args.active
    quota.revision += 1
    quota.waking_at = work.now
    quota.wake_count += 1
    return Settled(action="corrected")
