"""The declared values and the overrides of a budget, a quota policy or a schedule."""

from __future__ import annotations

import msgspec

from flowfabric.contracts.overrides import Override, SettingValue


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The declared values and the operators' overrides.

    The record that holds it has the values in force in fields of its own, which is all that claims read.
    """

    declared: dict[str, SettingValue] = {}
    overrides: tuple[Override, ...] = ()
    """In the order of their settings."""
    may_hide_overrides: bool = False
    """True if ``declared`` was taken from a record of format 1 or 2 that an operator may have changed."""
    digest: bytes | None = None
    """Of the declaration in force: empty if it says that there is no schedule, None if it is unknown."""
    history: tuple[bytes, ...] = ()
    """The digests of the latest declarations, in the order in which each was first seen."""
    workers: tuple[str, ...] = ()
    """The instance ids of some workers that have sent the declaration in force."""

    @property
    def in_force(self) -> dict[str, SettingValue]:
        """The declared values with the overrides applied."""
        return self.declared | {one.setting: one.value for one in self.overrides}
