"""Rules that start, checkpoint, stop and delete the record of a bulk action."""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.bulk import (
    BulkAct,
    BulkState,
    BulkView,
    DescribeBulkArgs,
    StartBulkArgs,
    StopBulkArgs,
)
from flowfabric.contracts.limits import DAY_MS
from flowfabric.contracts.states import PublicState
from flowfabric.core.commands import SaveBulkArgs
from flowfabric.core.projection import project
from flowfabric.core.records import Bulk, Key, key_for, spread_identity
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.work import Work

NEXT_ROUND_MS: Final = 1_000
"""The delay before the background duty processes the next batch of a bulk action.

Another process may continue the action sooner.
"""
ROUND_MS: Final = 10_000
"""How long a process has to finish a batch of a bulk action before the background duty takes over."""
KEPT_MS: Final = 7 * DAY_MS


def _reads(args: Any) -> tuple[Key, ...]:
    return (key_for(Bulk, spread_identity(args.bulk_id)),)


@rule(StartBulkArgs, subject=no_subject, reads=_reads)
def start_bulk(work: Work, args: StartBulkArgs) -> BulkView:
    """Store a new bulk action. Repeating the same request returns the existing action.

    Raises:
        InvalidInput: the namespace is not the caller's, or the filter is invalid.
        IdempotencyConflict: the id belongs to a different bulk action.
    """
    work.require_namespace(args.namespace)
    bulk = work.read(Bulk, spread_identity(args.bulk_id))
    # Earlier releases stored `keep_journal=False` for every action but a replay.
    stored_forms = (args,) if args.act is BulkAct.REPLAY else (args, replace(args, keep_journal=False))
    if bulk is None:
        bulk = Bulk(
            namespace=args.namespace,
            request=args,
            started_by=work.envelope.actor,
            started_at=work.now,
            due_at=work.now + NEXT_ROUND_MS,
        )
        work.add(bulk)
        log_action(
            work,
            "bulk_started",
            namespace=args.namespace,
            bulk_id=args.bulk_id,
            act=args.act,
            filter=msgspec.json.encode(args.filter.at(work.now)).decode(),
            reason=args.reason,
        )
    elif bulk.action not in stored_forms:
        raise errors.IdempotencyConflict(bulk_id=args.bulk_id)
    return view_of(bulk)


@rule(SaveBulkArgs, subject=no_subject, reads=_reads)
def save_bulk(work: Work, args: SaveBulkArgs) -> bool:
    """Save a bulk action's progress, and return whether it was saved.

    If the action has ended and its retention period has passed, delete its record instead.
    """
    bulk = _find(work, args.bulk_id)
    if bulk is None or bulk.revision != args.revision:
        return False
    if bulk.is_over:
        if bulk.due_at <= work.now:
            work.remove(bulk)
        return False
    bulk = work.edit(bulk)
    bulk.progress = args.progress
    bulk.revision += 1
    if args.is_done and bulk.state is BulkState.RUNNING:
        bulk.state, bulk.ended_at = BulkState.DONE, work.now
    _set_due(work, bulk)
    return True


@rule(StopBulkArgs, subject=no_subject, reads=_reads)
def stop_bulk(work: Work, args: StopBulkArgs) -> BulkView | None:
    """Stop a running bulk action before its next batch. Do nothing if it has already ended."""
    bulk = _find(work, args.bulk_id)
    if bulk is not None and bulk.state is BulkState.RUNNING:
        bulk = work.edit(bulk)
        bulk.state, bulk.ended_at = BulkState.STOPPED, work.now
        _set_due(work, bulk)
        log_action(work, "bulk_stopped", namespace=bulk.namespace, bulk_id=args.bulk_id, reason=args.reason)
    return None if bulk is None else view_of(bulk)


@rule(DescribeBulkArgs, subject=no_subject, reads=_reads, query=True)
def describe_bulk(work: Work, args: DescribeBulkArgs) -> BulkView | None:
    """Return a bulk action, or None if it does not exist."""
    bulk = _find(work, args.bulk_id)
    return None if bulk is None else view_of(bulk)


def view_of(bulk: Bulk) -> BulkView:
    """Build the public view of a bulk action."""
    request = bulk.action
    keep_journal = request.keep_journal
    if keep_journal is None:
        keep_journal = request.act is BulkAct.REPLAY and request.filter.state != PublicState.COMPLETED
    return project(
        BulkView,
        request,
        namespace=bulk.namespace,
        filter=request.filter.at(bulk.started_at),
        keep_journal=keep_journal,
        restarts_rolled_back=keep_journal and request.keep_journal is None and not request.trust_journal,
        skips_completed=request.preview().skips_completed,
        state=bulk.state,
        started_by=bulk.started_by,
        started_at=bulk.started_at,
        ended_at=bulk.ended_at,
        done=bulk.progress.done,
        refused=bulk.progress.refused,
        refusals=bulk.progress.refusals,
        children_left_out=bulk.progress.children_left_out,
        paused=bulk.progress.paused,
        without_delay=bulk.progress.without_delay,
    )


def _find(work: Work, bulk_id: str) -> Bulk | None:
    bulk = work.read(Bulk, spread_identity(bulk_id))
    return bulk if bulk is not None and work.envelope.namespace in (None, bulk.namespace) else None


def _set_due(work: Work, bulk: Bulk) -> None:
    bulk.due_at = work.now + (KEPT_MS if bulk.is_over else ROUND_MS if bulk.progress.batch else NEXT_ROUND_MS)
