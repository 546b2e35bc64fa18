"""Saving and deleting tallies: the counts of finished executions, and the spending of budgets."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from flowfabric.contracts.limits import DAY_MS, DIMENSIONS_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.tallies import KINDS_MAX, OTHER_KINDS
from flowfabric.core.commands import AddBudgetTallyArgs, AddKindTalliesArgs, ForgetTallyArgs, SaveTallyArgs
from flowfabric.core.histograms import combined, packed
from flowfabric.core.records import (
    Key,
    KindTally,
    StoredKindTally,
    Tally,
    budget_tally_id,
    day_tally_id,
    hour_tally_id,
    key_for,
    tally_identity,
)
from flowfabric.core.registry import no_subject, rule
lazy from flowfabric.core.work import Work

WRITERS_MAX: Final = 1_000
"""The number of writers that a shared tally remembers.

An addition is counted twice only if its reply is lost and this many other processes save before its retry.
"""


def _reads(args: SaveTallyArgs | ForgetTallyArgs) -> tuple[Key, ...]:
    return (key_for(Tally, tally_identity(args.tally_id)),)


@rule(SaveTallyArgs, subject=no_subject, reads=_reads)
def save_tally(work: Work, args: SaveTallyArgs) -> bool:
    """Replace one process's completion and failure counts for an hour.

    Return False, and change nothing, if equal or newer counts are already stored.
    """
    work.require_namespace(args.namespace)
    saved, total = work.read(Tally, tally_identity(args.tally_id)), sum(row.count for row in args.rows)
    if saved is not None and sum(row.count for row in saved.rows) >= total:
        return False
    failed = sum(row.count for row in args.rows if row.has_failed)
    work.add(
        Tally(
            tally_id=args.tally_id,
            namespace=args.namespace,
            hour_at=args.hour_at,
            rows=args.rows,
            totals=(total - failed, failed) if total else None,
        )
    )
    return True


def kind_tally_keys(args: AddKindTalliesArgs) -> tuple[Key, ...]:
    """Return the keys of the hour's and the day's tally that an addition changes."""
    ids = hour_tally_id(args.namespace, args.hour_at), day_tally_id(args.namespace, args.hour_at)
    return tuple(key_for(Tally, tally_identity(tally_id)) for tally_id in ids)


@rule(AddKindTalliesArgs, subject=no_subject, reads=kind_tally_keys)
def add_kind_tallies(work: Work, args: AddKindTalliesArgs) -> bool:
    """Add counts by kind to the tallies of an hour and of its day.

    Return False, and change nothing, if this addition was already made.
    """
    work.require_namespace(args.namespace)
    hour, day = (
        work.read(Tally, tally_identity(tally_id))
        or Tally(tally_id=tally_id, namespace=args.namespace, hour_at=start, rows=())
        for tally_id, start in (
            (hour_tally_id(args.namespace, args.hour_at), args.hour_at),
            (day_tally_id(args.namespace, args.hour_at), args.hour_at - args.hour_at % DAY_MS),
        )
    )
    if hour.last_addition(args.writer) >= args.number:
        return False
    hour, day = work.edit(hour), work.edit(day)
    _note_addition(hour, args.writer, args.number)
    for tally in (hour, day):
        rows = (*tally.kinds, *args.kinds)
        names = dict.fromkeys(row.kind for row in rows if row.kind != OTHER_KINDS)
        tally.kinds = tuple(
            StoredKindTally(row.kind, row.completed, row.failed, packed(row.waiting), packed(row.running))
            for row in sum_by_kind(rows, set(list(names)[:KINDS_MAX])).values()
        )
    return True


def budget_tally_keys(args: AddBudgetTallyArgs) -> tuple[Key, ...]:
    """Return the key of the tally that an addition changes."""
    return (key_for(Tally, tally_identity(budget_tally_id(args.budget_id, args.day_at))),)


@rule(AddBudgetTallyArgs, subject=no_subject, reads=budget_tally_keys)
def add_budget_tally(work: Work, args: AddBudgetTallyArgs) -> bool:
    """Add spending to a budget's tally of a day, which keeps the day's first ``DIMENSIONS_MAX`` dimensions.

    Return False, and change nothing, if this addition was already made.
    """
    work.require_namespace(args.namespace)
    tally_id = budget_tally_id(args.budget_id, args.day_at)
    tally = work.read(Tally, tally_identity(tally_id)) or Tally(
        tally_id=tally_id, namespace=args.namespace, hour_at=args.day_at, rows=()
    )
    if tally.last_addition(args.writer) >= args.number:
        return False
    tally = work.edit(tally)
    _note_addition(tally, args.writer, args.number)
    tally.spending = {
        name: tuple(
            min(amount, SAFE_INTEGER_MAX)
            for amount in combined(one.get(name, ()) for one in (tally.spending, args.spending))
        )
        for name in list(tally.spending | args.spending)[:DIMENSIONS_MAX]
    }
    return True


def _note_addition(tally: Tally, writer: str, number: int) -> None:
    others = [entry for entry in tally.writers if entry[0] != writer]
    tally.writers = (*others, (writer, number))[-WRITERS_MAX:]


def sum_by_kind(rows: Iterable[StoredKindTally], names: Collection[str]) -> dict[str, KindTally]:
    """Add up rows by kind, counting the kinds that are not in ``names`` as ``OTHER``."""
    groups: dict[str, list[StoredKindTally]] = defaultdict(list)
    for row in rows:
        groups[row.kind if row.kind in names else OTHER_KINDS].append(row)
    return {
        kind: KindTally(
            kind,
            sum(row.completed for row in group),
            sum(row.failed for row in group),
            combined(row.waiting for row in group),
            combined(row.running for row in group),
        )
        for kind, group in groups.items()
    }


@rule(ForgetTallyArgs, subject=no_subject, reads=_reads)
def forget_tally(work: Work, args: ForgetTallyArgs) -> bool:
    """Delete a tally. Return False if it does not exist."""
    tally = work.read(Tally, tally_identity(args.tally_id))
    if tally is None or work.envelope.namespace not in (None, tally.namespace):
        return False
    work.remove(tally)
    return True
