"""Declarations and overrides, which budgets, quota policies and schedules have in common.

Each has named *settings*. Code *declares* their values, and an operator may *override* single ones.
An override is in force until it is removed, whatever is declared meanwhile.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Outcome, Value
from flowfabric.contracts.ids import OptionalName, Text, TimestampMs
from flowfabric.contracts.limits import DIMENSIONS_MAX

SettingValue: TypeAlias = int | str
SettingNames: TypeAlias = Annotated[tuple[Text, ...], Meta(max_length=2 * DIMENSIONS_MAX)]


class Override(Value):
    """An operator's value for one setting, in force instead of the declared one."""

    setting: str
    value: SettingValue
    declared: SettingValue | None
    """The value that applies once the override is removed; None if the setting is not declared."""
    changed_at: TimestampMs
    actor: str = ""
    reason: str = ""

    def __str__(self) -> str:
        declared = "not declared" if self.declared is None else f"declared: {self.declared}"
        return f"{self.setting} = {self.value} ({declared})"


class Declarer(Value):
    """The sender of a declaration. It decides between releases that run side by side."""

    worker_instance_id: OptionalName = ""
    """The worker that keeps the declaration in force while it is registered; empty for other processes."""
    is_renewal: bool = False
    """True if a running worker repeats its declaration. A renewal creates nothing that was deleted."""


class Declared(Outcome, tag="Declared"):
    """The outcome of declaring a budget or a quota policy."""

    changed: bool
    """Whether the declared values are others than before."""
    is_accepted: bool = True
    """False if another release's declaration stays in force."""
    overrides: tuple[Override, ...] = ()


class OverridesRemoved(Outcome, tag="Removed"):
    """These overrides are gone, and the declared values apply. Empty if there were none."""

    removed: tuple[Override, ...]
