"""The declared values and the overrides of a budget, a quota policy or a schedule."""

from __future__ import annotations

import msgspec

from flowfabric.contracts.overrides import Override, SettingValue


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The declared values and operator overrides of a budget, quota policy or schedule.

    The enclosing record also stores the effective values in its own fields, and claims read only those
    fields.
    """

    declared: dict[str, SettingValue] = {}
    overrides: tuple[Override, ...] = ()
    """The operator overrides, sorted by setting name."""
    may_hide_overrides: bool = False
    """True if ``declared`` was taken from a record of format 1 or 2 that an operator may have changed."""
    digest: bytes | None = None
    """The digest of the declaration in force: empty if it declares no schedule, None if it is unknown."""
    history: tuple[bytes, ...] = ()
    """The digests of the latest declarations, in the order in which each was first seen."""
    workers: tuple[str, ...] = ()
    """The instance ids of a sample of the workers that sent the declaration in force."""

    @property
    def in_force(self) -> dict[str, SettingValue]:
        """The declared values with the overrides applied."""
        return self.declared | {override.setting: override.value for override in self.overrides}
