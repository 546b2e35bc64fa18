"""Retention: deleting finished executions, flows and events once their retention period has passed."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome
from flowfabric.contracts.ids import Amount, DurationMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX, RETENTION_MS


class RetentionTrimmed(Outcome, tag="Trimmed"):
    """The number of runs, flows and events that one retention pass deleted."""

    executions: Amount
    """The number of executions deleted, including flow members."""
    flows: Amount
    events: Amount
    more: bool
    """Whether the cleanup stopped at its ``limit``, so that there may be more records to delete."""


class TrimRetentionArgs(Command[RetentionTrimmed]):
    """Delete old events, and the ended runs and flows whose retention has expired, oldest first.

    The command affects all namespaces, so it is rejected for a caller that is bound to one namespace.
    """

    retention_ms: DurationMs = RETENTION_MS
    failed_retention_ms: DurationMs | None = None
    """The retention period for failed and expired executions. Defaults to ``retention_ms``."""
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = PAGE_ROWS_MAX
    """The maximum number of executions and flows that one call examines.

    Those that other executions have kept before, and still keep, are not counted.
    """
