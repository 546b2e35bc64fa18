"""Declared values and operator overrides, shared by budgets, quotas and schedules.

Invariants:

- A declaration never changes or removes an override, even if it declares the same value, because an older
  release may still start.
- A declaration that is newer than the current one applies immediately. "Newer" means first seen later, and
  declaring no schedule counts as older than declaring any schedule.
- An older declaration applies once no live worker has sent the current one. Workers renew their declarations
  with each heartbeat, so both a deployment and its rollback end with the values that the remaining workers
  declare.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.overrides import Declarer, Override, SettingValue
from flowfabric.contracts.zero_limits import shown_setting
from flowfabric.core.digests import content_digest
from flowfabric.core.records import Record, Settings, WorkerRegistration, worker_identity
lazy from flowfabric.core.work import Work

HISTORY_MAX: Final = 8
WORKERS_MAX: Final = 3
"""The maximum number of workers that are recorded as having sent the current declaration.

Several are recorded, because any one of them may stop.
"""
ABSENT: Final = b""
"""The digest that stands for a handler declaring no schedule."""
INHERITED: Final = "differed from the declaration when the store was upgraded"


def digest_of(*declaration: object) -> bytes:
    """Return the digest that identifies a declaration."""
    return content_digest(declaration)[:8]


def new_settings(values: dict[str, SettingValue], digest: bytes) -> Settings:
    """Return the initial settings for a new record."""
    return Settings(declared=values, digest=digest, history=(digest,))


def declare(
    work: Work,
    settings: Settings,
    values: dict[str, SettingValue],
    *,
    digest: bytes,
    namespace: str,
    declarer: Declarer,
    is_overridable: Callable[[str], bool] = lambda _setting: True,
) -> Settings | None:
    """Return the settings after applying a declaration, or None if the current declaration takes priority.

    Args:
        work: the rule's view of the store.
        settings: the current settings.
        values: the declared values.
        digest: the digest of the whole declaration, which may cover more than ``values``.
        namespace: the namespace in which the declaring workers are registered.
        declarer: the process that sends the declaration.
        is_overridable: returns whether an operator could change the given setting in an earlier release.
    """
    sender = (declarer.worker_instance_id,) if declarer.worker_instance_id and digest != ABSENT else ()
    if digest == settings.digest:
        if not sender or sender[0] in settings.workers:
            return settings
        living = _living_workers(work, settings, namespace)
        return replace(settings, workers=(*living, *sender)[:WORKERS_MAX])

    is_unseen = digest != ABSENT and digest not in settings.history
    is_newer = (is_unseen and not declarer.is_renewal) or (
        _rank(settings, digest) > _rank(settings, settings.digest)
    )
    # If no worker is listed for the current declaration, a process that started later than this worker must
    # have sent it. The current declaration then takes priority over this worker's renewal of its own.
    is_from_later_start = declarer.is_renewal and not settings.workers
    if not is_newer and (is_from_later_start or _living_workers(work, settings, namespace)):
        return None

    overrides = {entry.setting: entry for entry in settings.overrides}
    if settings.may_hide_overrides:
        for setting, stored in settings.declared.items():
            if is_overridable(setting) and setting not in overrides and stored != values.get(setting, 0):
                overrides[setting] = Override(
                    setting=setting, value=stored, declared=None, changed_at=work.now, reason=INHERITED
                )
    return Settings(
        declared=values,
        overrides=tuple(replace(overrides[name], declared=values.get(name)) for name in sorted(overrides)),
        digest=digest,
        history=(*settings.history, digest)[-HISTORY_MAX:] if is_unseen else settings.history,
        workers=sender,
    )


def override(work: Work, settings: Settings, changes: Mapping[str, SettingValue], reason: str) -> Settings:
    """Return the settings with an operator's ``changes`` applied as overrides.

    Changing a setting back to its declared value removes its override.
    """
    overrides, in_force = {entry.setting: entry for entry in settings.overrides}, settings.in_force
    for setting, value in changes.items():
        declared = settings.declared.get(setting)
        if value == declared and not settings.may_hide_overrides:
            overrides.pop(setting, None)
            continue
        if value == in_force.get(setting):
            continue
        overrides[setting] = Override(
            setting=setting,
            value=value,
            declared=declared,
            changed_at=work.now,
            actor=work.envelope.actor,
            reason=reason,
        )
    return replace(settings, overrides=tuple(overrides[name] for name in sorted(overrides)))


def remove_overrides(
    settings: Settings, names: Sequence[str], is_setting: Callable[[str], bool]
) -> tuple[Settings, tuple[Override, ...]]:
    """Return the settings without the named overrides, together with the overrides that were removed.

    If ``names`` is empty, all overrides are removed.

    Raises:
        InvalidInput: one of the names is not a setting.
    """
    for name in names:
        if not is_setting(name):
            overridden = ", ".join(entry.setting for entry in settings.overrides) or "none"
            rule = f"the name of a setting that can be overridden; overridden now: {overridden}"
            raise errors.InvalidInput(field="settings", value=repr(name[:64]), rule=rule)
    removed = tuple(entry for entry in settings.overrides if not names or entry.setting in names)
    return replace(
        settings, overrides=tuple(entry for entry in settings.overrides if entry not in removed)
    ), removed


def differences(
    before: Mapping[str, SettingValue], after: Mapping[str, SettingValue]
) -> dict[str, str | None]:
    """Format the changed settings as the ``old`` and ``new`` fields of an operator log entry.

    >>> differences({"a": 1, "b": 2}, {"a": 1, "b": 3, "c": 4})
    {'old': 'b=2', 'new': 'b=3 c=4'}
    """
    names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    return {
        side: " ".join(f"{name}={shown_setting(name, values[name])}" for name in names if name in values)
        for side, values in (("old", before), ("new", after))
    }


def overridden(overrides: Sequence[Override]) -> str:
    """Format the names of the overridden settings for the operator log."""
    return " ".join(entry.setting for entry in overrides)


def recent_command_names(record: Record) -> list[str]:
    """Return the type names of the most recent commands applied to a record, oldest first."""
    return [
        request.operation
        for request in (*record.earlier_requests, record.last_request)
        if request is not None
    ]


def _rank(settings: Settings, digest: bytes | None) -> int:
    """Return a sort key that is higher for newer declarations."""
    if digest == ABSENT:
        return -2
    return settings.history.index(digest) if digest in settings.history else -1


def _living_workers(work: Work, settings: Settings, namespace: str) -> tuple[str, ...]:
    """Return the ids of the live workers that sent the current declaration.

    Registrations are read without a version check, because every heartbeat rewrites them.
    """
    identities = [worker_identity(namespace, instance_id) for instance_id in settings.workers]
    registrations = work.read_all(WorkerRegistration, identities, unchecked=True)
    return tuple(
        worker.worker_instance_id
        for worker in registrations
        if worker is not None and worker.expires_at > work.now
    )
