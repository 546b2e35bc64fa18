"""Publishing handler declarations, and applying them to executions that are submitted by name.

Invariants:

- A kind has one declaration per version. If the code changes without a new version, both declarations are
  kept while workers serve them, so restarting an old worker does not invalidate new inputs.
- A submission reads one record, which the engine caches. The commit checks that record's version, and a
  refusal is decided on a freshly loaded copy, so a stale declaration is never applied.
"""

from collections.abc import Sequence
from typing import Final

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
from flowfabric.contracts.limits import TAGS_MAX, WORKER_TTL_MS
from flowfabric.contracts.overlap import with_size_at_most
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.declared_inputs import declared_binding, input_of, require_fitting_input
from flowfabric.core.payloads.input_bindings import UNBOUND
from flowfabric.core.payloads.key_templates import with_filled_templates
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
from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.payloads.call_digests import (
    call_digests,
    declared_names,
    named_digests,
    submitted_digests,
    with_reduced,
)
lazy from flowfabric.core.payloads.payload_schemas import max_items
lazy from flowfabric.core.work import Work

UNSERVED_MAX: Final = 8
"""The maximum number of a kind's declarations that are kept after their workers have stopped.

The newest declarations are kept.
"""
WORKERS_MAX: Final = 256
"""The maximum number of workers that are listed as serving one declaration.

Once the list is full, another worker can be added only after a listed worker has stopped.
"""


# Submitting by name


def declarations_key(namespace: str, kind: str) -> Key:
    """Return the key of the record that holds the handler declarations of a kind."""
    return key_for(KindDeclarations, kind_identity(namespace, kind))


def declarations_in_force(work: Work, namespace: str, kind: str) -> Sequence[HandlerDeclaration]:
    """Return the declarations that apply to new executions of a kind, newest first."""
    record = work.read(KindDeclarations, kind_identity(namespace, kind))
    return () if record is None else record.in_force


def with_declaration(
    work: Work, args: CreateExecutionArgs, *, may_be_ignored: bool = False
) -> CreateExecutionArgs:
    """Fill in a submission's lane, priority, policy, keys and overlap from the newest declaration.

    The submission's input is validated too, and bound to the declared parameters; see
    ``require_fitting_input``.

    Raises:
        InvalidInput: no current declaration accepts the input, or it does not fill a template.
    """
    if not (parts := args.declared_parts):
        return args
    work.require_namespace(args.namespace)
    declarations = declarations_in_force(work, args.namespace, args.execution_kind)
    if DeclaredPart.INPUT in parts:
        binding = require_fitting_input(declarations, args, may_be_ignored=may_be_ignored)
        args = replace(args, input_binding=binding)
    else:
        args = with_binding(work, args)
    if not declarations:
        return args
    newest = declarations[0]
    args = with_filled_templates(args, declarations, may_refuse=DeclaredPart.INPUT in parts)
    args = with_declared_lock(args, newest)
    if (args.places or 1) > 1 and DeclaredPart.INPUT in parts and not (args.lock or newest.computes_lock):
        condition = "given together with a lock, here or at the handler"
        raise errors.InvalidInput(field="places", value=args.places, rule=condition, rule_is="condition")
    return replace(
        args,
        lane_id=newest.lane_id if DeclaredPart.LANE in parts else args.lane_id,
        priority=newest.priority if DeclaredPart.PRIORITY in parts else args.priority,
        policy=with_early_parts(args.policy, newest.policy) if DeclaredPart.POLICY in parts else args.policy,
        declared_parts=(),
    )


def with_declared_lock(args: CreateExecutionArgs, declaration: HandlerDeclaration) -> CreateExecutionArgs:
    """Fill in the lock, its places and the overlap policy of a submission by name."""
    if DeclaredPart.POLICY not in args.declared_parts or (args.lock is None and declaration.lock is None):
        return args
    if args.lock is None:
        args = replace(args, lock=declaration.lock, is_handler_lock=True)
    if args.places is None and declaration.places > 1:
        args = replace(args, places=declaration.places)
    carried_tags = tuple(dict.fromkeys(declaration.carried_tags + args.carried_tags))[:TAGS_MAX]
    overlap = args.overlap and with_size_at_most(args.overlap, max_items(declaration.input_schema))
    return replace(args, overlap=overlap or declaration.overlap, carried_tags=carried_tags)


def with_binding(work: Work, args: CreateExecutionArgs) -> CreateExecutionArgs:
    """Bind a submission's input to the declared parameters if it is unbound, without refusing any input."""
    if args.input_binding != UNBOUND:
        return args
    declarations = declarations_in_force(work, args.namespace, args.execution_kind)
    return replace(args, input_binding=declared_binding(declarations, input_of(args)))


def call_digests_of(work: Work, args: CreateExecutionArgs) -> tuple[bytes, ...]:
    """Return the digests of a submission's arguments; see ``core.payloads.call_digests``.

    If the submitter lacks the handler, the parameter names come from the declarations, provided that all
    agree on them.
    """
    return with_reduced(_whole_digests(work, args), args.reduced_digest)


def _whole_digests(work: Work, args: CreateExecutionArgs) -> tuple[bytes, ...]:
    payload, encoding = args.input_payload, args.payload_encoding
    if args.call_digests or coded_header(payload, encoding) is not None:
        return args.call_digests
    if args.positional_names is None and args.declared_parts:
        declarations = declarations_in_force(work, args.namespace, args.execution_kind)
        names = [declared_names(declaration.input_schema) for declaration in declarations]
        is_plain_object = encoding == "json" and payload.lstrip()[:1] == b"{" and not any(names)
        if is_plain_object and declared_binding(declarations, input_of(args)).lists_arguments:
            return named_digests(payload)
        if names and names.count(names[0]) == len(names):
            return call_digests(payload, encoding, names[0])
    return submitted_digests(args)


def without_input_check(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """Return the submission with input validation disabled, for an input that was already accepted."""
    return replace(
        args, declared_parts=tuple(part for part in args.declared_parts if part != DeclaredPart.INPUT)
    )


def as_scheduled(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """Return a scheduled run's submission, adjusted to use the declared policy and skip input validation.

    A schedule's template stores no signal schemas, so each run takes them from the policy in the handler
    declaration. The input is not validated, so that no run is lost if a deployment makes the input invalid.
    Instead, a run with invalid input waits until a worker whose code accepts the input is available.
    """
    inherited = (part for part in args.declared_parts if part in (DeclaredPart.LANE, DeclaredPart.PRIORITY))
    return replace(args, declared_parts=(DeclaredPart.POLICY, *inherited))


# Publishing declarations


def _keys(namespace: str, kind: str) -> tuple[Key, Key]:
    return declarations_key(namespace, kind), key_for(KindWorkers, kind_identity(namespace, kind))


@rule(
    PublishDeclarationArgs,
    subject=no_subject,
    reads=lambda args: _keys(args.namespace, args.declaration.kind),
)
def publish_declaration(work: Work, args: PublishDeclarationArgs) -> DeclarationPublished:
    """Store a handler declaration if it is new, and list the worker as serving it.

    Dead workers are removed from the list.
    """
    namespace, kind = args.namespace, args.declaration.kind
    entries, workers = _read(work, namespace, kind)
    own = next((entry for entry in entries if entry.declaration == args.declaration), None)
    if own is None:
        number = 1 + max((entry.number for entry in entries), default=0)
        own = StoredDeclaration(number=number, declaration=args.declaration, published_at=work.now)
        entries.append(own)
    is_listed = (args.worker_instance_id, own.number) in {
        (worker.worker_instance_id, worker.number) for worker in workers
    }
    if not is_listed or any(worker.number != own.number for worker in workers):
        workers = _alive(work, namespace, workers, args.worker_instance_id)
    if not is_listed:
        workers = [worker for worker in workers if worker.worker_instance_id != args.worker_instance_id]
        if sum(worker.number == own.number for worker in workers) < WORKERS_MAX:
            workers.append(ServingWorker(args.worker_instance_id, own.number, work.now))
    _store(work, namespace, kind, entries, workers)
    return DeclarationPublished(has_rivals=any(worker.number != own.number for worker in workers))


@rule(WithdrawDeclarationArgs, subject=no_subject, reads=lambda args: _keys(args.namespace, args.kind))
def withdraw_declaration(work: Work, args: WithdrawDeclarationArgs) -> DeclarationWithdrawn:
    """Remove a worker from the list of workers that serve a kind."""
    entries, workers = _read(work, args.namespace, args.kind)
    others = [worker for worker in workers if worker.worker_instance_id != args.worker_instance_id]
    if len(others) < len(workers):
        _store(work, args.namespace, args.kind, entries, others)
    return DeclarationWithdrawn()


@rule(DeleteDeclarationsArgs, subject=no_subject, reads=lambda args: _keys(args.namespace, args.kind))
def delete_declarations(work: Work, args: DeleteDeclarationsArgs) -> DeclarationsDeleted:
    """Delete a kind's declarations. Workers that still have the handler will publish theirs again."""
    work.require_namespace(args.namespace)
    records = [record for record in map(work.peek, _keys(args.namespace, args.kind)) if record is not None]
    for record in records:
        work.remove(record)
    if records:
        log_action(work, "declarations_deleted", namespace=args.namespace, kind=args.kind, reason=args.reason)
    return DeclarationsDeleted(existed=bool(records))


def _read(work: Work, namespace: str, kind: str) -> tuple[list[StoredDeclaration], list[ServingWorker]]:
    work.require_namespace(namespace)
    identity = kind_identity(namespace, kind)
    declared, serving = work.read(KindDeclarations, identity), work.read(KindWorkers, identity)
    return list(declared.entries if declared else ()), list(serving.workers if serving else ())


def _alive(work: Work, namespace: str, workers: list[ServingWorker], caller: str) -> list[ServingWorker]:
    """Return the given workers, without those whose registration is missing or has expired.

    The caller, and workers that published their declaration recently, are assumed to be alive.
    """
    doubtful = [
        worker
        for worker in workers
        if worker.since + WORKER_TTL_MS <= work.now and worker.worker_instance_id != caller
    ]
    identities = [worker_identity(namespace, worker.worker_instance_id) for worker in doubtful]
    # Do not make the commit depend on the versions of the worker registrations, or every heartbeat would
    # cause a conflict.
    registrations = work.read_all(WorkerRegistration, identities, unchecked=True)
    dead = {
        worker
        for worker, registration in zip(doubtful, registrations, strict=True)
        if registration is None or registration.expires_at <= work.now
    }
    return [worker for worker in workers if worker not in dead]


def _store(
    work: Work, namespace: str, kind: str, entries: list[StoredDeclaration], workers: list[ServingWorker]
) -> None:
    """Store a kind's declarations and the list of workers that serve them, if either has changed.

    A declaration that no worker serves is dropped if there is a later declaration with the same version.
    """
    served = {worker.number for worker in workers}
    kept: list[StoredDeclaration] = []
    last_served = 0 if served else next((entry.number for entry in entries if entry.is_served), 0)
    for entry in sorted(
        entries, key=lambda stored: (stored.declaration.version, stored.number), reverse=True
    ):
        is_superseded = bool(kept) and kept[-1].declaration.version == entry.declaration.version
        has_room = sum(not other.is_served for other in kept) < UNSERVED_MAX
        if entry.number in served or entry.number == last_served or (has_room and not is_superseded):
            kept.append(replace(entry, is_served=entry.number in served))
    for record in (
        KindDeclarations(namespace=namespace, kind=kind, entries=tuple(kept), last_served=last_served),
        KindWorkers(namespace=namespace, kind=kind, workers=tuple(workers)),
    ):
        if work.peek(record.key) != record:
            work.add(record)
