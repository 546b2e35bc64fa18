"""Tallies: each process counts the executions that it finishes, so that charts need not scan executions.

- Counts by lane: a process writes one record per namespace and hour under its own key, so there is no
  contention. The records hold totals, so repeating a write is harmless.
- Counts by kind: all processes add to one record per namespace and hour, and to one per day, so reading a
  month takes a few dozen records however many processes have run. A process numbers its additions, and the
  hour's record remembers the last number, so a repeated addition is ignored.
- The spending of budgets is counted and saved with them; see ``budget_tallies``.

A process that is killed loses the counts from its last few seconds.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from flowfabric.contracts.base import Command
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.commands import AddKindTalliesArgs, SaveTallyArgs
from flowfabric.core.events import Family
from flowfabric.core.filters import FAILURES
from flowfabric.core.histograms import observe
from flowfabric.core.policies import EXPECTED_ERROR
from flowfabric.core.records import BudgetLedger, Execution, KindTally, TallyRow
from flowfabric.engine.budget_tallies import BudgetTallies
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.observer import ExecutionObserver
lazy from flowfabric.contracts.tallies import KINDS_MAX, OTHER_KINDS
lazy from flowfabric.core.rules.tallies import kind_tally_keys, sum_by_kind
lazy from flowfabric.engine.cache import RecordCache
lazy from flowfabric.engine.outages import FaultLog
lazy from flowfabric.stores.base import Commit

log = logging.getLogger("flowfabric.engine")

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
SAVE_EVERY_S: Final = 10
LAST_SAVE_S: Final = 2
"""How long a stopping engine waits for its final counts to be saved."""
_COUNTED: Final = frozenset({TerminalOutcome.SUCCESS, *FAILURES})


class _Hour:
    """This process's counts for one namespace and hour."""

    def __init__(self, namespace: str, hour_at: int) -> None:
        self._namespace, self._hour_at = namespace, hour_at
        self.tally_id = new_uuid4()
        self.counts: Counter[tuple[int, str, bool]] = Counter()
        self.saved = 0
        self.kinds: dict[str, KindTally] = {}
        """The counts by kind that have not been sent yet."""
        self.sent: AddKindTalliesArgs | None = None
        """An addition that has not been acknowledged. It may have been applied, so it is resent unchanged."""
        self._additions = 0

    def rows(self) -> tuple[TallyRow, ...]:
        return tuple(TallyRow(*key, count) for key, count in self.counts.items())

    def new_kind(self, kind: str) -> KindTally:
        """Return the counts for a kind that has none yet, which are those of ``OTHER`` beyond the limit."""
        name = kind if len(self.kinds) < KINDS_MAX else OTHER_KINDS
        return self.kinds.setdefault(name, KindTally(name))

    def unsaved(self) -> list[AddKindTalliesArgs]:
        """Return the unacknowledged addition and the next addition, as far as they exist."""
        additions = [] if self.sent is None else [self.sent]
        if self.kinds:
            additions.append(
                AddKindTalliesArgs(
                    namespace=self._namespace,
                    hour_at=self._hour_at,
                    writer=self.tally_id[-12:],
                    number=self._additions + 1,
                    kinds=tuple(sum_by_kind(self.kinds.values(), self.kinds).values()),
                )
            )
        return additions

    def next_addition(self) -> AddKindTalliesArgs | None:
        """Return the addition to send, or None if all counts by kind are saved."""
        if self.sent is None and self.kinds:
            [self.sent] = self.unsaved()
            self.kinds, self._additions = {}, self.sent.number
        return self.sent


class Tallies:
    """One engine's counts of finished executions, by namespace, time, lane, kind and outcome."""

    def __init__(
        self,
        submit: Callable[[Command[bool]], Awaitable[object]],
        fault_log: FaultLog,
        cache: RecordCache,
        observer: object,
    ) -> None:
        self._fault_log = fault_log
        self._submit = submit
        self._cache = cache
        self._observer = observer if isinstance(observer, ExecutionObserver) else None
        self.hours: dict[tuple[str, int], _Hour] = {}
        self.budgets = BudgetTallies(submit, cache)

    def count(self, commit: Commit) -> None:
        """Count a commit's spending and the executions that it has finished, once for each applied commit."""
        for change in commit.changes:
            if type(change.record) is BudgetLedger:
                self.budgets.count(change.before, change.record, commit.now)
        completion = Family.COMPLETION
        ends = [event for event in commit.events if event.family is completion]
        if not ends:
            return
        records = [change.record for change in commit.changes]
        executions = {record.execution_id: record for record in records if type(record) is Execution}
        for end in ends:
            execution = executions.get(end.execution_id or "")
            if execution is None:
                continue
            kind = execution.execution_kind
            # A replay in the same commit has already reset the durations.
            waited_ms = None if execution.completed_at is None else execution.waited_ms
            if self._observer is not None:
                outcome = "completed" if end.name == TerminalOutcome.SUCCESS else str(end.name)
                if outcome == "failed" and execution.failure_category == EXPECTED_ERROR:
                    outcome = EXPECTED_ERROR
                durations_ms = None if waited_ms is None else (waited_ms, execution.ran_ms)
                self._observer.execution_ended(kind, outcome, durations_ms)
            if end.name not in _COUNTED:
                continue
            has_failed, into_hour_ms = end.name in FAILURES, end.at_ms % HOUR_MS
            key = end.namespace, end.at_ms - into_hour_ms
            hour = self.hours.get(key) or self.hours.setdefault(key, _Hour(*key))
            hour.counts[into_hour_ms // MINUTE_MS, execution.lane_id, has_failed] += 1
            counts = hour.kinds.get(kind) or hour.new_kind(kind)
            if has_failed:
                counts.failed += 1
            else:
                counts.completed += 1
            if waited_ms is not None:
                observe(counts.waiting, waited_ms)
                observe(counts.running, execution.ran_ms)

    async def save_regularly(self) -> None:
        """Save new counts periodically, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_EVERY_S)
            await self.save()

    async def save_last(self) -> None:
        """Save the remaining counts, with a timeout so that an unreachable store cannot delay shutdown."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_SAVE_S):
                await self.save()

    async def save(self) -> None:
        """Save the counts of each hour that has changed, and drop past hours from memory once they are saved.

        If a write fails, the next call retries it.
        """
        if error := await self.budgets.save():
            self._fault_log.warn(log, "could not save the spending of budgets, trying again later", error)
        latest = max((hour_at for _, hour_at in self.hours), default=0)
        for (namespace, hour_at), hour in list(self.hours.items()):
            # An unacknowledged addition is resent first, and a second round sends the counts since then.
            for _ in range(1 if hour.sent is None else 2):
                if not await self._save_hour(namespace, hour_at, hour):
                    return
            if hour_at < latest and hour.counts.total() == hour.saved and not hour.unsaved():
                self.hours.pop((namespace, hour_at), None)

    async def _save_hour(self, namespace: str, hour_at: int, hour: _Hour) -> bool:
        """Send an hour's new counts in one batch, and return whether they were saved."""
        writes = []
        if (total := hour.counts.total()) > hour.saved:
            saving = SaveTallyArgs(
                tally_id=hour.tally_id, namespace=namespace, hour_at=hour_at, rows=hour.rows()
            )
            writes.append(self._submit(saving))
        if (addition := hour.next_addition()) is not None:
            # Other processes write these records too, so a cached copy would cause a conflict.
            self._cache.invalidate(kind_tally_keys(addition))
            writes.append(self._submit(addition))
        for result in await asyncio.gather(*writes):
            if isinstance(result, Exception):
                self._fault_log.warn(
                    log, "could not save the counts of ended runs, trying again later", result
                )
                return False
        hour.saved = max(hour.saved, total)
        if hour.sent is addition:
            hour.sent = None
        return True
