"""Declaring settings, overriding them and removing overrides: the same for budgets, quotas and schedules.

The rules this module keeps:

- A declaration never changes or removes an override, even if it comes to have the same value: an older
  release may still start.
- A declaration that is newer than the one in force applies at once. Newer means first seen later, and the
  absence of a schedule is older than any schedule.
- An older declaration applies once no worker is left that has sent the one in force. Workers renew theirs
  with each heartbeat, so a deployment and its rollback both end with what the remaining workers declare.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.overrides import Override
from flowfabric.core.records import Settings, WorkerRegistration, worker_identity
from flowfabric.core.rules.shared.idempotency import content_digest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from flowfabric.contracts.overrides import Declarer, SettingValue
    from flowfabric.core.records import Record
    from flowfabric.core.work import Work

HISTORY_MAX: Final = 8
WORKERS_MAX: Final = 3
"""How many workers of the declaration in force are remembered. More than one, so that one may leave."""
ABSENT: Final = b""
"""The digest of the declaration that a handler has no schedule."""
INHERITED: Final = "differed from the declaration when the store was upgraded"


def digest_of(*declaration: object) -> bytes:
    """The digest that identifies a declaration."""
    return content_digest(declaration)[:8]


def new_settings(values: dict[str, SettingValue], digest: bytes) -> Settings:
    """The settings of a record that is being created."""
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
    """Return the settings after a declaration, or None if the declaration in force stays.

    Args:
        work: the rule's view of the store.
        settings: the settings before.
        values: the declared values.
        digest: identifies the whole declaration, which may have more than ``values``.
        namespace: where the workers are registered.
        declarer: who declares.
        is_overridable: whether an operator of an earlier release could change a setting.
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
    # A declaration that no worker has sent came from a process that started after the renewing worker.
    is_from_later_start = declarer.is_renewal and not settings.workers
    if not is_newer and (is_from_later_start or _living_workers(work, settings, namespace)):
        return None

    overrides = {one.setting: one for one in settings.overrides}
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
    """Return the settings with an operator's values. A change back to the declared value ends an override."""
    overrides, in_force = {one.setting: one for one in settings.overrides}, settings.in_force
    for setting, value in changes.items():
        declared = settings.declared.get(setting)
        if value == in_force.get(setting):
            continue
        if value == declared and not settings.may_hide_overrides:
            del overrides[setting]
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
    """Return the settings without the named overrides, or without any if none is named, and those removed.

    Raises:
        InvalidInput: a name is not that of a setting.
    """
    for name in names:
        if not is_setting(name):
            overridden = ", ".join(one.setting for one in settings.overrides) or "none"
            rule = f"the name of a setting that can be overridden; overridden now: {overridden}"
            raise errors.InvalidInput(field="settings", value=repr(name[:64]), rule=rule)
    removed = tuple(one for one in settings.overrides if not names or one.setting in names)
    return replace(
        settings, overrides=tuple(one for one in settings.overrides if one not in removed)
    ), removed


def differences(
    before: Mapping[str, SettingValue], after: Mapping[str, SettingValue]
) -> dict[str, str | None]:
    """The details ``old`` and ``new`` of an entry in the operators' log.

    >>> differences({"a": 1, "b": 2}, {"a": 1, "b": 3, "c": 4})
    {'old': 'b=2', 'new': 'b=3 c=4'}
    """
    names = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    return {
        side: " ".join(f"{name}={values[name]}" for name in names if name in values)
        for side, values in (("old", before), ("new", after))
    }


def overridden(overrides: Sequence[Override]) -> str:
    """The settings of some overrides, for the operators' log."""
    return " ".join(one.setting for one in overrides)


def remembered_commands(record: Record) -> list[str]:
    """The types of the latest commands about a record, the latest last."""
    return [one.operation for one in (*record.earlier_requests, record.last_request) if one is not None]


def _rank(settings: Settings, digest: bytes | None) -> int:
    """Higher for a newer declaration."""
    if digest == ABSENT:
        return -2
    return settings.history.index(digest) if digest in settings.history else -1


def _living_workers(work: Work, settings: Settings, namespace: str) -> tuple[str, ...]:
    """The commit does not rest on the registrations, which every heartbeat rewrites."""
    identities = [worker_identity(namespace, instance_id) for instance_id in settings.workers]
    found = work.read_all(WorkerRegistration, identities, unchecked=True)
    return tuple(one.worker_instance_id for one in found if one is not None and one.expires_at > work.now)
