"""The auditor, which checks the invariants of a whole store while it is live, without modifying it.

From the stored records, the auditor derives which index rows, attempts, waitpoints, signals, frames and
events must exist, and compares that with the store. It looks for both missing and orphaned index rows, except
in ``turns``, where release 0.2.0 may have left both without harm.

Everything is read in pages of bounded size, and the records of a page are checked concurrently, so that a
database server receives their reads in batches. A live store changes while it is read, so each apparent
violation is checked again. It is reported only if the record has not changed in between and shows the same
violation.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core import invariants as checks
from flowfabric.core.events import Event
from flowfabric.core.indexes import TURNS, WAITPOINTS, IndexRow, index_rows
from flowfabric.core.inline_graphs import derive
from flowfabric.core.invariants import ExecutionRecords, Finding, FlowRecords, Violation, latest_life
from flowfabric.core.records import (
    RECORD_TYPES,
    Admission,
    Budget,
    BudgetLedger,
    BudgetUsage,
    ChildGroup,
    CompensatingChildren,
    Edge,
    EdgeGroup,
    EscrowShare,
    Execution,
    ExecutionCost,
    ExecutionResult,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    Key,
    KeyReservation,
    Keyring,
    Lock,
    LockState,
    LockWaiter,
    MailboxPage,
    Message,
    PastAttempt,
    Payload,
    QuotaPolicy,
    QuotaWindow,
    Record,
    Signal,
    StreamMeta,
    Suspension,
    Waitpoint,
    WorkerRegistration,
    flow_identity,
    key_for,
    kind_of,
    share_keys,
)
from flowfabric.core.rules.budgets.costs import tree_room
from flowfabric.core.rules.budgets.manage import quiet_room
from flowfabric.core.rules.quotas.manage import free_slots
from flowfabric.core.rules.shared.mailbox import MAILBOX
from flowfabric.core.rules.shared.shares import ACTIVE, ENDED, Owner, with_shares
from flowfabric.core.streams import PARTS, stream_key
from flowfabric.engine.operations.wait_repairs import lost_wait
from flowfabric.stores import scan
from flowfabric.stores.base import Store
from flowfabric.stores.log import PackedLog
lazy from flowfabric.engine.interface import AnyEngine

PAGE: Final = 200
LARGE_PAGE: Final = 50
"""The batch size for reading payloads and for checking records concurrently.

It is small so that a whole batch fits in memory.
"""
ROWS_KEPT_MAX: Final = 50_000
"""The maximum number of index rows to cache while scanning the indexes.

A cached row needs no store lookup when the record that it belongs to is checked.
"""
LOOKS_MAX: Final = 3
"""The maximum number of times to check a record or index row that keeps changing during the audit."""
VIOLATIONS_MAX: Final = 1_000
"""The maximum number of violations in a report.

``AuditReport.complete`` is false if the audit stopped at this limit.
"""


class AuditReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an audit."""

    violations: tuple[Violation, ...]
    checked: dict[str, int]
    """The number of records checked, by record kind.

    The key ``row`` holds the number of index rows checked.
    """
    complete: bool = True


async def audit(
    engine: AnyEngine, *, namespace: str | None = None, progress: Callable[[int, int], None] | None = None
) -> AuditReport:
    """Check every invariant of a store.

    Args:
        engine: a running engine on the store.
        namespace: check only the data of this namespace.
        progress: a callback that receives, after each page, the numbers of index rows and records checked.

    Raises:
        StoreError: the store failed, so the audit has no result.
        Unavailable: the engine uses a server, which gives no direct access to its store.
    """
    store: Store | None = getattr(engine, "store", None)
    if store is None:
        raise errors.Unavailable(
            "An audit needs direct access to the store. Use the store's URL instead of a server's."
        )
    auditor = _Auditor(scan.scan_view(store), namespace)
    async for _ in auditor.pages():
        if progress is not None:
            rows = auditor.checked["row"]
            progress(rows, auditor.checked.total() - rows)
    return AuditReport(
        violations=tuple(auditor.violations[:VIOLATIONS_MAX]),
        checked=dict(auditor.checked),
        complete=not auditor.full,
    )


class _Auditor:
    def __init__(self, store: Store, namespace: str | None) -> None:
        self.store = store
        self.namespace = namespace
        self.violations: list[Violation] = []
        self.checked: Counter[str] = Counter()
        self._rows_seen: set[IndexRow] = set()
        self._events_ahead: dict[str, list[Event]] = {}

    @property
    def full(self) -> bool:
        return len(self.violations) >= VIOLATIONS_MAX

    async def pages(self) -> AsyncIterator[None]:
        """Check the index rows and then the records, and yield after each page."""
        async for rows in _pages(scan.all_rows(self.store), PAGE):
            await self._audit_rows(rows)
            if len(self._rows_seen) < ROWS_KEPT_MAX:
                self._rows_seen.update(rows)
            yield
            if self.full:
                return
        async for keys in scan.key_pages(self.store):
            known = [key for key in keys if kind_of(key) in RECORD_TYPES]
            large = [key for key in known if RECORD_TYPES[kind_of(key)].LARGE]
            await self._audit_records(sorted(set(known).difference(large)))
            for start in range(0, len(large), LARGE_PAGE):
                await self._audit_records(large[start : start + LARGE_PAGE])
            yield
            if self.full:
                return

    # These methods check a whole page of items at once. Only an item that fails the check is read again.

    async def _audit_records(self, keys: list[Key]) -> None:
        records = await self._load(keys)
        owner_ids = {key: checks.owner_id(record) for key, record in records.items()}
        records |= await self._load(
            {key_for(Execution, owner_id) for owner_id in owner_ids.values() if owner_id} - records.keys()
        )

        async def check(key: Key) -> list[Violation]:
            if key in owner_ids:
                record = records[key]
                owner = records.get(key_for(Execution, owner_ids[key] or "")) or await self._owner(record)
                if not self._is_in_scope(record, owner):
                    return []
                if not await self._check_record(record, owner):
                    self.checked[kind_of(key)] += 1
                    return []
            return await self._audit_record(key)

        for start in range(0, len(keys), LARGE_PAGE):
            part = keys[start : start + LARGE_PAGE]
            await self._read_events_ahead(map(records.get, part))
            await self._audit_each(part, check)

    async def _read_events_ahead(self, records: Iterable[Record | None]) -> None:
        """Read the events for the first check of the executions among records, which share log entries."""
        self._events_ahead = {}
        runs = [one for one in records if isinstance(one, Execution) and self._is_in_scope(one, one)]
        if isinstance(self.store, PackedLog):
            with suppress(errors.StoreCorrupt):  # The execution's own read names the damaged entry.
                self._events_ahead = await self.store.events_of([run.execution_id for run in runs])

    async def _audit_rows(self, rows: list[IndexRow]) -> None:
        keys = [key for key in map(checks.owner_key, rows) if not RECORD_TYPES[kind_of(key)].LARGE]
        owners = (await self._load(keys)).values()
        derived = {row for owner in owners if self._is_in_scope(owner, None) for row in _rows_or_none(owner)}
        self.checked.update("row" for row in rows if row in derived)
        suspects = [row for row in rows if row not in derived and row[0] != TURNS]
        await self._audit_each(suspects, self._audit_row)

    async def _audit_each[T](
        self, items: list[T], check: Callable[[T], Coroutine[Any, Any, list[Violation]]]
    ) -> None:
        for start in range(0, len(items), LARGE_PAGE):
            for violations in await scan.read_all(self.store, map(check, items[start : start + LARGE_PAGE])):
                self.violations += violations

    async def _load(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Load the records for the given keys, omitting those that are missing or corrupt.

        A corrupt record is not reported here, but when the audit reaches its own key.
        """
        wanted, records = list(dict.fromkeys(keys)), dict[Key, Any]()
        for start in range(0, len(wanted), PAGE):
            page = wanted[start : start + PAGE]
            try:
                records |= {key: record for key, _, record in (await self.store.load(page)).rows}
            except errors.StoreCorrupt:
                for key in page if len(page) > 1 else ():
                    records |= await self._load([key])
        return {key: records[key] for key in wanted if records.get(key)}

    async def _by_id[AnyRecord: Record](
        self, kind: type[AnyRecord], ids: Iterable[str]
    ) -> dict[str, AnyRecord]:
        records = await self._load(key_for(kind, identity) for identity in ids)
        return {key.partition("/")[2]: record for key, record in records.items()}

    async def _find[AnyRecord: Record](self, kind: type[AnyRecord], identity: str) -> AnyRecord | None:
        return (await self._by_id(kind, [identity])).get(identity)

    async def _keys_of(self, kind: type[Record], owner: str) -> list[Key]:
        return [key async for keys in scan.key_pages(self.store, key_for(kind, f"{owner}/")) for key in keys]

    async def _all[AnyRecord: Record](self, kind: type[AnyRecord], owner: str) -> tuple[AnyRecord, ...]:
        return tuple((await self._load(await self._keys_of(kind, owner))).values())

    # These methods check a single record, and repeat the check if the record changes in the meantime.

    async def _audit_record(self, key: Key) -> list[Violation]:
        seen = None
        # A record that keeps changing between checks is not reported as a violation.
        for _ in range(LOOKS_MAX):
            try:
                [(_, version, record)] = (await self.store.load([key])).rows
            except errors.StoreCorrupt as error:
                detail = f"the record cannot be read: {type(error).__name__}"
                version, violations = -1, [Violation(invariant="readable", subject=key, detail=detail)]
            else:
                if record is None or not self._is_in_scope(record, owner := await self._owner(record)):
                    return []
                violations = await self._check_record(record, owner)
            if not violations or (version, violations) == seen:
                break
            seen = version, violations
        else:
            violations = []
        self.checked[kind_of(key)] += 1
        return violations

    async def _check_record(self, record: Record, owner: Execution | None) -> list[Violation]:
        findings: list[Finding] = []
        if owner is None and checks.owner_id(record) is not None and not await self._is_being_removed(record):
            findings.append(("no_orphans", "its run is missing"))
        findings += await self._check_invariants(record, owner)
        findings += await self._check_lock(record)
        if isinstance(record, Execution) and (wait := await lost_wait(self.store, record)):
            findings.append(("no_lost_wake_up", f"it still waits for a {wait}, because its wake-up was lost"))
        unseen = sorted(
            row for row in _rows_or_none(record) if row not in self._rows_seen and row[0] != TURNS
        )
        findings += [checks.missing_row(row) for row in unseen if not await self._has_row(row)]
        return [Violation(invariant=name, subject=record.key, detail=detail) for name, detail in findings]

    async def _check_invariants(self, record: Record, owner: Execution | None) -> list[Finding]:
        """Check the invariants that are specific to the record's kind."""
        findings: list[Finding] = []
        # Executions and flows that are being deleted are skipped, since most of their data is already gone.
        match record:
            case Execution(removing_since=None):
                findings += checks.check_all(checks.INVARIANTS, await self._load_execution_data(record))
            case Flow(removing_since=None):
                findings += checks.check_all(checks.FLOW_INVARIANTS, await self._load_flow_data(record))
            case KeyReservation():
                findings += checks.check_key_reservation(record, owner, await self.store.now())
            case Keyring():
                findings += checks.check_keyring(record)
            case Budget():
                findings += await self._check_budget(record)
            case ChildGroup() | ExecutionCost():
                findings += checks.check_split(record.sharing, _room_of(record))
            case EscrowShare():
                findings += await self._check_share(record)
            case QuotaPolicy():
                findings += await self._check_quota(record)
            case WorkerRegistration():
                findings += checks.check_worker(record)
            case Waitpoint() if record.close_reason == MAILBOX and owner and owner.removing_since is None:
                findings += checks.check_mailbox(record, await self._all(MailboxPage, record.identity))
            case StreamMeta() if owner is not None:
                findings += await self._check_stream(record, owner)
        return findings

    async def _check_lock(self, record: Record) -> Iterable[Finding]:
        """Check a lock, or an unfinished execution that has one."""
        if isinstance(record, Lock):
            has_state = await self._find(LockState, record.identity) is not None
            return checks.check_lock(
                record, await self._all(LockWaiter, record.identity), has_state=has_state
            )
        if not isinstance(record, Execution) or record.lock is None or record.completed_at is not None:
            return ()
        keys = key_for(Lock, record.lock_id), key_for(LockWaiter, f"{record.lock_id}/{record.ticket}")
        records = await self._load(keys)
        return checks.check_lock_use(record, records.get(keys[0]), is_waiter=keys[1] in records)

    async def _check_budget(self, budget: Budget) -> list[Finding]:
        stored = await self._find(BudgetUsage, budget.identity)
        usage = stored and await self._total(stored)
        ledgers = await self._all(BudgetLedger, f"{budget.identity}/{budget.period}")
        findings = list(checks.check_budget(budget, usage, ledgers))
        if stored is not None:
            findings += checks.check_split(stored.sharing, quiet_room(budget, stored))
        return findings

    async def _check_quota(self, stored: QuotaPolicy) -> list[Finding]:
        findings = list(checks.check_split(stored.sharing, {ACTIVE: free_slots(stored)}))
        if stored.sharing is not None and stored.waiting:
            findings.append(("shares", "the quota is split, although runs may be waiting for it"))
        quota = await self._total(stored)
        admissions = len(await self._keys_of(Admission, stored.identity))
        windows = await self._all(QuotaWindow, stored.identity)
        # The version of a split record does not show that its shares changed while admissions were counted.
        if quota is not None and quota == await self._total(stored):
            findings += checks.check_quota(quota, admissions, windows)
        return findings

    async def _check_share(self, share: EscrowShare) -> Iterable[Finding]:
        records = await self._load([share.key, share.owner])
        if share.key not in records:
            return ()
        return checks.check_share(records[share.key], getattr(records.get(share.owner), "sharing", None))

    async def _total[AnyOwner: Owner](self, record: AnyOwner) -> AnyOwner | None:
        """Return a record with its shares added, from one snapshot. Corrupt shares are left out."""
        if record.sharing is None:
            return record
        records = await self._load([record.key, *share_keys(record.key)])
        latest: AnyOwner | None = records.get(record.key)
        return latest and with_shares(latest, records.values())

    async def _is_being_removed(self, record: Record) -> bool:
        """Return whether the record is a ``FlowMember`` of a flow that is being deleted.

        Such a record may still exist after its execution has been deleted.
        """
        if not isinstance(record, FlowMember):
            return False
        flow = await self._find(Flow, flow_identity(record.flow_id))
        return isinstance(flow, Flow) and flow.removing_since is not None

    async def _owner(self, record: Record) -> Execution | None:
        if isinstance(record, Execution):
            return record
        execution_id = record.execution_id if isinstance(record, KeyReservation) else checks.owner_id(record)
        return None if execution_id is None else await self._find(Execution, execution_id)

    def _is_in_scope(self, record: Record, owner: Execution | None) -> bool:
        """Return whether the record belongs to the audited namespace."""
        return self.namespace in (None, getattr(owner or record, "namespace", None))

    # Loading all data of one execution or flow

    async def _load_execution_data(self, execution: Execution) -> ExecutionRecords:
        own = execution.execution_id
        if (events := self._events_ahead.pop(own, None)) is None:
            events = [stored.event async for stored in scan.all_events(self.store, own)]
        suspension_id = execution.suspension_id or execution.resumed_suspension_id
        waitpoints = [checks.owner_key(row) async for row in scan.rows_of(self.store, [(WAITPOINTS, own)])]
        signals = await self._keys_of(Signal, own)
        return ExecutionRecords(
            execution=execution,
            payload=await self._find(Payload, own),
            has_result=await self._find(ExecutionResult, f"{own}/{execution.replay_count}") is not None,
            past_attempts=await self._all(PastAttempt, own),
            suspension=await self._find(Suspension, f"{own}/{suspension_id}") if suspension_id else None,
            waitpoints=tuple((await self._load(waitpoints)).values()),
            signal_sequences=frozenset(int(key.rpartition("/")[2]) for key in signals),
            events=latest_life(events),
            history_is_whole=await self._log_reaches_back_to(execution.created_at),
            has_compensating_children=bool(
                execution.next_child and await self._find(CompensatingChildren, own)
            ),
        )

    async def _load_flow_data(self, flow: Flow) -> FlowRecords:
        progress = await self._find(FlowProgress, flow.identity)

        def derived(record_type: type[Any]) -> dict[str, Any]:
            return {} if progress is None else derive(flow, progress, record_type)

        identities = [f"{flow.identity}/{index}" for index in range(flow.node_count)]
        members = list(map((derived(FlowMember) | await self._by_id(FlowMember, identities)).get, identities))
        ids = [member.execution_id for member in members if member is not None]
        edges = [*derived(Edge).values(), *await self._all(Edge, flow.identity)]
        return FlowRecords(
            flow=flow,
            progress=progress,
            members=tuple(members),
            executions=await self._by_id(Execution, ids),
            nodes=derived(FlowNode) | await self._by_id(FlowNode, ids),
            groups=derived(EdgeGroup) | await self._by_id(EdgeGroup, ids),
            edges={edge.edge_id: edge for edge in edges},
            with_messages=frozenset(
                [owner_id for owner_id in (*ids, flow.identity) if await self._keys_of(Message, owner_id)]
            ),
        )

    async def _log_reaches_back_to(self, at_ms: int) -> bool:
        """Return whether the event log is known to be complete from this time onwards."""
        trimmed = await self.store.trimmed_events()
        oldest = await self.store.read_events(trimmed, limit=1) if trimmed else []
        return not trimmed or any(stored.event.at_ms < at_ms for stored in oldest)

    async def _check_stream(self, stream: StreamMeta, owner: Execution) -> Iterable[Finding]:
        counts: dict[str, int] = {}
        in_order = True
        for part in PARTS:
            frames = scan.all_frames(self.store, stream_key(stream.execution_id, stream.attempt_index, part))
            positions = [(frame.ms, frame.seq) async for frame in frames]
            counts[part] = len(positions)
            newest = (stream.last_ms, stream.last_seq)
            strictly = all(left < right for left, right in pairwise(positions))
            in_order = in_order and strictly and all(position <= newest for position in positions[-1:])
        return checks.check_stream(stream, owner, counts, in_order=in_order)

    # These methods look for missing index rows, and for rows that belong to no record.

    async def _has_row(self, row: IndexRow) -> bool:
        index, scope, sort, member = row
        # Start reading just before the wanted row's position, so that it is nearly always the first result.
        after, limit = (sort, member[:-1]), 4
        while page := await self.store.read_index(index, scope, after=after, upto=sort, limit=limit):
            if (sort, member) in page:
                return True
            if page[-1] > (sort, member):
                return False
            after, limit = page[-1], PAGE
        return False

    async def _audit_row(self, row: IndexRow) -> list[Violation]:
        key = checks.owner_key(row)
        for _ in range(LOOKS_MAX):
            owner = (await self._load([key])).get(key)
            if row[0] in checks.SUSPENSION_INDEXES and owner is not None:
                owner = await self._find(Suspension, f"{owner.execution_id}/{owner.suspension_id}")
            if owner is not None and not self._is_in_scope(owner, await self._owner(owner)):
                return []
            if owner is None and self.namespace is not None and not checks.in_namespace(row, self.namespace):
                return []
            if owner is not None and row in _rows_or_none(owner):
                self.checked["row"] += 1
                return []
            if not await self._has_row(row):
                return []
        self.checked["row"] += 1
        return [
            Violation(
                invariant="no_orphans",
                subject=repr(row),
                detail=f"this index row does not match any record (expected record: {key})",
            )
        ]


async def _pages[T](items: AsyncIterator[T], size: int) -> AsyncIterator[list[T]]:
    page: list[T] = []
    async for item in items:
        page.append(item)
        if len(page) == size:
            yield page
            page = []
    yield page


def _room_of(record: ChildGroup | ExecutionCost) -> dict[str, int]:
    if isinstance(record, ExecutionCost):
        return tree_room(record)
    return {ENDED: record.ends_before_last if record.failed is None else -1}


def _rows_or_none(record: Record) -> Iterable[IndexRow]:
    try:
        return index_rows(record)
    except AssertionError, KeyError:
        # A record in an illegal state has no index rows to compare. Another check reports that state.
        return ()
