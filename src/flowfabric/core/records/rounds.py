"""The stored facts about an execution's restarts. See ``core.rules.shared.rounds``."""

import msgspec

from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records.base import Record


class Round(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The execution's counters at its latest restart, and the progress of deleting earlier rounds."""

    began_at: int = 0
    first_attempt: int = 0
    first_child: int = 0
    earlier_signals: int = 0
    last_signal: tuple[int, int] | None = None
    mailbox_generation: int = 0
    discarded_journals: tuple[int, ...] = ()
    """The journals that replays have discarded. The signals that they have read may be sent again."""
    sweep_at: int | None = None
    """The time of the earliest restart whose records have not been deleted yet."""
    swept_journals: int = 0
    """The number of the oldest journal that may still have entries."""
    swept_attempts: int = 0
    """The index of the oldest attempt that may still be stored."""


class PendingRestart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The limits and the requests that wait for the next round while ``on_end`` functions run."""

    deadline_at: int | None = None
    pause_reason: str | None = None
    outcome: TerminalOutcome = TerminalOutcome.NONE
    """The outcome with which the next round ends before it starts, if any."""
    failure_reason: str = ""


class RoundRecord(Record, kw_only=True):
    """The base class of the records that are deleted after a restart; see ``core.rules.rounds``."""

    last_round: int = 0
    """The execution's ``restart_count`` in the last round that is known to need the record."""
    forget_at: int | None = None
    """The time at which to delete a record that has outlasted its round."""
