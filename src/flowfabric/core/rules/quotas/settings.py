"""Quota settings: creating and declaring a policy, overriding its limits, and removing overrides.

Invariants:

- Admissions made under the old limits count towards the new limits, if the ring buffer has them or a
  lowered limit has cut them from it. Running executions are never stopped.
- Each quota key in use has a copy of the limits in its own partition. The copy is updated before the key's
  next admission, and also by a duty, so that the change reaches blocked executions.
"""

from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.ids import quota_policy_id_of
from flowfabric.contracts.overrides import Declared, OverridesRemoved, SettingValue
from flowfabric.contracts.quotas import (
    ChangeQuotaLimitsArgs,
    CreateQuotaPolicyArgs,
    CreateQuotaPolicyResult,
    DeclareQuotaPolicyArgs,
    QuotaLimitsChanged,
    QuotaPolicyCreated,
    QuotaPolicyExists,
    RemoveQuotaOverridesArgs,
    require_valid_rate,
)
from flowfabric.contracts.zero_limits import setting_numbers, setting_values, shown_setting
from flowfabric.core.commands import Settled, SettleQuotaKeysArgs, UpdateQuotaKeyArgs
from flowfabric.core.records import QuotaPolicy, Settings, key_for, quota_identity
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.quotas.manage import gather_quota, get_quota, quota_subject
from flowfabric.core.rules.quotas.windows import resize_window
from flowfabric.core.rules.shared import overrides
from flowfabric.core.rules.shared.names import owner_of, require_unreserved
from flowfabric.core.rules.shared.operator_log import creation_denied, log_action
lazy from flowfabric.core.work import Work

SETTINGS: Final = ("window_seconds", "max_requests", "max_concurrent")
SECOND_PASS_MS: Final = 5_000
"""The delay before a policy's changed limits are copied to all its quota keys a second time.

The second pass reaches keys that were created with the old limits while the change was in progress.
"""


@rule(CreateQuotaPolicyArgs, subject=quota_subject)
def create_quota_policy(work: Work, args: CreateQuotaPolicyArgs) -> CreateQuotaPolicyResult:
    """Create a quota policy. Do nothing if it already exists with the same declared limits.

    Raises:
        InvalidInput: the namespace is not the caller's, or the id is not derived from the name.
        QuotaPolicyConflict: a policy with this id exists with different limits.
    """
    namespace, existing = _find_own(work, args)
    values = _given_values(args)
    if existing is not None:
        if _settings_of(existing).declared != values:
            raise errors.QuotaPolicyConflict(quota_policy_id=args.quota_policy_id, name=args.name)
        return QuotaPolicyExists(quota_policy_id=args.quota_policy_id)
    if args.existing_only:
        raise creation_denied("quota", args.name)
    require_unreserved(work, args.namespace, args.name, "quota_policy_id", args.quota_policy_id)
    quota = QuotaPolicy(
        quota_policy_id=args.quota_policy_id,
        namespace=namespace,
        name=args.name,
        created_at=work.now,
        window_ms=args.window_seconds * 1_000,
        requests_max=args.max_requests_per_window,
        concurrent_max=args.max_concurrent,
        zero_limits=setting_numbers(values)[1],
        waking_at=work.now,
        settings=overrides.new_settings(values, overrides.digest_of(values)),
    )
    work.add(quota)
    limits = {"concurrent_max": "max_concurrent", "requests_max": "max_requests"}
    new = " ".join(f"{label}={shown_setting(name, values[name])}" for label, name in limits.items())
    _log(work, quota, "quota_policy_created", new=new, window_ms=quota.window_ms)
    return QuotaPolicyCreated(quota_policy_id=args.quota_policy_id)


@rule(DeclareQuotaPolicyArgs, subject=lambda args: quota_subject(args.quota), idempotent=False)
def declare_quota_policy(work: Work, args: DeclareQuotaPolicyArgs) -> Declared:
    """Create a quota policy or update its declared limits, keeping its overrides.

    Raises:
        InvalidInput: see ``create_quota_policy``.
        QuotaPolicyConflict: the id belongs to another namespace.
    """
    request = args.quota
    namespace, quota = _find_own(work, request)
    if quota is None:
        create_quota_policy(work, request)
        return Declared(changed=True)
    before = _settings_of(quota)
    values = _given_values(request)
    if request.existing_only:
        return Declared(changed=False, is_accepted=before.declared == values, overrides=before.overrides)
    after = overrides.declare(
        work, before, values, digest=overrides.digest_of(values), namespace=namespace, declarer=args.declarer
    )
    if after is None:
        return Declared(changed=False, is_accepted=False, overrides=before.overrides)
    if after != before:
        _apply(work, work.edit(quota), after)
    if changed := values != before.declared:
        change = overrides.differences(before.declared, values)
        _log(work, quota, "quota_policy_declared", **change, overridden=overrides.overridden(after.overrides))
    return Declared(changed=changed, overrides=after.overrides)


@rule(ChangeQuotaLimitsArgs, subject=quota_subject, idempotent=False)
def change_quota_limits(work: Work, args: ChangeQuotaLimitsArgs) -> QuotaLimitsChanged:
    """Override the quota limits that the command sets, keeping the others.

    Raises:
        QuotaPolicyNotFound: the policy does not exist.
        InvalidQuotaSpec: the policy would have a request limit but no window.
    """
    quota = _require_policy(work, args.quota_policy_id)
    before = _settings_of(quota)
    after = overrides.override(work, before, _given_values(args), args.reason)
    window_seconds, requests, concurrent, zero_limits = _limits_of(after)
    require_valid_rate(window_seconds, requests)
    if after != before:
        _apply(work, work.edit(quota), after)
        change = overrides.differences(before.in_force, after.in_force)
        _log(work, quota, "quota_limits_changed", **change, reason=args.reason)
    return QuotaLimitsChanged(
        window_seconds=window_seconds,
        max_requests_per_window=requests,
        max_concurrent=concurrent,
        zero_limits=zero_limits,
    )


@rule(RemoveQuotaOverridesArgs, subject=quota_subject, idempotent=False)
def remove_quota_overrides(work: Work, args: RemoveQuotaOverridesArgs) -> OverridesRemoved:
    """Remove overrides from a quota policy, restoring its declared limits.

    Raises:
        QuotaPolicyNotFound: the policy does not exist.
        InvalidInput: one of the names is not a quota setting.
    """
    quota = _require_policy(work, args.quota_policy_id)
    before = _settings_of(quota)
    after, removed = overrides.remove_overrides(before, args.settings, SETTINGS.__contains__)
    if removed:
        _apply(work, work.edit(quota), after)
        _log(
            work,
            quota,
            "quota_overrides_removed",
            settings=overrides.overridden(removed),
            **overrides.differences(before.in_force, after.in_force),
            reason=args.reason,
        )
    return OverridesRemoved(removed=removed)


@rule(UpdateQuotaKeyArgs, subject=no_subject, reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),))
def update_quota_key(work: Work, args: UpdateQuotaKeyArgs) -> Settled:
    """Copy a policy's current limits to the record of one of its quota keys.

    The commit does not check the policy's version, because the policy record changes frequently.
    """
    copy = work.read(QuotaPolicy, args.quota_identity)
    if copy is None or not copy.copy_of:
        return Settled(action="gone")
    policy = work.read_unchecked(QuotaPolicy, quota_identity(copy.copy_of))
    if policy is None or policy.limits_revision <= copy.limits_revision:
        return Settled(action="kept")
    copy = work.edit(copy)
    if copy.forget_at is not None:
        copy.forget_at += max(0, policy.window_ms - copy.window_ms)
    _set_limits(work, copy, policy.window_ms, policy.requests_max, policy.concurrent_max)
    copy.zero_limits = policy.zero_limits
    copy.limits_revision = policy.limits_revision
    return Settled(action="updated")


@rule(
    SettleQuotaKeysArgs, subject=no_subject, reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),)
)
def settle_quota_keys(work: Work, args: SettleQuotaKeysArgs) -> Settled:
    """Record that a background duty has copied a policy's limits to all its quota keys.

    After the first such pass, schedule a second. Do nothing if the policy's limits or ``keys_due_at`` changed
    during the pass.
    """
    quota = work.read(QuotaPolicy, args.quota_identity)
    if quota is None or (quota.limits_revision, quota.keys_due_at) != (args.limits_revision, args.due_at):
        return Settled(action="busy")
    quota = work.edit(quota)
    quota.keys_due_at = work.now + SECOND_PASS_MS if quota.is_first_key_pass else None
    quota.is_first_key_pass = False
    return Settled(action="done")


def _find_own(work: Work, args: CreateQuotaPolicyArgs) -> tuple[str, QuotaPolicy | None]:
    """Return the namespace for the command's quota policy, and the existing policy or None."""
    namespace = owner_of(work, args.namespace)
    if args.name and args.quota_policy_id != quota_policy_id_of(namespace, args.name):
        raise errors.InvalidInput(
            field="quota_policy_id", value=args.quota_policy_id, rule="the id of the name"
        )
    existing = work.read(QuotaPolicy, quota_identity(args.quota_policy_id))
    if existing is not None and (
        existing.copy_of or (existing.namespace, existing.name) != (namespace, args.name)
    ):
        raise errors.QuotaPolicyConflict(quota_policy_id=args.quota_policy_id, name=args.name)
    return namespace, existing


def _require_policy(work: Work, quota_policy_id: str) -> QuotaPolicy:
    quota = get_quota(work, quota_policy_id)
    # The record belongs to a quota key, which has no settings of its own.
    if quota.copy_of:
        raise errors.QuotaPolicyNotFound(quota_policy_id=quota_policy_id)
    return quota


def _given_values(args: CreateQuotaPolicyArgs | ChangeQuotaLimitsArgs) -> dict[str, SettingValue]:
    """Return the settings that a command gives a value."""
    given = zip(
        SETTINGS, (args.window_seconds, args.max_requests_per_window, args.max_concurrent), strict=True
    )
    return setting_values({name: number for name, number in given if number is not None}, args.zero_limits)


def _limits_of(settings: Settings) -> tuple[int, int, int, tuple[str, ...]]:
    """Return the numbers of ``SETTINGS`` that are in force, and the ``zero_limits``."""
    numbers, zero_limits = setting_numbers(settings.in_force)
    window_seconds = int(settings.in_force["window_seconds"])
    return window_seconds, numbers["max_requests"], numbers["max_concurrent"], zero_limits


def _settings_of(quota: QuotaPolicy) -> Settings:
    """Return the policy's settings.

    Store formats 1 and 2 had no overrides, so a policy stored in them is treated as declaring its current
    limits.
    """
    numbers = quota.window_ms // 1_000, quota.requests_max, quota.concurrent_max
    return quota.settings or Settings(declared=dict(zip(SETTINGS, numbers, strict=True)))


def _apply(work: Work, quota: QuotaPolicy, settings: Settings) -> None:
    """Store the settings and apply their limits. ``quota`` must be an editable copy."""
    quota.settings = settings
    window_seconds, requests, concurrent, zero_limits = _limits_of(settings)
    # If the request limit is overridden and the declaration has no window, keep the current window.
    window_ms = window_seconds * 1_000 or (quota.window_ms if requests else 0)
    before = quota.window_ms, quota.requests_max, quota.concurrent_max, quota.zero_limits
    if (window_ms, requests, concurrent, zero_limits) != before:
        _set_limits(work, quota, window_ms, requests, concurrent)
        quota.zero_limits = zero_limits
        quota.limits_revision += 1
        quota.keys_due_at, quota.is_first_key_pass = work.now, True


def _set_limits(work: Work, quota: QuotaPolicy, window_ms: int, requests: int, concurrent: int) -> None:
    """Set the limits of a quota policy or quota key, and schedule a wake-up of its waiting executions.

    ``quota`` must be an editable copy.
    """
    gather_quota(work, quota)
    if requests != quota.requests_max:
        resize_window(work, quota, requests, max(window_ms, quota.window_ms))
    quota.window_ms, quota.concurrent_max = window_ms, concurrent
    quota.excess = max(0, quota.active - concurrent) if concurrent else 0
    if quota.waiting:
        quota.waking_at = work.now
        quota.wake_count += 1


def _log(work: Work, quota: QuotaPolicy, act: str, /, **details: Any) -> None:
    log_action(
        work,
        act,
        namespace=quota.namespace,
        quota_policy_id=quota.quota_policy_id,
        name=quota.name,
        **details,
    )
