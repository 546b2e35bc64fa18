"""Declared values and operator overrides, shared by budgets, quota policies and schedules.

Each of these has named *settings*. Application code *declares* their values, and an operator may *override*
individual settings. An override stays in force until it is removed, even if the declared value changes.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Outcome, Value
from flowfabric.contracts.ids import OptionalName, Text, TimestampMs
from flowfabric.contracts.limits import DIMENSIONS_MAX
from flowfabric.contracts.zero_limits import shown_setting

SettingValue: TypeAlias = int | str
SettingNames: TypeAlias = Annotated[tuple[Text, ...], Meta(max_length=2 * DIMENSIONS_MAX)]


class Override(Value):
    """An operator's value for one setting, which replaces the declared value."""

    setting: str
    value: SettingValue
    """The operator's value. For a limit, 0 stands for no limit, and ``"nothing"`` for a limit of 0."""
    declared: SettingValue | None
    """The value that applies once the override is removed; None if the setting is not declared."""
    changed_at: TimestampMs
    actor: str = ""
    reason: str = ""

    @property
    def shown_value(self) -> SettingValue:
        """The operator's value as people read it."""
        return shown_setting(self.setting, self.value)

    @property
    def shown_declared(self) -> SettingValue:
        """The value that applies once the override is removed, as people read it."""
        return shown_setting(self.setting, self.declared or 0)

    def __str__(self) -> str:
        declared = "not declared" if self.declared is None else f"declared: {self.shown_declared}"
        return f"{self.setting} = {self.shown_value} ({declared})"


class Declarer(Value):
    """The process that declares the settings of a budget, quota policy or schedule.

    The engine uses it to resolve conflicts between application releases that run side by side.
    """

    worker_instance_id: OptionalName = ""
    """The id of the declaring worker, or empty if the declaration does not come from a worker.

    The declaration stays in force for as long as this worker is registered.
    """
    is_renewal: bool = False
    """Whether a running worker is repeating a declaration that it made earlier.

    A repeated declaration never recreates a budget, quota policy or schedule that has been deleted.
    """


class Declared(Outcome, tag="Declared"):
    """The result of a command that declares the settings of a budget or a quota policy."""

    changed: bool
    """Whether the declared values differ from the previous declaration."""
    is_accepted: bool = True
    """Whether the declaration was applied.

    False if a conflicting declaration from another release of the application stays in force.
    """
    overrides: tuple[Override, ...] = ()


class OverridesRemoved(Outcome, tag="Removed"):
    """The overrides that were removed, if any. The declared values apply again."""

    removed: tuple[Override, ...]
