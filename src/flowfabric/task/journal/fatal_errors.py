"""The errors that have ended an attempt, which the re-run of a rollback raises again.

A retry makes those calls again, so their errors are not kept as their outcomes. An execution with
compensations stores them here instead.

They are kept apart from a call's failures, because an execution that is cancelled before its retry must not
see them.
"""

import asyncio
from collections.abc import Sequence
from typing import Any, NoReturn

import msgspec

from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.journal.roles import FATAL_ERROR_NAME, JournalKey, Role
from flowfabric.task.journal.entries import Entries
from flowfabric.task.journal.failures import Failure
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of


class FatalError(msgspec.Struct, frozen=True):
    """One error of an attempt.

    Attributes:
        first: the ordinal of the attempt's first such entry.
        key: the failed call, or None if the attempt has failed without one.
        stored_at: the key of the entry that has the exception, unless ``error`` has it.
    """

    first: int
    retry_count: int
    key: JournalKey | None = None
    error: StepFailure | None = None
    stored_at: JournalKey | None = None


async def store_fatal_errors(journal: Entries, failures: Sequence[Failure]) -> None:
    """Store the errors of the calls that a retry would make again."""
    first, retry_count = len(_entries_of(journal)), journal.claim.retry_count
    errors = [
        FatalError(
            first, retry_count, one.journal_key, None if one.recorded_at else one.stored, one.stored_at
        )
        for one in failures
        if one.stored_at is not None
    ]
    if first and not errors:
        errors.append(FatalError(first, retry_count))  # It replaces those of the earlier attempt.
    for ordinal, error in enumerate(errors, first):
        await journal.record_result((FATAL_ERROR_NAME, ordinal), Role.FATAL_ERROR, error, FatalError)


def fatal_errors_of(journal: Entries) -> dict[JournalKey, tuple[StepFailure, int]]:
    """Return the last attempt's errors with their times, by call. A run that was stopped has none."""
    entries, claim = _entries_of(journal), journal.claim
    if not entries or claim.rollback is None or claim.rollback.outcome is not TerminalOutcome.FAILED:
        return {}
    last: FatalError = journal.value_of(entries[-1], FatalError)
    errors = {}
    for entry in entries[last.first :] if last.retry_count >= claim.retry_count else ():
        one: FatalError = journal.value_of(entry, FatalError)
        if one.key is not None and one.stored_at is not None:
            source = entry if one.error else journal.recorded[one.stored_at]
            errors[one.key] = one.error or journal.value_of(source, StepFailure), source.recorded_at
    return errors


def rebuilt(stored: StepFailure, function: Any) -> BaseException:
    """Rebuild an error. Where a part of it is missing, the re-run is cancelled, and the rollback goes on."""

    def cancel(_reason: str) -> NoReturn:
        raise asyncio.CancelledError

    return error_of(stored, function, cancel)


def _entries_of(journal: Entries) -> list[JournalEntry]:
    entries: list[JournalEntry] = []
    while entry := journal.recorded.get((FATAL_ERROR_NAME, len(entries))):
        entries.append(entry)
    return entries
