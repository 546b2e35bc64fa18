"""The due entries of a background duty's index, and the order in which they are processed."""

import logging
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from flowfabric import errors
from flowfabric.contracts.ids import partition_of
from flowfabric.core.indexes import timers_of
from flowfabric.core.records import Execution, key_for
from flowfabric.core.rules.shared.debounce import submission_order
from flowfabric.core.vocabulary import LockPhase
lazy from flowfabric.engine.cache import RecordCache
lazy from flowfabric.engine.duties.table import Duty
lazy from flowfabric.stores.base import Store

log = logging.getLogger("flowfabric.scanners")


class DueEntry(NamedTuple):
    """A member of a duty's index, with its due time and the name of the duty or sub-duty."""

    at: int
    name: str
    member: str
    lock_id: str = ""
    """The lock that the execution has yet to queue for."""
    submitted: tuple[int, str] = (0, "")
    """Its ``submission_order``, if there is such a lock."""


async def entries_of(
    store: Store, duty: Duty, rows: list[tuple[int, str]], cache: RecordCache | None = None
) -> list[DueEntry]:
    """Convert rows of a background duty's index to entries, in the order in which to process them.

    If the duty has timers, each row is an execution, which yields one entry for each of its timers. The
    executions are loaded, except those in ``cache``.
    """
    if not duty.timers or not rows:
        return [DueEntry(at, duty.name, member) for at, member in rows]
    keys = [key_for(Execution, member) for _, member in rows]
    records = {key: entry[1] for key in keys if cache is not None and (entry := cache.recall(key))}
    try:
        if wanted := [key for key in keys if key not in records]:
            records.update((key, record) for key, _, record in (await store.load(wanted)).rows)
    except errors.StoreCorrupt as error:
        if len(rows) > 1:
            # Load the executions one by one, so that a corrupt record does not stop the others' timers.
            return _in_order([entry for row in rows for entry in await entries_of(store, duty, [row])])
        log.warning("%s: %s", duty.name, error)
        return []
    executions = [record for record in records.values() if isinstance(record, Execution)]
    return _in_order(
        _timer_entry(execution, at, name) for execution in executions for at, name in timers_of(execution)
    )


def _in_order(entries: Iterable[DueEntry]) -> list[DueEntry]:
    return sorted(entries, key=lambda entry: (entry.at, entry.name, entry.submitted, entry.member))


def _timer_entry(execution: Execution, at: int, name: str) -> DueEntry:
    if execution.lock is None or execution.lock.phase is not LockPhase.NEW:
        return DueEntry(at, name, execution.execution_id)
    submitted = submission_order(execution.created_at, execution.execution_id)
    return DueEntry(at, name, execution.execution_id, execution.lock_id, submitted)


def in_batches(entries: Iterable[DueEntry]) -> list[list[str]]:
    """Return the entries' members in batches, so that executions ask for a lock in the entries' order.

    The commands of one batch reach a lock in any order if their partitions differ. So an execution goes into
    the batch after that of its lock's previous execution, unless the two share a partition.
    """
    batches: defaultdict[int, list[str]] = defaultdict(list)
    previous: dict[str, tuple[int, int]] = {}
    for entry in entries:
        number = 0
        if entry.lock_id:
            partition = partition_of(entry.member)
            number, previous_partition = previous.get(entry.lock_id, (0, partition))
            number += partition != previous_partition
            previous[entry.lock_id] = number, partition
        batches[number].append(entry.member)
    return list(batches.values())
