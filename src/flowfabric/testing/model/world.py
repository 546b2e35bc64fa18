"""What there is, as the generators see it: the records that the model's commits have left."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from flowfabric.contracts.ids import LeaseFence
from flowfabric.core.inline_graphs import derive_all
from flowfabric.core.records import AnyRecord, Execution, Flow, FlowProgress, Key, Record, key_for
from flowfabric.core.state import situation_of

if TYPE_CHECKING:
    from flowfabric.core.state import Situation
    from flowfabric.stores.base import Commit


class World:
    """The records of the model, kept up to date by its commits."""

    def __init__(self) -> None:
        self.records: dict[Key, Record] = {}
        self._derived: dict[str, dict[Key, Record]] = {}
        """What inline graphs stand for, by flow."""
        self.fences: dict[str, list[LeaseFence]] = defaultdict(list)
        """Every fence that each execution has had, the latest last."""
        self.events_trimmed = 0
        """Up to which place the log was trimmed."""
        self.transitions: Counter[tuple[Situation | None, Situation | None]] = Counter()
        """How often an execution went from one situation to another; from None when it was created."""

    def absorb(self, commit: Commit) -> None:
        """Take in what a commit has changed."""
        for change in commit.changes:
            before = self.records.pop(change.key, None)
            if change.record is None:
                continue
            self.records[change.key] = change.record
            if isinstance(change.record, Execution):
                self._note(before, change.record)
        for kind, _, identity in (change.key.partition("/") for change in commit.changes):
            if kind == FlowProgress.KIND:
                self._derived.pop(identity, None)
                if (flow := self.find(Flow, identity)) and (progress := self.find(FlowProgress, identity)):
                    self._derived[identity] = {record.key: record for record in derive_all(flow, progress)}

    def _note(self, before: Record | None, after: Execution) -> None:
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

    def all(self, record_type: type[AnyRecord]) -> list[AnyRecord]:
        """Every record of one type, the stored ones in the order of their last change."""
        tables = (*self._derived.values(), self.records)
        return [record for table in tables for record in table.values() if isinstance(record, record_type)]

    def find(self, record_type: type[AnyRecord], identity: str) -> AnyRecord | None:
        """The record, or None."""
        key = key_for(record_type, identity)
        record = next((table[key] for table in (self.records, *self._derived.values()) if key in table), None)
        assert record is None or isinstance(record, record_type)
        return record
