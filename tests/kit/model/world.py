"""The generators' view of the current state: the records committed by the reference engine."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from flowfabric.contracts.ids import LeaseFence
from flowfabric.core.inline_graphs import derive_all
from flowfabric.core.records import Execution, Flow, FlowProgress, Key, Record, key_for, share_keys
from flowfabric.core.rules.shared.shares import Owner, with_shares
from flowfabric.core.state import situation_of

if TYPE_CHECKING:
    from flowfabric.core.state import Situation
    from flowfabric.stores.base import Commit


class World:
    """The reference store's records, kept up to date from its commits."""

    def __init__(self) -> None:
        self.records: dict[Key, Record] = {}
        self._derived: dict[str, dict[Key, Record]] = {}
        """The derived member and edge records of small flows that do not store them, by flow identity."""
        self.fences: dict[str, list[LeaseFence]] = defaultdict(list)
        """Every fence that each execution has had, oldest first."""
        self.events_trimmed = 0
        """The sequence number up to which the event log has been trimmed."""
        self.transitions: Counter[tuple[Situation | None, Situation | None]] = Counter()
        """The number of state transitions of executions, keyed by the ``(before, after)`` pair of situations.

        ``before`` is None for a newly created execution.
        """

    def absorb(self, commit: Commit) -> None:
        """Apply a commit's changes."""
        for change in commit.changes:
            before = self.records.pop(change.key, None)
            if change.record is None:
                continue
            self.records[change.key] = change.record
            if isinstance(change.record, Execution):
                self._track_execution(before, change.record)
        for kind, _, identity in (change.key.partition("/") for change in commit.changes):
            if kind == FlowProgress.KIND:
                self._derived.pop(identity, None)
                if (flow := self.find(Flow, identity)) and (progress := self.find(FlowProgress, identity)):
                    self._derived[identity] = {record.key: record for record in derive_all(flow, progress)}

    def _track_execution(self, before: Record | None, after: Execution) -> None:
        earlier = situation_of(before) if isinstance(before, Execution) else None
        self.transitions[earlier, situation_of(after)] += 1
        if after.lease is None or after.attempt is None:
            return
        fence = LeaseFence(
            lease_id=after.lease.lease_id,
            lease_epoch=after.lease.epoch,
            attempt_id=after.attempt.attempt_id,
        )
        known = self.fences[after.execution_id]
        if known[-1:] != [fence]:
            known.append(fence)

    def all[R](self, record_type: type[R]) -> list[R]:
        """Return all records of a type. Stored records are ordered by their last change."""
        tables = (*self._derived.values(), self.records)
        return [record for table in tables for record in table.values() if isinstance(record, record_type)]

    def total(self, owner: Owner) -> Owner:
        """Return a record with its shares added."""
        return with_shares(owner, map(self.records.get, share_keys(owner.key)))

    def find[R](self, record_type: type[R], identity: str) -> R | None:
        """Return the record with this type and identity, or None."""
        key = key_for(record_type, identity)
        record = next((table[key] for table in (self.records, *self._derived.values()) if key in table), None)
        assert record is None or isinstance(record, record_type)
        return record
