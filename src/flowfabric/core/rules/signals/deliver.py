"""Signal delivery. All signals take the same path, regardless of the state of their waitpoint.

Invariants:

- A signal sent to a waitpoint must carry the waitpoint's token. A signal sent by name addresses the whole
  execution, and is buffered in the mailbox if no wait matches it yet.
- The token is checked before any information about the waitpoint is revealed: an unknown waitpoint gives the
  same error as a wrong token.
- An accepted signal is stored once, with the execution's next sequence number. The same commit evaluates the
  signal if its waitpoint belongs to the current suspension, and buffers it otherwise.
- A duplicate signal returns the id of the original, even after the wait has ended.
"""

import uuid
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.ids import SignalId
from flowfabric.contracts.limits import (
    SIGNAL_STREAM_LENGTH,
    SIGNALS_PER_EXECUTION_MAX,
)
from flowfabric.contracts.replies import REQUEST_CATEGORY
from flowfabric.contracts.signals import (
    LINK_SOURCE,
    BufferSignalArgs,
    BufferSignalResult,
    DeliverApprovalSignalArgs,
    DeliverSignalArgs,
    DeliverSignalResult,
    ObservedSignals,
    ObserveSignalsArgs,
    SendSignalArgs,
    SignalAccepted,
    SignalBuffered,
    SignalDuplicate,
    SignalEffect,
)
from flowfabric.contracts.states import WaitpointState
from flowfabric.core.digests import content_digest
from flowfabric.core.events import Family
from flowfabric.core.indexes import WAITPOINTS
from flowfabric.core.journal.journal_pointer import first_wait_id
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.core.questions import is_approval, is_for_anybody
from flowfabric.core.records import (
    KEYRING_ID,
    BufferedSignal,
    Dedup,
    Execution,
    Key,
    Keyring,
    Signal,
    Suspension,
    Waitpoint,
    key_for,
    wait_keys,
)
from flowfabric.core.registry import Latest, no_subject, rule
from flowfabric.core.rules.branches import wake
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.core.rules.journal import satisfying_signals
from flowfabric.core.rules.shared.fencing import check_lease, not_active
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.rules.shared.mailbox import (
    MAILBOX,
    is_discarded,
    mailbox_identity,
    open_mailbox,
    waitpoint_for,
)
from flowfabric.core.rules.shared.mailbox_pages import append_signal, count_by_name
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.replies import open_request
from flowfabric.core.rules.shared.transitions import publish
from flowfabric.core.rules.signals.approvals import (
    count_vote,
    personal_key,
    record_decision,
    require_valid_answer,
    require_valid_vote,
)
from flowfabric.core.rules.suspensions.payloads import require_valid_payload, sender_dedup_scope
from flowfabric.core.rules.suspensions.resume import (
    RESUMED,
    active_waitpoints,
    apply_to_suspension,
    current_suspension,
    keeps_signals,
    resume,
    resume_condition,
)
from flowfabric.core.rules.suspensions.waitpoints import (
    find_question,
    find_waitpoint,
    has_outlived,
    is_expired,
    is_wait_overdue,
    keyring,
    keyring_key,
    open_waitpoints,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.tokens import check_token, is_personal, token_of
lazy from flowfabric.core.call_secrets import unmasked_answer
lazy from flowfabric.core.payloads.payload_schemas import payload_misfit
lazy from flowfabric.core.work import Work

APPROVAL_CATEGORY: Final = "approval"
APPROVAL_SOURCE: Final = "operator"
_SIGNAL_NAMESPACE: Final = uuid.UUID("6f1d2a53-3c0e-5b5e-9a7e-3f2b8a4d9c10")
"""The UUID namespace for generating the id of a signal whose sender supplied none."""


class Incoming(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of an incoming signal, common to all commands that deliver signals."""

    signal_id: str
    signal_name: str
    signal_category: str = ""
    source_type: str = ""
    source_identity: str = ""
    payload: bytes | None = None
    payload_encoding: str | None = None
    correlation_id: str | None = None
    idempotency_key: str | None = None
    target_scope: str = "waitpoint"
    created_at: int | None = None
    dedup_ttl_ms: int | None = None
    """How long the idempotency key is kept. If None, the key is kept as long as the execution."""
    request_digest: bytes = b""
    """The envelope's ``request_digest``, if ``signal_id`` derives from the request id."""
    resume_delay_ms: int | None = None
    max_signals_per_execution: int | None = None
    signal_maxlen: int | None = None
    only_for: str = ""


def _incoming(args: DeliverSignalArgs | BufferSignalArgs | SendSignalArgs) -> Incoming:
    return msgspec.convert(args, Incoming, from_attributes=True)


def _signal_keys(args: DeliverSignalArgs | BufferSignalArgs) -> tuple[Key, ...]:
    """Return the keys of the records to prefetch for a signal delivery, apart from the execution."""
    identity = f"{args.execution_id}/{args.waitpoint_id}"
    dedup_keys = (args.idempotency_key,) if args.idempotency_key else ()
    return (
        key_for(Keyring, KEYRING_ID),
        key_for(Waitpoint, identity),
        *(key_for(Dedup, f"{sender_dedup_scope(identity)}/{dedup_key}") for dedup_key in dedup_keys),
    )


def _signal_id_key(args: DeliverSignalArgs | BufferSignalArgs | SendSignalArgs) -> tuple[Key, ...]:
    """Return the key of the deduplication record for the signal's id. That record rarely exists yet."""
    return (key_for(Dedup, receipt_identity(args.execution_id, args.signal_id)),)


@rule(DeliverSignalArgs, reads=_signal_keys, creates=_signal_id_key)
def deliver_signal(work: Work, args: DeliverSignalArgs) -> DeliverSignalResult:
    """Deliver a signal to a waitpoint: evaluate it now, or buffer it until the waitpoint becomes active.

    Raises:
        ExecutionNotFound: the execution does not exist in the caller's namespace.
        MissingToken, InvalidToken, TokenExpired, HmacSecretNotInitialized, InvalidSecret: the token is not
            valid for this waitpoint.
        IdempotencyConflict: the idempotency key was used for a different signal.
        TargetNotSignalable: the execution has ended.
        WaitpointClosed: the waitpoint is closed or has expired.
        InvalidInput: the payload does not match the waitpoint's schema.
        SignalLimitExceeded: the execution has reached its signal limit, or the waitpoint's buffer is full.
    """
    return _receive_with_token(work, args)


@rule(BufferSignalArgs, reads=_signal_keys, creates=_signal_id_key)
def buffer_signal(work: Work, args: BufferSignalArgs) -> BufferSignalResult:
    """Deliver a signal to a waitpoint that is expected to be pending.

    If a suspension has already activated the waitpoint, the signal is evaluated normally.

    Raises:
        ExecutionNotFound and others: see ``deliver_signal``.
    """
    outcome = _receive_with_token(work, args)
    return outcome if isinstance(outcome, SignalDuplicate) else SignalBuffered(signal_id=outcome.signal_id)


def _send_keys(args: SendSignalArgs) -> tuple[Key, ...]:
    """Return the keys of the records that ``send_signal`` probably needs, to prefetch them.

    These are the suspension and waitpoint of the handler's first wait for this signal name, and the
    deduplication record for the signal's idempotency key in the first journal generation.
    """
    wait = f"{args.execution_id}/{first_wait_id(args.execution_id, args.signal_name)}"
    keys = key_for(Suspension, wait), key_for(Waitpoint, wait)
    if not args.idempotency_key:
        return keys
    scope = sender_dedup_scope(mailbox_identity(args.execution_id, 0))
    return *keys, key_for(Dedup, f"{scope}/{args.idempotency_key}")


def _latest_wait(args: SendSignalArgs) -> Latest:
    return Latest(WAITPOINTS, args.execution_id, (Suspension.KIND, Waitpoint.KIND))


@rule(SendSignalArgs, reads=_send_keys, creates=_signal_id_key, latest=_latest_wait)
def send_signal(work: Work, args: SendSignalArgs) -> DeliverSignalResult:
    """Deliver a signal by name, buffering it in the mailbox if no wait matches it yet.

    A repeated idempotency key returns the original signal's id, even after the wait or execution has ended.

    Raises:
        ExecutionNotFound: the execution does not exist in the caller's namespace.
        ExecutionNotActive: the execution has ended. A request gets ``RequestUnanswered`` instead.
        IdempotencyConflict: the idempotency key was used for a different signal.
        InvalidInput: several waitpoints match equally well, the handler declares signals and this name is
            neither declared nor awaited, or the payload does not match its schema.
        Unauthorized: the sender may send only declared signals, or may not answer this approval.
        Contention: see ``_declared_signals``.
        SignalLimitExceeded: the execution has reached its signal limit, or its mailbox is full.
    """
    execution = work.execution(args.execution_id)
    # If the execution does not appear to be suspended, its record may be a cached copy from before the wait
    # began, so force a reload.
    if execution.suspension_id is None:
        work.read_unchecked(Execution, args.execution_id)
    work.load(*wait_keys(execution))
    incoming = _incoming(args)
    sender = mailbox_identity(args.execution_id, execution.mailbox_generation)
    if args.idempotency_key and execution.round is not None and execution.round.discarded_journals:
        _free_discarded_key(work, execution, f"{sender_dedup_scope(sender)}/{args.idempotency_key}")
    earlier = received_before(work, args.execution_id, sender, incoming)
    if earlier is not None:
        return SignalDuplicate(existing_signal_id=earlier)
    if is_terminal(execution):
        is_request = args.signal_category == REQUEST_CATEGORY
        raise (
            errors.RequestUnanswered(execution_id=args.execution_id) if is_request else not_active(execution)
        )
    name, schemas = args.signal_name, _declared_signals(work, execution, args)
    if args.declared_only and name not in (schemas or ()):
        raise errors.Unauthorized(
            f"Only an operator may send {name!r} by name, because the handler does not declare it. "
            "To let others send it, declare it with @ff.handler(signals=...)."
        )
    opened = open_waitpoints(work, args.execution_id, execution.open_waitpoint_ids)
    if any(is_approval(candidate) and candidate.waitpoint_key == name for candidate in opened):
        waitpoint = find_question(work, execution, name, args.source_identity, work.now)
    else:
        waitpoint = _matching_waitpoint(work, execution, incoming)
    if schemas is not None:
        _require_declared(schemas, incoming, waitpoint, opened)
    return _accept(work, execution, waitpoint or open_mailbox(work, execution), incoming, sender)


def _free_discarded_key(work: Work, execution: Execution, identity: str) -> None:
    key = work.read(Dedup, identity)
    signal = None if key is None else work.read(Signal, f"{execution.execution_id}/{key.sequence}")
    if key is not None and signal is not None and is_discarded(work, execution, signal):
        work.edit(key).expires_at = work.now


def _declared_signals(work: Work, execution: Execution, args: SendSignalArgs) -> dict[str, str] | None:
    """Return the schemas of the execution's declared signals by name, or None if it declares none.

    An execution that has no schemas and was never claimed uses the current declaration of its kind.

    Raises:
        Contention: the sender may send only declared signals, and no worker has published them yet.
    """
    policy = execution.policy
    if execution.attempt_count == 0 and (policy is None or policy.signal_schemas is None):
        declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
        if declarations:
            policy = declarations[0].policy
        elif args.declared_only:
            raise errors.Contention(
                f"No worker has published the signals that {execution.execution_kind!r} accepts yet. "
                "Send the signal again once a worker with that handler has started.",
                execution_id=execution.execution_id,
            )
    return None if policy is None else policy.signal_schemas


def _require_declared(
    schemas: dict[str, str], incoming: Incoming, recipient: Waitpoint | None, opened: list[Waitpoint]
) -> None:
    """Raise if the signal's name is neither declared nor awaited, or its payload violates the schema.

    A wait's own schema takes precedence over the declared schema, which may come from an earlier release.
    """
    name = incoming.signal_name
    known = {*schemas, *(awaited for waitpoint in opened for awaited in _awaited_names(waitpoint))}
    if recipient is None and name not in known:
        names = ", ".join(map(repr, sorted(known))) or "none"
        raise errors.InvalidInput(
            field="signal_name", value=repr(name), rule=f"a signal that is declared or waited for: {names}"
        )
    if schemas.get(name) and not (recipient and recipient.payload_schema):
        problem = payload_misfit(schemas[name], incoming.payload, incoming.payload_encoding)
        if problem is not None:
            raise errors.InvalidInput(field="payload", rule=problem, rule_is="problem")


def _awaited_names(waitpoint: Waitpoint) -> tuple[str, ...]:
    """Return the signal names that a waitpoint waits for.

    Between two runs of the handler, the name is available only from the waitpoint key, ``name:n``.
    """
    key = waitpoint.waitpoint_key
    return waitpoint.required_signal_names or (key.rpartition(":")[0] or key,)


def _matching_waitpoint(work: Work, execution: Execution, incoming: Incoming) -> Waitpoint | None:
    """Return the waitpoint of the open suspension that should receive this signal, or None."""
    suspension = current_suspension(work, execution)
    if suspension is None:
        return None
    waitpoints = [one for one in active_waitpoints(work, suspension) if not is_wait_overdue(one, work.now)]
    signal = _as_buffered(execution.signal_count + 1, incoming)
    return waitpoint_for(signal, resume_condition(suspension), suspension.satisfiers, waitpoints)


@rule(DeliverApprovalSignalArgs, reads=keyring_key)
def deliver_approval_signal(work: Work, args: DeliverApprovalSignalArgs) -> DeliverSignalResult:
    """Deliver an operator's approval decision to a waitpoint. The operator needs no token.

    Raises:
        ExecutionNotFound, WaitpointNotFound: the execution or the waitpoint does not exist.
        InvalidInput: the execution is in a different lane.
        TokenExpired, HmacSecretNotInitialized, InvalidSecret: the waitpoint's own token is not valid.
        TargetNotSignalable, WaitpointClosed, SignalLimitExceeded, IdempotencyConflict: see
            ``deliver_signal``.
    """
    execution = work.execution(args.execution_id)
    if execution.lane_id != args.lane_id:
        raise errors.InvalidInput(field="lane_id", value=args.lane_id, rule="lane_mismatch")
    waitpoint = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    if waitpoint is None:
        raise errors.WaitpointNotFound(waitpoint_id=args.waitpoint_id)
    if waitpoint.state != WaitpointState.CLOSED:
        token_of(keyring(work), execution.namespace, waitpoint, work.now)
    incoming = Incoming(
        signal_id=args.signal_id or minted_signal_id(args.execution_id, work.envelope.request_id),
        request_digest=b"" if args.signal_id else work.envelope.request_digest,
        signal_name=args.signal_name,
        signal_category=APPROVAL_CATEGORY,
        source_type=APPROVAL_SOURCE,
        source_identity=args.source_identity,
        payload=args.payload,
        payload_encoding=args.payload_encoding,
        idempotency_key=f"approval:{args.signal_name}:{args.idempotency_suffix}",
        target_scope="execution",
        dedup_ttl_ms=args.dedup_ttl_ms,
        max_signals_per_execution=args.max_signals_per_execution,
        signal_maxlen=args.signal_maxlen,
    )
    outcome = receive(work, execution, waitpoint, incoming)
    if not isinstance(outcome, SignalDuplicate):
        log_action(
            work,
            "decided",
            execution=execution,
            waitpoint_id=args.waitpoint_id,
            new=args.signal_name,
            source_identity=args.source_identity,
        )
    return outcome


@rule(ObserveSignalsArgs, subject=no_subject)
def observe_signals(work: Work, args: ObserveSignalsArgs) -> ObservedSignals:
    """Return the signals that ended the attempt's last suspension, in order of arrival.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: a fence was given and is not the
            current one.
    """
    execution = work.execution(args.execution_id)
    if args.fence is not None:
        check_lease(work, execution, args.fence)
    if execution.resumed_suspension_id is None:
        return ObservedSignals()
    suspension = work.read(Suspension, f"{args.execution_id}/{execution.resumed_suspension_id}")
    if suspension is None or suspension.attempt_index != args.attempt_index:
        return ObservedSignals()
    return ObservedSignals(signals=satisfying_signals(work, suspension))


def _receive_with_token(work: Work, args: DeliverSignalArgs | BufferSignalArgs) -> DeliverSignalResult:
    """Check the sender's token, then receive the signal at the waitpoint.

    A personal token, issued to one approver, proves the sender's identity and can be used for only one
    answer.
    """
    execution, incoming = work.execution(args.execution_id), _incoming(args)
    addressed = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    token, person = args.waitpoint_token, args.source_identity
    waitpoint = check_token(keyring(work), execution.namespace, addressed, token, work.now, person=person)
    if is_personal(waitpoint, token):
        incoming = msgspec.structs.replace(incoming, idempotency_key=personal_key(person), dedup_ttl_ms=None)
    elif waitpoint.question is not None and not is_for_anybody(waitpoint.question):
        raise errors.Unauthorized("This approval has named approvers. Use an approver's personal link.")
    return receive(work, execution, waitpoint, incoming)


def minted_signal_id(execution_id: str, cause: str) -> SignalId:
    """Derive a deterministic signal id from the execution and a cause, for a signal sent without an id."""
    return str(uuid.uuid5(_SIGNAL_NAMESPACE, f"{execution_id}/{cause}"))


# Receiving signals


def receive(
    work: Work, execution: Execution, waitpoint: Waitpoint, incoming: Incoming
) -> DeliverSignalResult:
    """Receive a signal at a waitpoint. The caller must already have authorised the sender."""
    earlier = received_before(work, execution.execution_id, waitpoint.identity, incoming)
    if earlier is not None:
        return SignalDuplicate(existing_signal_id=earlier)
    _require_signalable(work, execution, waitpoint)
    if waitpoint.question is not None or incoming.source_type == LINK_SOURCE:
        incoming = msgspec.structs.replace(incoming, only_for=waitpoint.waitpoint_id)
    return _accept(work, execution, waitpoint, incoming, waitpoint.identity)


def received_before(work: Work, execution_id: str, key_holder: str, incoming: Incoming) -> SignalId | None:
    """Return the id of an earlier signal with the same id or idempotency key, or None."""
    if recall(work, _id_dedup_scope(execution_id), incoming.signal_id) is not None:
        earlier = work.read(Dedup, receipt_identity(execution_id, incoming.signal_id))
        if earlier is not None and work.envelope.differs_from(earlier.digest):
            raise errors.IdempotencyConflict(idempotency_key=work.envelope.request_id)
        return incoming.signal_id
    if not incoming.idempotency_key:
        return None
    value = recall(work, sender_dedup_scope(key_holder), incoming.idempotency_key, _content_digest(incoming))
    return None if value is None else value.decode()


def _accept(
    work: Work, execution: Execution, waitpoint: Waitpoint, incoming: Incoming, key_holder: str
) -> SignalAccepted:
    """Store a signal, then evaluate or buffer it, and resume the execution if its condition is met.

    The idempotency key is scoped to ``key_holder``: the addressed waitpoint, or the mailbox for a signal sent
    by name.
    """
    as_sent = incoming
    if is_approval(waitpoint):
        require_valid_answer(work, waitpoint, incoming.source_identity, incoming.signal_name)
        if incoming.payload and waitpoint.question is not None and waitpoint.question.arguments:
            payload = unmasked_answer(
                incoming.payload, waitpoint.question.arguments, waitpoint.payload_schema
            )
            incoming = msgspec.structs.replace(incoming, payload=payload)
        require_valid_vote(waitpoint.payload_schema, incoming.payload, incoming.payload_encoding)
    else:
        require_valid_payload(waitpoint, incoming.signal_name, incoming.payload, incoming.payload_encoding)
    _check_signal_limits(execution, waitpoint, incoming)
    execution, waitpoint = work.edit(execution), work.edit(waitpoint)
    sequence = next_sequence(execution)
    waitpoint.signal_count += 1
    waitpoint.last_signal_at = work.now
    if is_approval(waitpoint):
        effect = count_vote(work, waitpoint, incoming.source_identity, sequence, incoming.payload)
    else:
        effect = _evaluate_or_buffer(work, execution, waitpoint, _as_buffered(sequence, incoming))
    record_signal(work, execution, waitpoint, incoming, sequence=sequence, effect=effect)
    if incoming.signal_category == REQUEST_CATEGORY:
        open_request(work, execution, incoming.signal_id)
    received_id = incoming.signal_id.encode()
    remember(
        work,
        _id_dedup_scope(execution.execution_id),
        incoming.signal_id,
        received_id,
        None,
        digest=incoming.request_digest,
    )
    if incoming.idempotency_key:
        scope, digest = sender_dedup_scope(key_holder), _content_digest(as_sent)
        remember(
            work,
            scope,
            incoming.idempotency_key,
            received_id,
            incoming.dedup_ttl_ms,
            digest=digest,
            sequence=sequence,
        )
    if effect is SignalEffect.RESUME_CONDITION_SATISFIED:
        if is_approval(waitpoint):
            record_decision(work, execution, waitpoint)
        else:
            resume(
                work,
                execution,
                RESUMED,
                cause="signal",
                delay_ms=incoming.resume_delay_ms,
                closer_signal_id=incoming.signal_id,
            )
    elif incoming.signal_name in execution.awaited_signals:
        wake(work, execution, "signal")
    return SignalAccepted(signal_id=incoming.signal_id, effect=effect)


def _id_dedup_scope(execution_id: str) -> str:
    return f"{execution_id}/signal"


def receipt_identity(execution_id: str, signal_id: str) -> str:
    """Return the identity of the ``Dedup`` record that exists once a signal has been accepted."""
    return f"{_id_dedup_scope(execution_id)}/{signal_id}"


def dedup_identities(execution: Execution, signal: Signal) -> list[str]:
    """Return the identities under which a signal's id and its idempotency key may be stored."""
    owner, key = execution.execution_id, signal.idempotency_key
    holders = {mailbox_identity(owner, execution.mailbox_generation), f"{owner}/{signal.waitpoint_id}"}
    keyed = [f"{sender_dedup_scope(holder)}/{key}" for holder in sorted(holders) if key]
    return [receipt_identity(owner, signal.signal_id), *keyed]


def _content_digest(incoming: Incoming) -> bytes:
    """Return a digest of the signal's content, ignoring the fields that differ when a request is retried."""
    content = (
        incoming.signal_name,
        incoming.signal_category,
        incoming.source_type,
        incoming.source_identity,
        incoming.payload and without_marks(incoming.payload, incoming.payload_encoding),
        incoming.payload_encoding,
    )
    return content_digest(content)


def _require_signalable(work: Work, execution: Execution, waitpoint: Waitpoint) -> None:
    """Raise if the execution has ended, or the waitpoint is closed, expired or in an ended suspension."""
    if is_terminal(execution):
        raise errors.TargetNotSignalable(
            execution_id=execution.execution_id, terminal_outcome=execution.outcome
        )
    of_current_suspension = (
        waitpoint.state == WaitpointState.ACTIVE
        and waitpoint.suspension_id is not None
        and waitpoint.suspension_id == execution.suspension_id
        and not is_wait_overdue(waitpoint, work.now)
    )
    pending = waitpoint.state == WaitpointState.PENDING and not is_expired(waitpoint, work.now)
    if not (of_current_suspension or pending) or has_outlived(waitpoint, work.now):
        raise errors.WaitpointClosed(waitpoint_id=waitpoint.waitpoint_id)


def _check_signal_limits(execution: Execution, waitpoint: Waitpoint, incoming: Incoming) -> None:
    """Raise if the execution has reached its signal limit or the waitpoint's buffer is full."""
    cap = _signal_cap(execution, incoming.max_signals_per_execution)
    received = execution.signal_count - (0 if execution.round is None else execution.round.earlier_signals)
    if cap and received >= cap:
        raise errors.SignalLimitExceeded(received=received, max_signals_per_execution=cap)
    kept, kept_max = count_by_name(waitpoint).total(), incoming.signal_maxlen or SIGNAL_STREAM_LENGTH
    if kept >= kept_max:
        raise errors.SignalLimitExceeded(
            f"{kept} unread signals are already buffered, and the limit is {kept_max}. "
            "Send the signal again after the run has read some of them.",
            kept=kept,
            signal_maxlen=kept_max,
        )


def _signal_cap(execution: Execution, requested_cap: int | None) -> int:
    """Return the execution's signal limit: the lower of the policy's and the caller's. 0 means no limit."""
    policy_cap = None if execution.policy is None else execution.policy.max_signals_per_execution
    caps = [cap for cap in (policy_cap, requested_cap) if cap is not None]
    if not caps:
        return SIGNALS_PER_EXECUTION_MAX
    return min((cap for cap in caps if cap), default=0)


def next_sequence(execution: Execution) -> int:
    """Allocate the next signal sequence number. ``execution`` must be an editable copy."""
    execution.signal_count += 1
    return execution.signal_count


def _as_buffered(sequence: int, incoming: Incoming) -> BufferedSignal:
    return BufferedSignal(
        sequence=sequence,
        signal_id=incoming.signal_id,
        signal_name=incoming.signal_name,
        source_type=incoming.source_type,
        source_identity=incoming.source_identity,
        only_for=incoming.only_for,
    )


def _evaluate_or_buffer(
    work: Work, execution: Execution, waitpoint: Waitpoint, signal: BufferedSignal
) -> SignalEffect:
    """Evaluate the signal against the current suspension, or buffer it if the waitpoint is not active."""
    if waitpoint.close_reason == MAILBOX:
        append_signal(work, waitpoint, signal)
        return SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT
    if waitpoint.state != WaitpointState.ACTIVE:
        waitpoint.buffered = (*waitpoint.buffered, signal)
        waitpoint.expires_at = None
        return SignalEffect.BUFFERED_FOR_PENDING_WAITPOINT
    suspension = current_suspension(work, execution)
    assert suspension is not None
    suspension = work.edit(suspension)
    if keeps_signals(suspension):
        waitpoint.buffered = (*waitpoint.buffered, signal)
    return apply_to_suspension(work, suspension, waitpoint, signal, resume_condition(suspension))


def record_signal(
    work: Work,
    execution: Execution,
    waitpoint: Waitpoint,
    incoming: Incoming,
    *,
    sequence: int,
    effect: SignalEffect,
) -> None:
    """Store a signal record and publish its ``delivered`` event."""
    work.add(
        Signal(
            execution_id=waitpoint.execution_id,
            sequence=sequence,
            signal_id=incoming.signal_id,
            waitpoint_id=waitpoint.waitpoint_id,
            waitpoint_key=waitpoint.waitpoint_key,
            signal_name=incoming.signal_name,
            signal_category=incoming.signal_category,
            source_type=incoming.source_type,
            source_identity=incoming.source_identity,
            target_scope=incoming.target_scope,
            accepted_at=work.now,
            effect=effect,
            payload=incoming.payload,
            payload_encoding=incoming.payload_encoding,
            correlation_id=incoming.correlation_id,
            idempotency_key=incoming.idempotency_key,
            created_at=incoming.created_at,
            last_round=execution.restart_count,
            journal_generation=execution.journal_generation,
            only_for=incoming.only_for,
        )
    )
    execution.last_mutation_at = work.now
    publish(
        work,
        execution,
        Family.SIGNAL,
        "delivered",
        signal_id=incoming.signal_id,
        signal_name=incoming.signal_name,
        waitpoint_id=waitpoint.waitpoint_id,
        source_identity=incoming.source_identity,
        sequence=sequence,
        effect=effect,
    )
