"""The declared values and the overrides of a budget, a quota policy or a schedule."""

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
    """Whether ``declared`` may include values that an operator set, rather than only values from code.

    This can happen if the values were copied from a record in store format 1 or 2.
    """
    digest: bytes | None = None
    """The digest of the current declaration of these settings, or None if the declaration is unknown.

    The digest is empty if the handler currently declares no schedule.
    """
    history: tuple[bytes, ...] = ()
    """The digests of the latest declarations, in the order in which each was first seen."""
    workers: tuple[str, ...] = ()
    """The instance ids of some of the workers that sent the current declaration of these settings."""

    @property
    def in_force(self) -> dict[str, SettingValue]:
        """The declared values with the overrides applied."""
        return self.declared | {override.setting: override.value for override in self.overrides}
