"""Opening, closing and reading waitpoints. A waitpoint is opened either before or with its suspension.

Invariants:

- A waitpoint id is used once per execution, and the records of closed waitpoints are kept.
- A waitpoint stays open until its wait ends, its execution ends, or it expires without a signal. A waitpoint
  that has accepted a signal does not expire.
- A replay that keeps the journal reopens the waitpoints published in that journal with their old tokens,
  because links with those tokens have already been sent to people.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.ids import LeaseFence
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import PENDING_WAITPOINTS_PAGE, SAFE_INTEGER_MAX
from flowfabric.contracts.states import WaitpointState
from flowfabric.contracts.suspensions import (
    CloseWaitpointArgs,
    CloseWaitpointResult,
    CreatePendingWaitpointArgs,
    CreatePendingWaitpointResult,
    KeptSignal,
    ListPendingWaitpointsArgs,
    ListPendingWaitpointsResult,
    PendingWaitpointCreated,
    PendingWaitpointInfo,
    ReadWaitpointTokenArgs,
    WaitpointBinding,
    WaitpointWasClosed,
)
from flowfabric.core.commands import ExpireWaitpointArgs, Settled
from flowfabric.core.projection import project
from flowfabric.core.questions import is_approval, may_answer, open_question
from flowfabric.core.records import (
    KEYRING_ID,
    Execution,
    Key,
    Keyring,
    Question,
    Suspension,
    Waitpoint,
    key_for,
)
from flowfabric.core.records.suspensions import Lifetime
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.journal import journal_waitpoint, journalled_waitpoint
from flowfabric.core.rules.shared.mailbox import find_mailbox
from flowfabric.core.rules.shared.mailbox_pages import signals_in
from flowfabric.core.tokens import find_key, sign_waitpoint, token_of, verifies
lazy from flowfabric.core.rules.shared.fencing import fenced
lazy from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.rules.shared.transitions import close_waitpoints
lazy from flowfabric.core.work import Work

OPEN_WAITPOINTS_MAX: Final = 256
"""The maximum number of pending or active waitpoints per execution."""

NEVER_COMMITTED: Final = "never_committed"
"""The close reason of a pending waitpoint that expired before a suspension used it."""


def keyring_key(args: object) -> tuple[Key, ...]:
    """Return the key ring's record key, for rules that sign or verify tokens."""
    return (key_for(Keyring, KEYRING_ID),)


def keyring(work: Work) -> Keyring | None:
    """Return the store's key ring, or None before the first key is seeded."""
    return work.read(Keyring, KEYRING_ID)


def find_waitpoint(work: Work, execution_id: str, waitpoint_id: str) -> Waitpoint | None:
    return work.read(Waitpoint, f"{execution_id}/{waitpoint_id}")


def is_expired(waitpoint: Waitpoint, now: int) -> bool:
    """Return whether a pending waitpoint is past its expiry time without having received a signal."""
    if waitpoint.state != WaitpointState.PENDING or waitpoint.buffered:
        return False
    return waitpoint.expires_at is not None and waitpoint.expires_at <= now


def has_outlived(waitpoint: Waitpoint, now: int) -> bool:
    """Return whether the waitpoint's lifetime is over, so that it accepts no more answers."""
    return waitpoint.lifetime is not None and waitpoint.lifetime.ends_at <= now


def _lifetime(work: Work, execution: Execution, duration_ms: int) -> Lifetime:
    return Lifetime(duration_ms, min(work.now + duration_ms, SAFE_INTEGER_MAX), execution.replay_count)


def current_lifetime(work: Work, execution: Execution, waitpoint: Waitpoint) -> Lifetime | None:
    """Return the waitpoint's lifetime, or a new one if the execution has been replayed since it began."""
    if waitpoint.lifetime is None or waitpoint.lifetime.replay_count == execution.replay_count:
        return waitpoint.lifetime
    return _lifetime(work, execution, waitpoint.lifetime.duration_ms)


def is_wait_overdue(waitpoint: Waitpoint, now: int) -> bool:
    """Return whether a handler is still suspended at the waitpoint although its wait has timed out."""
    timeout_at = waitpoint.wait.timeout_at if waitpoint.wait else None
    return waitpoint.state == WaitpointState.ACTIVE and timeout_at is not None and timeout_at < now


def open_waitpoint(work: Work, execution: Execution, waitpoint: Waitpoint) -> WaitpointToken:
    """Store a new waitpoint and return its signed token. ``execution`` must be an editable copy.

    Raises:
        WaitpointAlreadyExists: the waitpoint id has already been used.
        LimitExceeded: the execution has too many open waitpoints.
        HmacSecretNotInitialized, InvalidSecret: there is no usable signing key.
    """
    if find_waitpoint(work, waitpoint.execution_id, waitpoint.waitpoint_id) is not None:
        raise errors.WaitpointAlreadyExists(waitpoint_id=waitpoint.waitpoint_id)
    if len(execution.open_waitpoint_ids) >= OPEN_WAITPOINTS_MAX:
        raise errors.LimitExceeded(open_waitpoints=OPEN_WAITPOINTS_MAX)
    token = sign_waitpoint(keyring(work), execution.namespace, waitpoint)
    work.add(waitpoint)
    execution.open_waitpoint_ids = (*execution.open_waitpoint_ids, waitpoint.waitpoint_id)
    return token


def valid_token(work: Work, execution: Execution, waitpoint: Waitpoint) -> WaitpointToken:
    """Return the waitpoint's token, or a newly signed token if the original signing key has expired."""
    ring = keyring(work)
    key = find_key(ring, waitpoint.token_kid)
    if key is None or not verifies(key, work.now):
        return sign_waitpoint(ring, execution.namespace, work.edit(waitpoint))
    return token_of(ring, execution.namespace, waitpoint, work.now)


def store_wait_request(work: Work, waitpoint: Waitpoint, binding: WaitpointBinding, wait: Suspension) -> None:
    """Store a wait's payload schema and question on its waitpoint, which must be an editable copy."""
    waitpoint.payload_schema = binding.payload_schema or waitpoint.payload_schema
    if binding.prompt is not None and not is_approval(waitpoint):
        waitpoint.question = Question(
            namespace=wait.namespace,
            name=binding.prompt.signal_name,
            text=binding.prompt.question,
            choices=tuple((choice.label, choice.payload) for choice in binding.prompt.choices),
            asked_at=work.now if waitpoint.question is None else waitpoint.question.asked_at,
            deadline=wait.timeout_at,
        )


def find_question(work: Work, execution: Execution, name: str, person: str, at: int) -> Waitpoint | None:
    """Return the waitpoint of the open question with this name or waitpoint id, or None.

    If several questions match, choose the question that ``person`` may answer at the time ``at``.

    Raises:
        InvalidInput: the person may answer several of them, and a guess could approve the wrong request.
    """
    named = [
        (waitpoint, question)
        for waitpoint in open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
        if (question := open_question(waitpoint)) and name in (question.name, waitpoint.waitpoint_id)
    ]
    matches = [pair for pair in named if may_answer(pair[1], person, at)] or named[:1]
    if len(matches) > 1:
        ids = ", ".join(waitpoint.waitpoint_id for waitpoint, _ in matches)
        raise errors.InvalidInput(
            field="name",
            value=repr(name),
            rule=f"several open questions have it; give one id of: {ids}",
            rule_is="problem",
        )
    return matches[0][0] if matches else None


def reopen_published(work: Work, execution: Execution) -> None:
    """Reopen the closed waitpoints that were published in the journal, each for its original lifetime."""
    identities = [
        f"{execution.execution_id}/{waitpoint_id}" for waitpoint_id in execution.published_waitpoint_ids
    ]
    for waitpoint in work.read_all(Waitpoint, identities):
        if waitpoint is not None and waitpoint.state == WaitpointState.CLOSED:
            reopen_waitpoint(work, execution, waitpoint)


def reopen_waitpoint(work: Work, execution: Execution, waitpoint: Waitpoint) -> Waitpoint:
    """Make a closed waitpoint pending again, and return an editable copy. ``execution`` must be editable."""
    waitpoint = work.edit(waitpoint)
    has_waited = waitpoint.activated_at is not None
    if waitpoint.expires_at is not None:
        open_ms = waitpoint.expires_at - waitpoint.created_at
        waitpoint.expires_at = None if has_waited else min(work.now + open_ms, SAFE_INTEGER_MAX)
    waitpoint.lifetime = current_lifetime(work, execution, waitpoint)
    waitpoint.state = WaitpointState.PENDING
    waitpoint.close_reason = ""
    waitpoint.closed_at = waitpoint.suspension_id = waitpoint.activated_at = None
    waitpoint.required_signal_names = ()
    execution.open_waitpoint_ids = (*execution.open_waitpoint_ids, waitpoint.waitpoint_id)
    return waitpoint


@rule(CreatePendingWaitpointArgs, reads=keyring_key, idempotent=False)
def create_pending_waitpoint(work: Work, args: CreatePendingWaitpointArgs) -> CreatePendingWaitpointResult:
    """Open a waitpoint ahead of its suspension. Signals that arrive early are buffered at the waitpoint.

    Each journal key has one waitpoint: publishing again under the same key returns the existing waitpoint.

    Raises:
        JournalMismatch: the journal key holds a different kind of entry.
        ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: see
            ``open_waitpoint``.
    """
    execution = work.execution(args.execution_id)
    fence = LeaseFence(
        lease_id=args.lease_id, lease_epoch=args.lease_epoch, attempt_id=args.attempt_id, writes=args.writes
    )
    lease, attempt = fenced(work, execution, fence, serves_step=True)
    if attempt.attempt_index != args.attempt_index:
        raise errors.StaleLease(execution_id=args.execution_id, current_epoch=lease.epoch)
    published_id = journalled_waitpoint(work, execution, args)
    published = None if published_id is None else find_waitpoint(work, args.execution_id, published_id)
    if published is not None:
        return _created(published, token_of(keyring(work), execution.namespace, published, work.now))
    execution = work.edit(execution)
    waitpoint = Waitpoint(
        last_round=execution.restart_count,
        execution_id=args.execution_id,
        waitpoint_id=args.waitpoint_id,
        waitpoint_key=args.waitpoint_key,
        attempt_index=args.attempt_index,
        state=WaitpointState.PENDING,
        token_kid="",
        token_digest="",
        created_at=work.now,
        expires_at=min(work.now + args.expires_in_ms, SAFE_INTEGER_MAX),
        payload_schema=args.payload_schema,
        lifetime=_lifetime(work, execution, args.expires_in_ms) if args.expires_while_active else None,
    )
    token = open_waitpoint(work, execution, waitpoint)
    execution.last_mutation_at = work.now
    if args.journal_name is not None:
        journal_waitpoint(work, execution, args, token)
        published_ids = (*execution.published_waitpoint_ids, args.waitpoint_id)
        execution.published_waitpoint_ids = published_ids[-OPEN_WAITPOINTS_MAX:]
    return _created(waitpoint, token)


def _created(waitpoint: Waitpoint, token: WaitpointToken) -> PendingWaitpointCreated:
    return PendingWaitpointCreated(
        waitpoint_id=waitpoint.waitpoint_id, waitpoint_key=waitpoint.waitpoint_key, waitpoint_token=token
    )


@rule(CloseWaitpointArgs)
def close_waitpoint(work: Work, args: CloseWaitpointArgs) -> CloseWaitpointResult:
    """Close a waitpoint. Do nothing if it is already closed.

    Raises:
        WaitpointNotFound: the execution has no such waitpoint.
    """
    execution = work.execution(args.execution_id)
    waitpoint = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    if waitpoint is None:
        raise errors.WaitpointNotFound(waitpoint_id=args.waitpoint_id)
    if waitpoint.state != WaitpointState.CLOSED:
        execution = work.edit(execution)
        before = waitpoint.state
        close_waitpoints(work, execution, (args.waitpoint_id,), args.reason)
        execution.last_mutation_at = work.now
        log_action(
            work,
            "waitpoint_closed",
            execution=execution,
            old=before,
            waitpoint_id=args.waitpoint_id,
            reason=args.reason,
        )
    return WaitpointWasClosed()


@rule(
    ExpireWaitpointArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Waitpoint, args.waitpoint_identity),),
)
def expire_waitpoint(work: Work, args: ExpireWaitpointArgs) -> Settled:
    """Close a pending waitpoint that has expired. Called by a background duty."""
    waitpoint = work.read(Waitpoint, args.waitpoint_identity)
    execution = None if waitpoint is None else work.read(Execution, waitpoint.execution_id)
    if waitpoint is None or execution is None or waitpoint.state != WaitpointState.PENDING:
        return Settled(action="gone")
    if not is_expired(waitpoint, work.now):
        if waitpoint.buffered and waitpoint.expires_at is not None:
            # Earlier releases did not clear a waitpoint's expiry time when a signal arrived. Clear it now, so
            # that the background duty does not keep checking this waitpoint.
            work.edit(waitpoint).expires_at = None
        return Settled(action="kept")
    close_waitpoints(work, work.edit(execution), (waitpoint.waitpoint_id,), NEVER_COMMITTED)
    return Settled(action="expired")


def _token_keys(args: ReadWaitpointTokenArgs) -> tuple[Key, ...]:
    return key_for(Keyring, KEYRING_ID), key_for(Waitpoint, f"{args.execution_id}/{args.waitpoint_id}")


@rule(ReadWaitpointTokenArgs, reads=_token_keys)
def read_waitpoint_token(work: Work, args: ReadWaitpointTokenArgs) -> WaitpointToken | None:
    """Return the token of an open waitpoint, or None if the waitpoint is closed, expired or unknown.

    If its signing key is past its grace period or has been removed, the waitpoint gets a new token.
    """
    execution = work.execution(args.execution_id)
    waitpoint = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    if waitpoint is None or waitpoint.state == WaitpointState.CLOSED or is_expired(waitpoint, work.now):
        return None
    if has_outlived(waitpoint, work.now):
        return None
    return valid_token(work, execution, waitpoint)


@rule(ListPendingWaitpointsArgs, query=True)
def list_pending_waitpoints(work: Work, args: ListPendingWaitpointsArgs) -> ListPendingWaitpointsResult:
    """Return a page of an execution's open waitpoints. The first page also lists its mailbox signals."""
    execution = work.execution(args.execution_id)
    after = args.after or ""
    waitpoint_ids = sorted(
        waitpoint_id for waitpoint_id in execution.open_waitpoint_ids if waitpoint_id > after
    )
    shown = open_waitpoints(work, args.execution_id, waitpoint_ids)
    limit = PENDING_WAITPOINTS_PAGE if args.limit is None else args.limit
    page = shown[:limit]
    mailbox = None if after else find_mailbox(work, execution)
    unread = [] if mailbox is None else list(islice(signals_in(work, mailbox), limit))
    return ListPendingWaitpointsResult(
        entries=tuple(_info(waitpoint) for waitpoint in page),
        next_cursor=page[-1].waitpoint_id if page and len(shown) > len(page) else None,
        mailbox=msgspec.convert(unread, tuple[KeptSignal, ...], from_attributes=True),
    )


def open_waitpoints(work: Work, execution_id: str, waitpoint_ids: Iterable[str]) -> list[Waitpoint]:
    """Load the given pending or active waitpoints, omitting any that have expired."""
    records = work.read_all(Waitpoint, [f"{execution_id}/{waitpoint_id}" for waitpoint_id in waitpoint_ids])
    return [
        waitpoint for waitpoint in records if waitpoint is not None and not is_expired(waitpoint, work.now)
    ]


def _info(waitpoint: Waitpoint) -> PendingWaitpointInfo:
    return project(PendingWaitpointInfo, waitpoint, state=WaitpointState(waitpoint.state))
