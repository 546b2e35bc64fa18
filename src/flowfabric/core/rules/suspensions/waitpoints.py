"""Waitpoints: opening them before and with a suspension, closing them, and reading about them.

The rules this module keeps:

- A waitpoint id is used once per execution, and the records of closed waitpoints stay.
- A waitpoint is open until its wait is over, its execution has ended, or its time is over without a
  signal: what has been accepted does not expire.
- A replay that keeps the journal opens the waitpoints again that the journal has handed out, under
  their old tokens: the links are with people already.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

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
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.journal import journal_waitpoint, journalled_waitpoint
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.mailbox import find_mailbox
from flowfabric.core.rules.shared.operator_log import log_act
from flowfabric.core.rules.shared.transitions import close_waitpoints
from flowfabric.core.tokens import find_key, sign_waitpoint, token_of, verifies

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.core.work import Work

OPEN_WAITPOINTS_MAX: Final = 256
"""How many waitpoints of one execution may be pending or active at once."""

NEVER_COMMITTED: Final = "never_committed"
"""Why a pending waitpoint is closed that no suspension has used in its time."""


def keyring_key(args: object) -> tuple[Key, ...]:
    """The key of the key ring, for rules that sign or verify."""
    return (key_for(Keyring, KEYRING_ID),)


def keyring(work: Work) -> Keyring | None:
    """The store's key ring, or None before the first key is seeded."""
    return work.read(Keyring, KEYRING_ID)


def find_waitpoint(work: Work, execution_id: str, waitpoint_id: str) -> Waitpoint | None:
    """The waitpoint of this execution with this id."""
    return work.read(Waitpoint, f"{execution_id}/{waitpoint_id}")


def is_expired(waitpoint: Waitpoint, now: int) -> bool:
    """True for a pending waitpoint that nobody has answered in its time, whether or not it is closed yet."""
    if waitpoint.state != WaitpointState.PENDING or waitpoint.buffered:
        return False
    return waitpoint.expires_at is not None and waitpoint.expires_at <= now


def open_waitpoint(work: Work, execution: Execution, waitpoint: Waitpoint) -> WaitpointToken:
    """Sign a new waitpoint and add it. The execution must be a copy that may be changed.

    Raises:
        WaitpointAlreadyExists: the id has been used.
        LimitExceeded: too many waitpoints are open.
        HmacSecretNotInitialized, InvalidSecret: nothing can be signed.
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
    """The waitpoint's token; a new one if the key of the old one verifies nothing any more."""
    ring = keyring(work)
    key = find_key(ring, waitpoint.token_kid)
    if key is None or not verifies(key, work.now):
        return sign_waitpoint(ring, execution.namespace, work.edit(waitpoint))
    return token_of(ring, execution.namespace, waitpoint, work.now)


def ask_at(work: Work, waitpoint: Waitpoint, binding: WaitpointBinding, wait: Suspension) -> None:
    """Store what a wait asks for on its waitpoint, which must be a copy that may be changed."""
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


def find_question(work: Work, execution: Execution, name: str, person: str) -> Waitpoint | None:
    """The open question with this name or waitpoint id; of several, the one that the person may answer.

    Raises:
        InvalidInput: they may answer several, and a guess could approve the wrong thing.
    """
    named = [
        (waitpoint, question)
        for waitpoint in open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
        if (question := open_question(waitpoint)) and name in (question.name, waitpoint.waitpoint_id)
    ]
    found = [pair for pair in named if may_answer(pair[1], person, work.now)] or named[:1]
    if len(found) > 1:
        ids = ", ".join(waitpoint.waitpoint_id for waitpoint, _ in found)
        raise errors.InvalidInput(
            field="name", value=repr(name), rule=f"several open questions have it; give one id of: {ids}"
        )
    return found[0][0] if found else None


def reopen_published(work: Work, execution: Execution) -> None:
    """Open the waitpoints again that the journal has handed out, for as long as they were open at first."""
    identities = [f"{execution.execution_id}/{found}" for found in execution.published_waitpoint_ids]
    for waitpoint in work.read_all(Waitpoint, identities):
        if waitpoint is not None and waitpoint.state == WaitpointState.CLOSED:
            open_again(work, execution, waitpoint)


def open_again(work: Work, execution: Execution, waitpoint: Waitpoint) -> Waitpoint:
    """Let a closed waitpoint wait for its suspension as on the first day. Both may be changed."""
    waitpoint = work.edit(waitpoint)
    has_waited = waitpoint.activated_at is not None
    if waitpoint.expires_at is not None:
        open_ms = waitpoint.expires_at - waitpoint.created_at
        waitpoint.expires_at = None if has_waited else min(work.now + open_ms, SAFE_INTEGER_MAX)
    waitpoint.state = WaitpointState.PENDING
    waitpoint.close_reason = ""
    waitpoint.closed_at = waitpoint.suspension_id = waitpoint.activated_at = None
    waitpoint.required_signal_names = ()
    execution.open_waitpoint_ids = (*execution.open_waitpoint_ids, waitpoint.waitpoint_id)
    return waitpoint


@rule(CreatePendingWaitpointArgs, reads=keyring_key, idempotent=False)
def create_pending_waitpoint(work: Work, args: CreatePendingWaitpointArgs) -> CreatePendingWaitpointResult:
    """Open a waitpoint ahead of its suspension. Signals that come early are kept for it.

    A place in the journal has one waitpoint: whoever publishes there again gets the first.

    Raises:
        JournalMismatch: the place in the journal is taken by something else.
        ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not own the attempt.
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: see
            ``open_waitpoint``.
    """
    execution = work.execution(args.execution_id)
    fence = LeaseFence(lease_id=args.lease_id, lease_epoch=args.lease_epoch, attempt_id=args.attempt_id)
    lease, attempt = fenced(work, execution, fence)
    if attempt.attempt_index != args.attempt_index:
        raise errors.StaleLease(execution_id=args.execution_id, current_epoch=lease.epoch)
    published_id = journalled_waitpoint(work, execution, args)
    published = None if published_id is None else find_waitpoint(work, args.execution_id, published_id)
    if published is not None:
        return _created(published, token_of(keyring(work), execution.namespace, published, work.now))
    execution = work.edit(execution)
    waitpoint = Waitpoint(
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
    """Close a waitpoint for good. Closing a closed one changes nothing.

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
        log_act(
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
    """Close a pending waitpoint whose time is over; the scanner's half of creating one."""
    waitpoint = work.read(Waitpoint, args.waitpoint_identity)
    execution = None if waitpoint is None else work.read(Execution, waitpoint.execution_id)
    if waitpoint is None or execution is None or waitpoint.state != WaitpointState.PENDING:
        return Settled(action="gone")
    if not is_expired(waitpoint, work.now):
        if waitpoint.buffered and waitpoint.expires_at is not None:
            # Programs that let answers expire have left it; without it, nobody looks here again.
            work.edit(waitpoint).expires_at = None
        return Settled(action="kept")
    close_waitpoints(work, work.edit(execution), (waitpoint.waitpoint_id,), NEVER_COMMITTED)
    return Settled(action="expired")


def _token_keys(args: ReadWaitpointTokenArgs) -> tuple[Key, ...]:
    return key_for(Keyring, KEYRING_ID), key_for(Waitpoint, f"{args.execution_id}/{args.waitpoint_id}")


@rule(ReadWaitpointTokenArgs, query=True, reads=_token_keys)
def read_waitpoint_token(work: Work, args: ReadWaitpointTokenArgs) -> WaitpointToken | None:
    """The token of an open waitpoint; None when it is closed or unknown.

    Raises:
        TokenExpired: the key that signed it is past its grace or has been removed.
    """
    execution = work.execution(args.execution_id)
    waitpoint = find_waitpoint(work, args.execution_id, args.waitpoint_id)
    if waitpoint is None or waitpoint.state == WaitpointState.CLOSED or is_expired(waitpoint, work.now):
        return None
    return token_of(keyring(work), execution.namespace, waitpoint, work.now)


@rule(ListPendingWaitpointsArgs, query=True)
def list_pending_waitpoints(work: Work, args: ListPendingWaitpointsArgs) -> ListPendingWaitpointsResult:
    """A page of the pending and active waitpoints of an execution, and what lies in its mailbox."""
    execution = work.execution(args.execution_id)
    after = args.after or ""
    waitpoint_ids = sorted(found for found in execution.open_waitpoint_ids if found > after)
    shown = open_waitpoints(work, args.execution_id, waitpoint_ids)
    limit = PENDING_WAITPOINTS_PAGE if args.limit is None else args.limit
    page = shown[:limit]
    mailbox = None if after else find_mailbox(work, execution)
    return ListPendingWaitpointsResult(
        entries=tuple(_info(waitpoint) for waitpoint in page),
        next_cursor=page[-1].waitpoint_id if page and len(shown) > len(page) else None,
        mailbox=()
        if mailbox is None
        else tuple(msgspec.convert(mailbox.buffered[:limit], tuple[KeptSignal, ...], from_attributes=True)),
    )


def open_waitpoints(work: Work, execution_id: str, waitpoint_ids: Iterable[str]) -> list[Waitpoint]:
    """Those of some pending or active waitpoints whose time is not over."""
    found = work.read_all(Waitpoint, [f"{execution_id}/{waitpoint_id}" for waitpoint_id in waitpoint_ids])
    return [waitpoint for waitpoint in found if waitpoint is not None and not is_expired(waitpoint, work.now)]


def _info(waitpoint: Waitpoint) -> PendingWaitpointInfo:
    return project(PendingWaitpointInfo, waitpoint, state=WaitpointState(waitpoint.state))
