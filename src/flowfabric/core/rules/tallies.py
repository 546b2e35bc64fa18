"""Saving and deleting tallies: one process's hourly counts of completed and failed executions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.core.commands import ForgetTallyArgs, SaveTallyArgs
from flowfabric.core.records import Key, Tally, key_for, spread_identity
from flowfabric.core.registry import no_subject, rule

if TYPE_CHECKING:
    from flowfabric.core.work import Work


def _reads(args: SaveTallyArgs | ForgetTallyArgs) -> tuple[Key, ...]:
    return (key_for(Tally, spread_identity(args.tally_id)),)


@rule(SaveTallyArgs, subject=no_subject, reads=_reads)
def save_tally(work: Work, args: SaveTallyArgs) -> bool:
    """Replace one process's completion and failure counts for an hour.

    Return False, and change nothing, if equal or newer counts are already stored.
    """
    work.require_namespace(args.namespace)
    saved = work.read(Tally, spread_identity(args.tally_id))
    if saved is not None and sum(row.count for row in saved.rows) >= sum(row.count for row in args.rows):
        return False
    work.add(Tally(tally_id=args.tally_id, namespace=args.namespace, hour_at=args.hour_at, rows=args.rows))
    return True


@rule(ForgetTallyArgs, subject=no_subject, reads=_reads)
def forget_tally(work: Work, args: ForgetTallyArgs) -> bool:
    """Delete one process's completion and failure counts for an hour. Return False if none are stored."""
    tally = work.read(Tally, spread_identity(args.tally_id))
    if tally is None or work.envelope.namespace not in (None, tally.namespace):
        return False
    work.remove(tally)
    return True
