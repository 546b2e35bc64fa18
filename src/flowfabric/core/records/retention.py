"""Retention: the stored reasons for which executions and flows are kept, and the stored periods."""

from typing import Final

import msgspec

from flowfabric.contracts.retention import RetentionPeriods
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records.base import Record, spread_identity
from flowfabric.util import constants

FAILURES: Final = frozenset({TerminalOutcome.FAILED, TerminalOutcome.EXPIRED})
"""The outcomes to which the retention period for failures applies."""


ORDINARY_PERIOD: Final = constants.ORDINARY_PERIOD
FAILED_PERIOD: Final = constants.FAILED_PERIOD
NO_PERIOD: Final = "date"
"""The period of a hold that ends at its own time, whatever the settings are."""


class RetentionHold(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A period that must pass before a record is examined for deletion, and the time at which it starts.

    A hold names its period instead of storing a length, so it stays true when the settings change.
    """

    period: str
    """One of the three periods above. It is also the scope of the hold's index row."""
    since: int
    recheck_at: int | None = None
    """The time of an earlier examination, if the hold rests on other executions, which may change."""


STORED_PERIODS_ID: Final = spread_identity("retention")


class StoredPeriods(Record):
    """The retention periods that operators have stored and processes have declared. A store has one."""

    KIND = "retention_periods"

    periods: RetentionPeriods | None = None
    """The periods that replace every process's settings, or None while they are unset."""
    declared_ms: dict[str, int] = {}
    """The length of each period, by its name, that a process with a setting for it has last declared."""

    @property
    def identity(self) -> str:
        return STORED_PERIODS_ID
