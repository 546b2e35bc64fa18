"""The retention periods in the store.

*Stored* periods replace every process's own settings. *Declared* periods only lengthen the defaults of a
process that has no settings.

Invariants:

- Either both periods are stored, or neither.
- Storing and declaring leave each other's periods as they are.
- Changing them removes nothing, and writes no other record: a hold names its period, but not its length.

While processes with different settings run their duties, the longest periods stay declared, and a process
without duties can only lengthen them. A server's clients, ``flowfabric retention``, ``check`` and ``debug``
declare nothing.
"""

from flowfabric import errors
from flowfabric.contracts.retention import (
    RetentionChanged,
    RetentionPeriods,
    SetRetentionArgs,
    UnsetRetentionArgs,
)
from flowfabric.core.commands import DeclareRetentionArgs, Settled
from flowfabric.core.records import STORED_PERIODS_ID, Key, StoredPeriods, key_for
from flowfabric.core.registry import rule
from flowfabric.core.retention import shown_periods
from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.work import Work


def _subject(args: object) -> Key:
    return key_for(StoredPeriods, STORED_PERIODS_ID)


@rule(SetRetentionArgs, subject=_subject, idempotent=False)
def set_retention(work: Work, args: SetRetentionArgs) -> RetentionChanged:
    """Store one period or both.

    Raises:
        InvalidInput: no periods are stored, and the command lacks one.
    """
    record = work.read(StoredPeriods, STORED_PERIODS_ID)
    old = None if record is None else record.periods
    new = periods_after(args, old)
    if record is None:
        work.add(StoredPeriods(periods=new))
    else:
        work.edit(record).periods = new
    shown_old = None if old is None else shown_periods(old)
    log_action(work, "retention_set", namespace="", old=shown_old, new=shown_periods(new), reason=args.reason)
    return RetentionChanged(previous=old, stored=new)


@rule(UnsetRetentionArgs, subject=_subject, idempotent=False)
def unset_retention(work: Work, args: UnsetRetentionArgs) -> RetentionChanged:
    """Remove the stored periods, if there are any."""
    record = work.read(StoredPeriods, STORED_PERIODS_ID)
    if record is None or (old := record.periods) is None:
        return RetentionChanged(previous=None, stored=None)
    work.edit(record).periods = None
    log_action(work, "retention_unset", namespace="", old=shown_periods(old), reason=args.reason)
    return RetentionChanged(previous=old, stored=None)


@rule(DeclareRetentionArgs, subject=_subject)
def declare_retention(work: Work, args: DeclareRetentionArgs) -> Settled:
    """Record a process's own periods, and leave those that it has no setting for."""
    record = work.read(StoredPeriods, STORED_PERIODS_ID)
    old = {} if record is None else record.declared_ms
    if (new := declared_after(args, old)) == old:
        return Settled(action="kept")
    if record is None:
        work.add(StoredPeriods(declared_ms=new))
    else:
        work.edit(record).declared_ms = new
    return Settled(action="declared")


def declared_after(args: DeclareRetentionArgs, declared_ms: dict[str, int]) -> dict[str, int]:
    """Return the declared periods that a command would leave in the store."""
    return declared_ms | {
        period: length_ms
        for period, length_ms in args.lengths_ms.items()
        if args.may_shorten or length_ms > declared_ms.get(period, 0)
    }


def periods_after(args: SetRetentionArgs, stored: RetentionPeriods | None) -> RetentionPeriods:
    """Return the periods that a command would leave in the store.

    Raises:
        InvalidInput: no periods are stored, and the command lacks one.
    """
    ordinary, failed = args.retention_ms, args.failed_retention_ms
    if stored is not None:
        ordinary = stored.retention_ms if ordinary is None else ordinary
        failed = stored.failed_retention_ms if failed is None else failed
    if ordinary is None or failed is None:
        raise errors.InvalidInput(
            field="retention_ms" if ordinary is None else "failed_retention_ms",
            rule="no periods are stored yet; set both, the ordinary one and that of failed runs",
            rule_is="problem",
        )
    return RetentionPeriods(retention_ms=ordinary, failed_retention_ms=failed)
