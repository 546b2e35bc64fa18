"""Creating executions, and binding idempotency keys to them."""

import hashlib
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import (
    TRACE_TAGS,
    CreateExecutionArgs,
    CreateExecutionResult,
    DeclaredPart,
    ExecutionCreated,
    ExecutionDuplicate,
)
from flowfabric.contracts.limits import (
    IDEMPOTENCY_WINDOW_MS,
    PRIORITY_MAX,
    PRIORITY_MIN,
    SAFE_INTEGER_MAX,
)
from flowfabric.contracts.overlap import require_one_place
from flowfabric.contracts.partitions import FLOW_PARTITIONS, partition_index
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.runs import FindRunArgs
from flowfabric.contracts.states import BlockingReason
from flowfabric.contracts.tenants import TENANT_TAG, taken_by_other_tenant, tenant_of
from flowfabric.core import records
from flowfabric.core.commands import (
    KeyReserved,
    RebindIdempotencyKeyArgs,
    ReserveIdempotencyKeyArgs,
    Settled,
    SettleReservationArgs,
)
from flowfabric.core.events import Family
from flowfabric.core.indexes import requirement_of
from flowfabric.core.merges import CLOSED, key_window_ms
from flowfabric.core.origins import compared_input, key_seed_of
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.core.policies import SUBMISSION_TIME_FIELDS, idempotency_window_ms, resolve_names
from flowfabric.core.records import (
    Execution,
    Key,
    KeyReservation,
    Lane,
    Lock,
    LockUse,
    NewestRun,
    Payload,
    handler_for,
    key_for,
    lock_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.lanes import find_lane, lane_subject, refuse_submission_in_lane, under_lane
from flowfabric.core.state import is_terminal, public_state
lazy from flowfabric.core.payloads.call_digests import DIGEST_BYTES, have_same_defaults, is_same_call
lazy from flowfabric.core.rules.admission import require_budgets_and_quota
lazy from flowfabric.core.rules.declarations import (
    call_digests_of,
    declarations_key,
    with_declaration,
    without_input_check,
)
lazy from flowfabric.core.rules.shared.debounce import debounced_id_of, queue_submissions
lazy from flowfabric.core.rules.shared.locks import lock_blocker
lazy from flowfabric.core.rules.shared.transitions import add_blocker, publish, publish_tags, time_blocker
lazy from flowfabric.core.work import Work

KEY_RESERVATION_GRACE_MS: Final = 30_000
"""The length of each of the two grace periods before an unused idempotency key reservation is freed.

If the key's execution has not been created after the first period, the reservation is closed. If the
execution still does not exist after the second period, the key is freed.

Two stages are needed because the key and the execution may be in different partitions, whose versions are
checked one after the other. An execution that is being created concurrently had its key checked before the
reservation was closed, so it exists long before the second stage looks for it.
"""

SUBMITTERS_MAX: Final = 512
"""The number of submitters that a run is retained for. It is retained for later ones while they wait."""

_NO_PRIORITY: Final = SAFE_INTEGER_MAX + 1

_encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode


def _reservation_keys(args: CreateExecutionArgs) -> tuple[Key, ...]:
    if not args.idempotency_key:
        return ()
    return (key_for(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key)),)


def _first_reads(args: CreateExecutionArgs) -> tuple[Key, ...]:
    """Return the keys of the reservation and the lock. Listing the lock keeps its submissions in order."""
    if args.lock is None:
        return _reservation_keys(args)
    lock = key_for(Lock, lock_identity(args.namespace, args.lock))
    return *_reservation_keys(args), lock, key_for(NewestRun, debounced_id_of(args))


class NeedsOverlap(Exception):
    """Raised by a submission whose overlap policy has to be applied; see ``engine.operations.overlap``.

    Attributes:
        submission: the submission, with its handler declaration applied.
    """

    def __init__(self, submission: CreateExecutionArgs) -> None:
        super().__init__(submission.execution_id)
        self.submission = submission


@rule(CreateExecutionArgs, reads=_first_reads, creates=lambda args: (execution_subject(args),))
def submit_execution(work: Work, args: CreateExecutionArgs) -> CreateExecutionResult:
    """Create an execution that was submitted on its own; see ``create_execution``.

    Raises:
        IdempotencyConflict: the id or the idempotency key belongs to an execution of another tenant.
        NeedsOverlap: the submission or its handler declaration has an overlap policy.
    """
    work.require_namespace(args.namespace)
    if (existing := find_existing(work, args.namespace, args.execution_id)) is not None:
        require_same_tenant(args, tenant_of(existing.tags))
    return create_execution(work, args, may_overlap=True)


def create_execution(
    work: Work, args: CreateExecutionArgs, *, may_overlap: bool = False
) -> CreateExecutionResult:
    """Create an execution, which is claimable immediately or delayed until its start time.

    Raises:
        InvalidInput: the namespace is not the caller's, the id is in use in another namespace, or the input
            matches no declaration of its kind.
        BudgetNotFound, QuotaPolicyNotFound: the policy refers to a missing budget or quota policy.
        LaneClosed: the lane is draining or disabled.
        Contention: the idempotency key is no longer bound to this execution, or an execution with this id is
            being deleted.
    """
    work.require_namespace(args.namespace)
    if find_existing(work, args.namespace, args.execution_id) is not None:
        if may_overlap and args.overlaps and args.lock is not None:
            raise NeedsOverlap(args)  # A repeated request completes its cancellations.
        keep_for_submitter(work, args, args.execution_id)
        return ExecutionDuplicate(execution_id=args.execution_id)
    if args.declared_parts:
        work.load(declarations_key(args.namespace, args.execution_kind), lane_subject(args))
        names_budgets = args.policy is not None and args.policy.budget_ids is not None
        args = with_declaration(work, args)
        if not names_budgets:  # A handler declaration may not attach a budget from another namespace.
            require_budgets_and_quota(work, args.policy, args.namespace)
    if may_overlap and args.overlaps:
        if args.lock is None:
            rule = "given together with a lock, which says which runs overlap"
            raise errors.InvalidInput(field="overlap", rule=rule, rule_is="condition")
        require_one_place(args.places)
        raise NeedsOverlap(args)
    lane = find_lane(work, args.namespace, args.lane_id)
    require_open_lane(lane, args)
    require_reserved(work, args)
    execution = add_execution(work, args)
    if may_overlap and args.lock is not None:
        queue_submissions(work, [args])
    if args.may_be_awaited:
        keep_for_submitter(work, args, args.execution_id)
    shown = under_lane(execution, lane)
    return ExecutionCreated(execution_id=args.execution_id, public_state=public_state(shown))


def require_same_tenant(args: CreateExecutionArgs, owner: str | None) -> None:
    """Raise ``IdempotencyConflict`` unless a submission has the tenant that owns its key or id."""
    if tenant_of(args.tags) == owner:
        return
    if key := args.idempotency_key:
        raise errors.IdempotencyConflict(taken_by_other_tenant("idempotency key"), idempotency_key=key)
    raise errors.IdempotencyConflict(taken_by_other_tenant("id"), execution_id=args.execution_id)


def keep_for_submitter(work: Work, args: CreateExecutionArgs, execution_id: str) -> None:
    """Record in the execution that a submission gets that its submitter may yet wait for it."""
    execution = work.read(Execution, execution_id) if args.may_be_awaited else None
    if execution is None or not args.submitted_by:
        return
    use = execution.overlap or CLOSED
    if args.submitted_by not in use.submitter_ids and len(use.submitter_ids) < SUBMITTERS_MAX:
        work.edit(execution).overlap = replace(use, submitter_ids=(*use.submitter_ids, args.submitted_by))


def require_open_lane(lane: Lane | None, args: CreateExecutionArgs) -> None:
    """Raise ``LaneClosed`` unless the lane takes the submission. A child is part of accepted work."""
    if not (args.is_detached_child and args.submitted_by):
        refuse_submission_in_lane(lane)


def find_existing(work: Work, namespace: str, execution_id: str) -> Execution | None:
    """Return the execution that already has a submission's id, or None; see ``create_execution``."""
    existing = work.read(Execution, execution_id)
    if existing is not None and existing.removing_since is not None:
        raise errors.Contention(execution_id=execution_id, removing_since=existing.removing_since)
    if existing is not None and existing.namespace != namespace:
        raise errors.InvalidInput(field="execution_id", value=execution_id, rule="is in use")
    return existing


def add_execution(work: Work, args: CreateExecutionArgs) -> Execution:
    """Store a new execution without checking its id or its lane's state, and return the editable record.

    Raises:
        BudgetNotFound, QuotaPolicyNotFound: the policy refers to a missing budget or quota policy.
    """
    execution = checked_execution(work, args)
    execution.input_name, execution.has_computed_lock = args.input_name, args.has_computed_lock
    execution.input_binding, execution.places = args.input_binding, args.places
    # A lock's queue has an order of its own, in which an earlier time would overtake others.
    if (series := work.envelope.series) is not None and args.lock is None:
        if execution.deadline_at is not None and args.execution_deadline_at is None:
            execution.deadline_at -= execution.created_at - series.started_at
        execution.created_at = execution.last_transition_at = series.started_at
    if args.needs_quota_key:
        execution.has_stale_quota_key = execution.quota_id is not None
    if args.origin:
        execution.key_seed = key_seed_of(args)
    if args.lock is not None:
        execution.lock = LockUse(
            name=args.lock, request_number=work.now, is_handler_lock=args.is_handler_lock
        )
        execution.blockers += tuple(filter(None, [lock_blocker(execution)]))
    work.add(execution)
    work.add(Payload(execution_id=args.execution_id, data=args.input_payload))
    publish(work, execution, Family.EXECUTION, "created", lane_id=args.lane_id, kind=args.execution_kind)
    publish_tags(work, execution, "attached", args.tags)
    return execution


def checked_execution(work: Work, args: CreateExecutionArgs) -> Execution:
    """Build the record of a new execution with its budgets and its delay; see ``add_execution``."""
    policy = resolve_names(args.policy, args.namespace)
    shared = require_budgets_and_quota(
        work, args.policy, args.namespace, may_share=work.envelope.namespace is None
    )
    execution = new_execution(args, policy, work.now)
    execution.shared_budget_ids = shared
    delay_until = start_time(args)
    if delay_until is not None and delay_until > work.now:
        add_blocker(execution, time_blocker(delay_until, BlockingReason.WAITING_FOR_DELAY))
    return execution


def new_execution(args: CreateExecutionArgs, policy: ExecutionPolicy | None, now: int) -> Execution:
    """Build the record of a new, unblocked execution. Names in ``policy`` must already be resolved to ids."""
    capabilities = () if policy is None else policy.required_capabilities
    return Execution(
        execution_id=args.execution_id,
        namespace=args.namespace,
        lane_id=args.lane_id,
        execution_kind=args.execution_kind,
        priority=clamp_priority(args.priority or (0 if policy is None else policy.priority)),
        creator_identity=args.creator_identity,
        created_at=now,
        last_transition_at=now,
        last_mutation_at=now,
        payload_encoding=args.payload_encoding,
        input_sha256=hashlib.sha256(args.input_payload).digest(),
        policy=policy,
        adopts_limits=policy is not None and policy.limits is not None,
        required_capabilities=(handler_for(args.execution_kind), *capabilities),
        requirement=requirement_of(capabilities),
        tags=args.tags,
        indexed=True,
        kind_indexed=True,
        lists_keys=True,
        idempotency_key=args.idempotency_key or "",
        deadline_at=deadline_of(now, args),
        submitted_deadline_at=args.execution_deadline_at,
        submitted_deadline_ms=args.deadline_ms,
        keyed_until=_keyed_until(now, args),
        quota_key=args.quota_key or "",
        key_indexed=bool(args.quota_key),
    )


def require_reserved(work: Work, args: CreateExecutionArgs) -> None:
    """Raise ``Contention`` if the idempotency key is no longer bound to this execution or is being freed.

    If a caller stalls between reserving the key and creating the execution for longer than the grace period,
    the reservation is freed, and the key may be bound to another execution.
    """
    for key in _reservation_keys(args):
        bound = work.peek(key)
        if not isinstance(bound, KeyReservation) or bound.execution_id != args.execution_id:
            raise errors.Contention(idempotency_key=args.idempotency_key)
        if bound.closing_at is not None:
            raise errors.Contention(idempotency_key=args.idempotency_key)


def clamp_priority(priority: int) -> int:
    """Clamp a priority to the allowed range, instead of rejecting it."""
    return min(max(priority, PRIORITY_MIN), PRIORITY_MAX)


def start_time(args: CreateExecutionArgs) -> int | None:
    """Return the end of a submission's delay, or None if it has none."""
    if args.delay_until is not None or args.policy is None:
        return args.delay_until
    return args.policy.delay_until


def deadline_of(now: int, args: CreateExecutionArgs) -> int | None:
    """Return the deadline of a submission that is made now: its own, or that of its policy."""
    if args.execution_deadline_at is not None:
        return args.execution_deadline_at
    timeouts = None if args.policy is None else args.policy.timeout_policy
    if timeouts is None or timeouts.execution_deadline_ms is None:
        return None
    return min(now + timeouts.execution_deadline_ms, SAFE_INTEGER_MAX)


def _keyed_until(now: int, args: CreateExecutionArgs) -> int | None:
    """Return a provisional expiry time for the submission's idempotency key, or None if it has no key.

    The time is provisional because the key's lifetime restarts when the execution ends.
    """
    if not args.idempotency_key:
        return None
    return min(now + idempotency_window_ms(args.policy), SAFE_INTEGER_MAX)


def request_digest(args: CreateExecutionArgs) -> bytes:
    """Return a digest of a submission, ignoring the fields that differ when the request is retried.

    The start time is excluded, because a time computed from a relative delay differs on every retry.
    """
    content = (
        args.namespace,
        args.lane_id,
        args.execution_kind,
        without_marks(args.input_payload, args.payload_encoding),
        args.payload_encoding,
        args.priority,
        _own_tags(args),
        *_digested_policy(args.policy),
        *([args.quota_key] if args.quota_key else []),
        *([{"lock": args.lock}] if args.lock and not args.is_handler_lock else []),
    )
    return hashlib.sha256(_encode_sorted(content)).digest()


_AlwaysDigested: Final = msgspec.defstruct("_AlwaysDigested", (
    "priority", "delay_until", "retry_policy", "timeout_policy", "max_reclaim_count", "suspension_policy",
    "max_replay_count", "routing_requirements", "dedup_window_ms", "stream_policy",
    "max_signals_per_execution", "budget_ids", "quota_policy_id",
))  # fmt: skip
"""The policy fields that every digest includes, in this order. Other fields are included only if set."""


def _digested_policy(policy: ExecutionPolicy | None) -> tuple[object, ...]:
    """Return the parts of a policy that go into a submission's digest.

    Signal schemas and the failure hook are excluded, because an idempotency key must still find its execution
    after a deployment.
    """
    if policy is None:
        return (None,)
    normalised, default = (
        replace(policy, delay_until=None, signal_schemas=None, on_failure=None),
        ExecutionPolicy(),
    )
    if (policy.signal_schemas is not None or policy.on_failure is not None) and normalised == default:
        return (None,)
    parts = msgspec.structs.asdict(normalised)
    always = _AlwaysDigested(*map(parts.pop, _AlwaysDigested.__struct_fields__))
    return always, *sorted((name, part) for name, part in parts.items() if part != getattr(default, name))


def _own_tags(args: CreateExecutionArgs) -> dict[str, str]:
    """Return the tags that are part of a submission's identity, which trace context is not."""
    left_out = (*TRACE_TAGS.values(), *args.uncompared_tags)
    return {key: value for key, value in args.tags.items() if key not in left_out}


def key_reservation_identity(namespace: str, idempotency_key: str) -> str:
    """Return the identity of an idempotency key's reservation, in a partition chosen by hashing the key."""
    index = partition_index(f"{namespace}\x1f{idempotency_key}".encode(), FLOW_PARTITIONS)
    return records.key_reservation_identity(f"{{fp:{index}}}", namespace, idempotency_key)


def _key_reservation_subject(args: ReserveIdempotencyKeyArgs | RebindIdempotencyKeyArgs | FindRunArgs) -> str:
    return key_for(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key))


def _reserving_keys(args: ReserveIdempotencyKeyArgs) -> tuple[Key, ...]:
    if args.submission is None:
        return (_key_reservation_subject(args),)
    keys = _key_reservation_subject(args), lane_subject(args.submission)
    if not args.submission.declared_parts:
        return keys
    return *keys, declarations_key(args.namespace, args.submission.execution_kind)


@rule(ReserveIdempotencyKeyArgs, subject=no_subject, reads=_reserving_keys)
def reserve_idempotency_key(work: Work, args: ReserveIdempotencyKeyArgs) -> KeyReserved:
    """Bind an idempotency key to an execution id, or return the id to which it is already bound.

    A submission matches an earlier one if the two are equal as sent, without the options that their handler
    supplied, or once the handler declaration has been applied. A repeated key therefore still finds its
    execution after a deployment has changed the handler, or if one caller submits by name and another has
    the handler's code. Inputs are equal if they have the same bytes or the same arguments.

    Raises:
        IdempotencyConflict: the key is bound to another submission, or to an execution of another tenant.
    """
    work.require_namespace(args.namespace)
    identity = key_reservation_identity(args.namespace, args.idempotency_key)
    bound = work.read(KeyReservation, identity)
    if bound is not None and _bound_until(work, bound) > work.now:
        if args.submission is not None:
            # A replay may have given the execution another tenant since the key was bound.
            first = work.read(Execution, bound.execution_id)
            require_same_tenant(args.submission, bound.tenant if first is None else tenant_of(first.tags))
        if not (_repeats(work, args, bound) or _repeats_with_tenant_toggled(work, args, bound)):
            raise errors.IdempotencyConflict(
                idempotency_key=args.idempotency_key, execution_id=bound.execution_id
            )
        if bound.closing_at is not None:
            opened = work.edit(bound)
            opened.created_at, opened.closing_at = work.now, None
        return KeyReserved(execution_id=bound.execution_id)
    declared_digest = _declared_digest(work, args, checks_input=True)
    survivor = _survivor(work, args) if args.keyed_ids else None
    execution_id = args.execution_id if survivor is None else survivor.execution_id
    if args.submission is not None and survivor is None:
        # Refuse now what would refuse the execution, so that a corrected request finds its key free.
        submission = with_declaration(work, without_input_check(args.submission))
        require_open_lane(find_lane(work, args.namespace, submission.lane_id), submission)
        require_budgets_and_quota(
            work, submission.policy, args.namespace, may_share=work.envelope.namespace is None
        )
    calls, options = _digests_apart(work, args.submission)
    work.add(
        KeyReservation(
            partition_tag=identity.partition("/")[0],
            namespace=args.namespace,
            idempotency_key=args.idempotency_key,
            execution_id=execution_id,
            digest=args.digest,
            declared_digest=b"" if declared_digest == args.digest else declared_digest,
            call_digests=calls,
            default_checksums=() if args.submission is None else args.submission.default_checksums,
            option_digests=options,
            given_digest=_given_digest(args),
            tenant=None if args.submission is None else tenant_of(args.submission.tags),
            created_at=work.now,
            # A key stays bound while its execution is being created, even if its lifetime is very short.
            expires_at=min(work.now + max(args.window_ms, KEY_RESERVATION_GRACE_MS), SAFE_INTEGER_MAX),
        )
    )
    return KeyReserved(execution_id=execution_id)


def _repeats(work: Work, args: ReserveIdempotencyKeyArgs, bound: KeyReservation) -> bool:
    """Return whether a submission matches the one that has bound its key."""
    known = bound.digest, bound.declared_digest
    if (
        args.digest in known
        or _given_digest(args) == bound.given_digest
        or _declared_digest(work, args, checks_input=False) in known
    ):
        return True
    calls, options = _digests_apart(work, args.submission)
    defaults = () if args.submission is None else args.submission.default_checksums
    calls = calls if have_same_defaults(bound.default_checksums, defaults) else calls[:2]
    return is_same_call(calls, bound.call_digests) and not set(options).isdisjoint(bound.option_digests)


def _repeats_with_tenant_toggled(work: Work, args: ReserveIdempotencyKeyArgs, bound: KeyReservation) -> bool:
    """Return whether a submission matches the first, except that only one of their digests has the tenant."""
    if args.submission is None or TENANT_TAG not in args.submission.tags:
        return False
    other = with_tenant_toggled(args.submission)
    return _repeats(work, replace(args, submission=other, digest=request_digest(other)), bound)


def with_tenant_toggled(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """Return a submission whose digests leave the tenant out if they had it, and otherwise include it.

    The digests of format 6 lack an inherited tenant.
    """
    return replace(args, uncompared_tags=tuple({*args.uncompared_tags} ^ {TENANT_TAG}))


def _survivor(work: Work, args: ReserveIdempotencyKeyArgs) -> Execution | None:
    """Return the execution to which a key would still be bound, had a failover not lost the reservation.

    Raises:
        IdempotencyConflict: it has another kind, input or tenant. The digest of its options is lost.
    """
    for execution in filter(None, work.read_all(Execution, args.keyed_ids)):
        has_key = (execution.namespace, execution.idempotency_key) == (args.namespace, args.idempotency_key)
        # A replay does not bind a key again that has expired in the meantime.
        if not has_key or execution.removing_since is not None or execution.replay_count:
            continue
        if is_terminal(execution) and (execution.keyed_until or 0) <= work.now:
            continue
        given, payload = args.submission, work.read(Payload, execution.execution_id)
        if given is not None:
            require_same_tenant(given, tenant_of(execution.tags))
        is_merged = execution.overlap is not None and execution.overlap.submissions > 1
        is_replaced = is_merged or execution.input_revision or execution.restart_count
        if given is not None and payload is not None and not is_replaced:
            stored = execution.execution_kind, compared_input(payload.data, execution.payload_encoding)
            if stored != (given.execution_kind, compared_input(given.input_payload, given.payload_encoding)):
                raise errors.IdempotencyConflict(
                    idempotency_key=args.idempotency_key, execution_id=execution.execution_id
                )
        return execution
    return None


def _given_digest(args: ReserveIdempotencyKeyArgs) -> bytes:
    digest = args.digest if args.submission is None else request_digest(as_given(args.submission))
    return digest[:DIGEST_BYTES]


def as_given(args: CreateExecutionArgs) -> CreateExecutionArgs:
    """Return a submission without the options that it leaves to its handler, for a digest.

    A missing lane or priority gets a value that no caller can give.
    """
    inherited, declared = args.inherited_fields, args.declared_parts
    unset = dict.fromkeys(name for name in SUBMISSION_TIME_FIELDS if name in inherited)
    policy = replace(args.policy or ExecutionPolicy(), **unset)
    return replace(
        args,
        lane_id="" if "lane_id" in inherited or DeclaredPart.LANE in declared else args.lane_id,
        priority=_NO_PRIORITY
        if "priority" in inherited or DeclaredPart.PRIORITY in declared
        else args.priority,
        quota_key=None if "quota_key" in inherited else args.quota_key,
        policy=None if policy == ExecutionPolicy() else policy,
    )


def _declared_digest(work: Work, args: ReserveIdempotencyKeyArgs, *, checks_input: bool) -> bytes:
    if args.submission is None:
        return args.digest
    submission = args.submission if checks_input else without_input_check(args.submission)
    declared = with_declaration(work, submission)
    return args.digest if declared is submission else request_digest(declared)


def _digests_apart(
    work: Work, args: CreateExecutionArgs | None
) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    """Return the digests of a submission's arguments and those of its options; see ``KeyReservation``."""
    if args is None or not (calls := call_digests_of(work, args)):
        return (), ()
    forms = [replace(args, input_payload=b"", payload_encoding=None)]
    forms.append(as_given(forms[0]))
    if args.declared_parts:
        forms.append(with_declaration(work, without_input_check(forms[0])))
    return calls, tuple(dict.fromkeys(request_digest(form)[:DIGEST_BYTES] for form in forms))


@rule(RebindIdempotencyKeyArgs, subject=no_subject, reads=lambda args: (_key_reservation_subject(args),))
def rebind_idempotency_key(work: Work, args: RebindIdempotencyKeyArgs) -> Settled:
    """Bind an idempotency key to another execution, if it is still bound to the reserved id."""
    bound = work.read(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key))
    if bound is None or bound.execution_id != args.reserved_id:
        return Settled(action="gone")
    bound = work.edit(bound)
    bound.execution_id, bound.closing_at = args.execution_id, None
    return Settled(action="rebound")


@rule(FindRunArgs, subject=no_subject, reads=lambda args: (_key_reservation_subject(args),), query=True)
def find_run(work: Work, args: FindRunArgs) -> str:
    """Return the id of the execution that an idempotency key is bound to.

    Raises:
        ExecutionNotFound: nothing was submitted with the key, or the key's window has ended.
    """
    work.require_namespace(args.namespace)
    bound = work.read(KeyReservation, key_reservation_identity(args.namespace, args.idempotency_key))
    if bound is None or _bound_until(work, bound) <= work.now:
        raise errors.ExecutionNotFound(idempotency_key=args.idempotency_key)
    return work.execution(bound.execution_id).execution_id


def _bound_until(work: Work, bound: KeyReservation) -> int:
    """Return when an idempotency key expires. Its lifetime is counted from the end of its execution."""
    execution = work.read(Execution, bound.execution_id)
    if execution is None or execution.namespace != bound.namespace or execution.removing_since is not None:
        return 0 if bound.outlived else bound.expires_at
    if not is_terminal(execution):
        return SAFE_INTEGER_MAX
    if execution.overlap is not None and execution.overlap.key_windows:
        window_ms = key_window_ms(execution, bound.idempotency_key)
        return min((execution.completed_at or 0) + window_ms, SAFE_INTEGER_MAX)
    return bound.expires_at if execution.keyed_until is None else execution.keyed_until


@rule(
    SettleReservationArgs,
    subject=no_subject,
    reads=lambda args: (key_for(KeyReservation, args.reservation_id),),
)
def settle_key_reservation(work: Work, args: SettleReservationArgs) -> Settled:
    """Confirm an idempotency key's reservation, or free the key if it is unused or has expired.

    A background duty sends this command.
    """
    reservation = work.read(KeyReservation, args.reservation_id)
    if reservation is None:
        return Settled(action="gone")
    if reservation.expires_at <= work.now:
        until = _bound_until(work, reservation)
        if until <= work.now:
            work.remove(reservation)
            return Settled(action="expired")
        # The longer the execution lives, the less often its reservation is checked. Between checks, the
        # execution's own record keeps the key bound.
        age_ms = work.now - reservation.created_at
        outlived = work.edit(reservation)
        outlived.expires_at = min(until, work.now + max(age_ms, IDEMPOTENCY_WINDOW_MS))
        outlived.confirmed = outlived.outlived = True
        outlived.closing_at = None
        return Settled(action="kept")
    if reservation.confirmed:
        return Settled(action="kept")
    execution = work.read(Execution, reservation.execution_id)
    if execution is not None and execution.namespace == reservation.namespace:
        settled = work.edit(reservation)
        settled.confirmed, settled.closing_at = True, None
        return Settled(action="confirmed")
    waiting_since = reservation.created_at if reservation.closing_at is None else reservation.closing_at
    if waiting_since + KEY_RESERVATION_GRACE_MS > work.now:
        return Settled(action="kept")
    if reservation.closing_at is None:
        work.edit(reservation).closing_at = work.now
        return Settled(action="closed")
    work.remove(reservation)
    return Settled(action="freed")
