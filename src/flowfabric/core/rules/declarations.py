"""Publishing the declarations of handlers, and applying them to work that is submitted by name.

The rules this module keeps:

- A kind has one declaration for each version. Code that has changed without a new version has a second one
  for as long as workers serve both, so that an old worker's restart makes no new input wrong.
- A submission reads one record, which the engine caches. Its commit compares the version of that record,
  and a refusal is decided on a fresh copy, so an outdated declaration is never applied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.declarations import (
    DeclarationPublished,
    DeclarationsDeleted,
    DeclarationWithdrawn,
    DeleteDeclarationsArgs,
    HandlerDeclaration,
    PublishDeclarationArgs,
    WithdrawDeclarationArgs,
)
from flowfabric.contracts.executions import CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.limits import WORKER_TTL_MS
from flowfabric.core.payload_schemas import input_misfit
from flowfabric.core.policies import with_early_parts
from flowfabric.core.records import (
    Key,
    KindDeclarations,
    KindWorkers,
    ServingWorker,
    StoredDeclaration,
    WorkerRegistration,
    key_for,
    kind_identity,
    worker_identity,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.operator_log import log_act

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.core.work import Work

UNSERVED_MAX: Final = 8
"""How many declarations of a kind are kept that no worker serves, the newest."""
WORKERS_MAX: Final = 256
"""How many workers are listed for one declaration. Others take their places as these stop."""


# Submitting by name


def declarations_key(namespace: str, kind: str) -> Key:
    """The key of the record that a submission by name reads."""
    return key_for(KindDeclarations, kind_identity(namespace, kind))


def declarations_in_force(work: Work, namespace: str, kind: str) -> Sequence[HandlerDeclaration]:
    """The declarations that count for new work of a kind, the newest first; none if it has none."""
    record = work.read(KindDeclarations, kind_identity(namespace, kind))
    return () if record is None else record.in_force


def with_declaration(work: Work, args: CreateExecutionArgs) -> CreateExecutionArgs:
    """The submission as a caller with the newest handler would have made it.

    Raises:
        InvalidInput: no declaration in force accepts the input.
    """
    if not (parts := args.declared_parts):
        return args
    work.require_namespace(args.namespace)
    if not (declarations := declarations_in_force(work, args.namespace, args.execution_kind)):
        return args
    if DeclaredPart.INPUT in parts:
        require_fitting_input(declarations, args)
    newest = declarations[0]
    return replace(
        args,
        lane_id=newest.lane_id if DeclaredPart.LANE in parts else args.lane_id,
        priority=newest.priority if DeclaredPart.PRIORITY in parts else args.priority,
        policy=with_early_parts(args.policy, newest.policy) if DeclaredPart.POLICY in parts else args.policy,
        declared_parts=(),
    )


def without_input_check(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """The submission of an input that was accepted before."""
    return replace(
        args, declared_parts=tuple(one for one in args.declared_parts if one != DeclaredPart.INPUT)
    )


def as_scheduled(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """A schedule's submission at one of its times.

    Templates store no declared signals, so each run takes them from the declaration. No due time is lost to
    an input that a deployment has outdated: the worker holds such a run back.
    """
    left_open = (one for one in args.declared_parts if one in (DeclaredPart.LANE, DeclaredPart.PRIORITY))
    return replace(args, declared_parts=(DeclaredPart.POLICY, *left_open))


def require_fitting_input(declarations: Sequence[HandlerDeclaration], args: CreateExecutionArgs) -> None:
    """Refuse an input that none of some declarations accepts, with the reason of the first.

    Raises:
        InvalidInput: the rule says where it is wrong.
    """
    misfits = []
    for declaration in declarations:
        if declaration.input_is_optional and args.input_payload == b"null":
            return
        misfit = input_misfit(declaration.input_schema, args.input_payload, args.payload_encoding)
        if misfit is None:
            return
        misfits.append(misfit)
    raise errors.InvalidInput(
        field="input", rule=f"handler {args.execution_kind!r} cannot take it: {misfits[0]}"
    )


# Publishing


def _keys(namespace: str, kind: str) -> tuple[Key, Key]:
    return declarations_key(namespace, kind), key_for(KindWorkers, kind_identity(namespace, kind))


@rule(
    PublishDeclarationArgs,
    subject=no_subject,
    reads=lambda args: _keys(args.namespace, args.declaration.kind),
)
def publish_declaration(work: Work, args: PublishDeclarationArgs) -> DeclarationPublished:
    """Store a declaration unless it is known, list the worker for it, and remove dead workers."""
    namespace, kind = args.namespace, args.declaration.kind
    entries, workers = _read(work, namespace, kind)
    own = next((entry for entry in entries if entry.declaration == args.declaration), None)
    if own is None:
        number = 1 + max((entry.number for entry in entries), default=0)
        own = StoredDeclaration(number=number, declaration=args.declaration, published_at=work.now)
        entries.append(own)
    is_listed = (args.worker_instance_id, own.number) in {
        (one.worker_instance_id, one.number) for one in workers
    }
    if not is_listed or any(one.number != own.number for one in workers):
        workers = _alive(work, namespace, workers, args.worker_instance_id)
    if not is_listed:
        workers = [one for one in workers if one.worker_instance_id != args.worker_instance_id]
        if sum(one.number == own.number for one in workers) < WORKERS_MAX:
            workers.append(ServingWorker(args.worker_instance_id, own.number, work.now))
    _store(work, namespace, kind, entries, workers)
    return DeclarationPublished(has_rivals=any(one.number != own.number for one in workers))


@rule(WithdrawDeclarationArgs, subject=no_subject, reads=lambda args: _keys(args.namespace, args.kind))
def withdraw_declaration(work: Work, args: WithdrawDeclarationArgs) -> DeclarationWithdrawn:
    """Remove a worker from the list of those that serve a kind."""
    entries, workers = _read(work, args.namespace, args.kind)
    others = [one for one in workers if one.worker_instance_id != args.worker_instance_id]
    if len(others) < len(workers):
        _store(work, args.namespace, args.kind, entries, others)
    return DeclarationWithdrawn()


@rule(DeleteDeclarationsArgs, subject=no_subject, reads=lambda args: _keys(args.namespace, args.kind))
def delete_declarations(work: Work, args: DeleteDeclarationsArgs) -> DeclarationsDeleted:
    """Forget a kind. A worker that still has its handler publishes the declaration again."""
    work.require_namespace(args.namespace)
    records = [record for record in map(work.peek, _keys(args.namespace, args.kind)) if record is not None]
    for record in records:
        work.remove(record)
    if records:
        log_act(work, "declarations_deleted", namespace=args.namespace, kind=args.kind, reason=args.reason)
    return DeclarationsDeleted(existed=bool(records))


def _read(work: Work, namespace: str, kind: str) -> tuple[list[StoredDeclaration], list[ServingWorker]]:
    work.require_namespace(namespace)
    identity = kind_identity(namespace, kind)
    declared, serving = work.read(KindDeclarations, identity), work.read(KindWorkers, identity)
    return list(declared.entries if declared else ()), list(serving.workers if serving else ())


def _alive(work: Work, namespace: str, workers: list[ServingWorker], caller: str) -> list[ServingWorker]:
    """The workers that the registry knows, or that have published so lately that it need not know them."""
    doubtful = [
        one for one in workers if one.since + WORKER_TTL_MS <= work.now and one.worker_instance_id != caller
    ]
    identities = [worker_identity(namespace, one.worker_instance_id) for one in doubtful]
    # Unchecked, or every heartbeat would be a conflict.
    found = work.read_all(WorkerRegistration, identities, unchecked=True)
    dead = {
        one
        for one, registration in zip(doubtful, found, strict=True)
        if registration is None or registration.expires_at <= work.now
    }
    return [one for one in workers if one not in dead]


def _store(
    work: Work, namespace: str, kind: str, entries: list[StoredDeclaration], workers: list[ServingWorker]
) -> None:
    """Write what has changed. A declaration without workers yields to a later one of its version."""
    served = {one.number for one in workers}
    kept: list[StoredDeclaration] = []
    last_served = 0 if served else next((entry.number for entry in entries if entry.is_served), 0)
    for entry in sorted(entries, key=lambda one: (one.declaration.version, one.number), reverse=True):
        is_superseded = bool(kept) and kept[-1].declaration.version == entry.declaration.version
        has_room = sum(not one.is_served for one in kept) < UNSERVED_MAX
        if entry.number in served or entry.number == last_served or (has_room and not is_superseded):
            kept.append(replace(entry, is_served=entry.number in served))
    for record in (
        KindDeclarations(namespace=namespace, kind=kind, entries=tuple(kept), last_served=last_served),
        KindWorkers(namespace=namespace, kind=kind, workers=tuple(workers)),
    ):
        if work.peek(record.key) != record:
            work.add(record)
