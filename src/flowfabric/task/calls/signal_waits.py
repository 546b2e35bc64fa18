"""Waiting for signals in a handler.

A wait is identified in every run by its journal key, from which its waitpoint id is derived. Journal entries
are immutable, so a wait whose outcome is discarded continues under a new journal key. That happens if:

- the signal could not be decoded;
- the call was cancelled before it received the signal, which is then returned to the execution's mailbox;
- the wait timed out, and that failure is retried;
- the question that the wait shows to people has changed; see ``questions``.
"""

import logging
import uuid
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.codec import Undecodable
from flowfabric.codec.schemas import unenforceable_in
from flowfabric.contracts.branches import BranchWait
from flowfabric.contracts.conditions import ByName, ResumeCondition, Single
from flowfabric.contracts.ids import plain_text
from flowfabric.contracts.journal import JournalEntry, JournalKind
from flowfabric.contracts.limits import U32_MAX
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.suspensions import (
    FreshWaitpoint,
    Prompt,
    ResumePolicy,
    SuspendExecutionArgs,
    SuspensionReasonCode,
    UnreadableSignal,
    UsePendingWaitpoint,
    validate_suspend,
)
from flowfabric.core.journal.contract import type_misfit
from flowfabric.core.journal.journal_pointer import first_wait_id, journal_pointer
from flowfabric.core.journal.roles import WAIT_ORDINAL_STRIDE, JournalKey, Role
from flowfabric.engine.ids import new_suspension_id
from flowfabric.handlers.exceptions import mark_final
from flowfabric.reruns.branches import current_members
from flowfabric.reruns.calls import AFTER_SIGNALS
from flowfabric.task.calls.questions import Question, current_round, has_steps_since, may_hold_back
from flowfabric.task.calls.restarts import listening
from flowfabric.task.decoded import keep_payload
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.signals import (
    PublishedWaitpoint,
    ReceivedSignal,
    SignalTimeout,
    answer_schema,
    binding_for,
    has_type_changed,
    received,
    require_fit,
    require_stated_fit,
    unreadable_signal,
)
from flowfabric.task.journal.waits import Wait
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime

log = logging.getLogger("flowfabric.worker")

Binding = FreshWaitpoint | UsePendingWaitpoint


_WAITPOINT_IDS: Final = uuid.UUID("6b5f6f6d-5a0e-4f0e-9a53-0a35c4c3a7c5")


async def receive_signal(
    runtime: Runtime,
    name: str,
    *,
    timeout_ms: int | None = None,
    payload_type: Any = Any,
    waitpoint: PublishedWaitpoint | None = None,
    reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
    stated_schema: Mapping[str, Any] | None = None,
    prompt: Prompt | None = None,
) -> tuple[ReceivedSignal, tuple[int, int]]:
    """Wait as ``Task.wait_for_signal`` does. Return the signal, and its place among the run's signals."""
    journal, name = runtime.journal, plain_text(name)
    published_id = "" if waitpoint is None else waitpoint.waitpoint_id
    first = journal.next_key(
        name, fingerprint=digest_of, arguments=published_id, repetition=Repetition.ASKS_AGAIN
    )
    question = (
        None if prompt is None else Question(runtime, first, prompt, published_id, schema=stated_schema)
    )

    def binding_at(journal_key: JournalKey, schema: str = "") -> tuple[Binding, str]:
        key = f"{name}:{first[1]}"
        is_first = journal_key == (name, 0) and not (runtime.claim.generation or runtime.run.has_old_names)
        own_id = (
            first_wait_id(runtime.execution_id, name) if is_first else waitpoint_id(runtime, journal_key, key)
        )
        published = None if question and question.is_waitpoint_withdrawn else waitpoint
        return binding_for(published, own_id, key, schema, question.prompt if question else None)

    async with listening(runtime), journal.call(first) as call:
        wait = SignalWait(runtime, call, first, question)
        if question is not None:
            wait.waitpoints = (binding_at(wait.journal_key)[0],)
            await question.record(call, lambda begun: binding_at(begun)[0].waitpoint_id)
            wait = SignalWait(runtime, call, first, question)
        schema = answer_schema(payload_type, question.prompt if question else None, stated_schema)
        is_stated = stated_schema is not None or bool(question and question.prompt.choices)
        if stated_schema is not None and wait.journal_key not in journal.recorded:
            _require_enforceable(runtime, name, schema)
        unreadable: UnreadableSignal | None = None
        # The same waitpoint is reused after an invalid answer, so that its link accepts a corrected answer.
        binding, key = binding_at(wait.journal_key, schema)
        condition = Single(waitpoint_key=key, matcher=ByName(name=name))
        replaced_id = published_id if published_id and isinstance(binding, FreshWaitpoint) else None
        while wait.journal_key[1] < U32_MAX:
            entry = await wait.outcome(
                condition, (binding,), timeout_ms, reason, instead_of=unreadable, expires_with=replaced_id
            )
            for signal in entry.signals:
                runtime.leased.require_decoded(signal.payload, signal.payload_encoding)
            if question is not None and entry.signals and not entry.timed_out:
                question.require_shown()
            try:
                read = await _read(
                    runtime, call, entry, name, payload_type, schema=schema, is_stated=is_stated
                )
            except SignalTimeout as error:
                wait.fail(error, entry)
                raise
            except Undecodable as error:
                log.warning("the invalid answer to %r is set aside, and the wait continues: %s", name, error)
                unreadable = unreadable_signal(entry, error)
            else:
                return read, place_of(entry)
            wait.journal_key = first[0], wait.journal_key[1] + WAIT_ORDINAL_STRIDE
        raise errors.LimitExceeded(signal=name, answers_of_another_type=U32_MAX // WAIT_ORDINAL_STRIDE)


async def suspend(
    runtime: Runtime,
    name: str,
    condition: ResumeCondition,
    waitpoints: tuple[Binding, ...],
    *,
    timeout_ms: int | None,
    timeout_behavior: TimeoutBehavior,
    resume_policy: ResumePolicy | None,
    reason: SuspensionReasonCode,
) -> tuple[ResumeSignal, ...]:
    """Implement ``Task.suspend``."""
    journal = runtime.journal
    first = journal.next_key(name)
    async with listening(runtime), journal.call(first) as call:
        wait = SignalWait(runtime, call, first)
        if journal.find(wait.journal_key, Role.WAIT) is None:
            command = SuspendExecutionArgs(
                **journal.work,
                suspension_id=new_suspension_id(),
                waitpoints=waitpoints,
                resume_condition=condition,
                resume_policy=resume_policy or ResumePolicy(),
                reason_code=reason,
                timeout_at=None if timeout_ms is None else await journal.now() + timeout_ms,
                timeout_behavior=timeout_behavior,
                continuation_metadata_pointer=journal_pointer(
                    JournalKind.WAIT, wait.journal_key[1], first[0]
                ),
            )
            validate_suspend(command)
            if resume_policy is None and timeout_behavior is TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL:
                waitpoints = await _lasting(runtime, wait, waitpoints)
            else:
                # A resume policy or a special timeout behaviour applies to the whole execution, so this wait
                # cannot share a suspension with other waits.
                await runtime.begin(is_wait=True)
                await runtime.waits.until_over(Wait(command=command))
                await journal.read_again()
        entry = await wait.outcome(condition, waitpoints, timeout_ms, reason)
        if entry.signals and not entry.timed_out:
            note_read(runtime, place_of(entry))
        return entry.signals


async def _lasting(
    runtime: Runtime, wait: SignalWait, waitpoints: tuple[Binding, ...]
) -> tuple[Binding, ...]:
    """Return the waitpoints with their ids from the first run, since each run may generate new ids."""
    journal, journal_key = runtime.journal, attachment_key(wait.journal_key, Role.WAITPOINT_IDS, 0)
    ids = [waitpoint.waitpoint_id for waitpoint in waitpoints]
    if runtime.run.has_old_names:
        ids = [
            waitpoint_id(runtime, wait.journal_key, getattr(waitpoint, "waitpoint_key", ""))
            for waitpoint in waitpoints
        ]
    elif any(isinstance(waitpoint, FreshWaitpoint) for waitpoint in waitpoints):
        if journal_key not in journal.recorded:
            await runtime.begin(is_wait=True)
            await journal.record_marker(journal_key, Role.WAITPOINT_IDS, ids)
        recorded: list[str] = journal.value_of(journal.recorded[journal_key], list[str])
        ids[: len(recorded)] = recorded
    return tuple(
        replace(waitpoint, waitpoint_id=own_id) if isinstance(waitpoint, FreshWaitpoint) else waitpoint
        for waitpoint, own_id in zip(waitpoints, ids, strict=False)
    )


def waitpoint_id(runtime: Runtime, journal_key: JournalKey, key: str) -> str:
    """Return the id of a wait's waitpoint, which is the same in every run."""
    return str(uuid.uuid5(_WAITPOINT_IDS, f"{runtime.idempotency_key}/{journal_key}/{key}"))


def place_of(entry: JournalEntry) -> tuple[int, int]:
    """Return the time and the number of the latest signal that a wait has received."""
    return max((signal.accepted_at, signal.sequence) for signal in entry.signals)


def note_end(call: JournalCall, entry: JournalEntry) -> None:
    """Set a wait's end time from its journal entry, so that the wait can be ordered among other events."""
    call.ended_at(*(place_of(entry) if entry.signals else (entry.recorded_at, AFTER_SIGNALS)))


def note_read(runtime: Runtime, place: tuple[int, int]) -> None:
    """Note that the handler has read a signal, so that an older stop does not end later work."""
    if not runtime.journal.branch().is_in_step:  # A re-run does not enter a recorded step.
        runtime.last_signal = max(place, runtime.last_signal or place)


class SignalWait:
    """One call that waits for signals.

    Attributes:
        journal_key: the journal key at which the outcome is recorded.
        waitpoints: the waitpoints that receive the signals.
    """

    def __init__(
        self, runtime: Runtime, call: JournalCall, first: JournalKey, question: Question | None = None
    ) -> None:
        self._runtime, self._journal, self._call, self._question = runtime, runtime.journal, call, question
        first = first if question is None else question.journal_key
        self.journal_key, rounds = current_round(self._journal, first)
        self._deadline_key = attachment_key(first, Role.DEADLINE, rounds)
        self._is_repeated = rounds > 0
        self.waitpoints: tuple[Binding, ...] = ()
        self._has_lost = any(member.has_lost for member in current_members())
        call.on_cancel = self._give_up

    async def outcome(
        self,
        condition: ResumeCondition,
        waitpoints: tuple[Binding, ...],
        timeout_ms: int | None,
        reason: SuspensionReasonCode,
        *,
        instead_of: UnreadableSignal | None = None,
        expires_with: str | None = None,
    ) -> JournalEntry:
        """Wait for the journal entry that ends the wait. The handler may be suspended meanwhile."""
        journal, self.waitpoints = self._journal, waitpoints
        published = {
            waitpoint.waitpoint_id for waitpoint in waitpoints if isinstance(waitpoint, UsePendingWaitpoint)
        }
        if self._is_repeated:
            self._runtime.reopened.update(published)
        entry = (
            self._question.find(self.journal_key)
            if self._question
            else journal.find(self.journal_key, Role.WAIT)
        )
        if entry is None:
            await self._runtime.begin(is_wait=True)
            deadline = journal.recorded.get(self._deadline_key)
            timeout_at = None
            if timeout_ms is not None:
                timeout_at = await journal.now() + timeout_ms if deadline is None else deadline.wake_at
            signals = BranchWait(
                name=self.journal_key[0],
                ordinal=self.journal_key[1],
                waitpoints=waitpoints,
                resume_condition=condition,
                timeout_at=timeout_at,
                instead_of=instead_of,
                expires_with=expires_with,
                reopens=not published.isdisjoint(self._runtime.reopened),
            )
            unrecorded = self._deadline_key if deadline is None else None
            entry = await self._runtime.waits.until_over(
                Wait(signals=signals, deadline_key=unrecorded, reason=reason)
            )
            assert entry is not None
        note_end(self._call, entry)
        if entry.expiry_count > 1 and not self._is_repeated:
            # Another timeout at once would make a loop of reminders spin.
            error = errors.PendingWaitpointExpired(waitpoint_id=waitpoints[0].waitpoint_id)
            self.fail(error, entry)
            raise error
        return entry

    def fail(self, error: Exception, entry: JournalEntry) -> None:
        """Fail the call for a timeout. A retry waits again, but only a replay renews an expired waitpoint."""
        if entry.expiry_count:
            mark_final(error)
        marker = attachment_key(self.journal_key, Role.RESTART, 0)
        self._call.fails_again(error, marker, entry.recorded_at, role=Role.RESTART)

    def _give_up(self) -> None:
        """Close the waitpoints of a cancelled wait.

        A signal that the wait has already received is returned to the mailbox for the next wait.
        """
        gate_log, waits = self._call.log, self._runtime.waits
        assert gate_log is not None
        gate_log.given_up += [
            waitpoint.waitpoint_id for waitpoint in self.waitpoints if isinstance(waitpoint, FreshWaitpoint)
        ]
        # If the journal shows that this branch lost its race, the signal was already returned to the mailbox
        # when the race's end was recorded.
        if not self._has_lost and (waits.asking.locked() or self.journal_key in self._journal.recorded):
            gate_log.cleanups.append(self._return_signals)

    async def _return_signals(self) -> None:
        async with self._runtime.waits.asking:
            entry = self._journal.recorded.get(self.journal_key)
        if entry is not None and entry.signals and not entry.timed_out:
            unused = tuple(signal.sequence for signal in entry.signals)
            await self._journal.record_marker(
                attachment_key(self.journal_key, Role.RESTART, 0), Role.RESTART, unused_signals=unused
            )
            self._runtime.reopened.update(waitpoint.waitpoint_id for waitpoint in self.waitpoints)


def _require_enforceable(runtime: Runtime, name: str, schema: str) -> None:
    """Hold the run back before it opens a wait whose schema states more than can be checked."""
    if (keywords := unenforceable_in(schema)) and may_hold_back(runtime.claim):
        runtime.leased.lease.hold_back(
            f"the schema of {name!r} cannot be enforced, because of {keywords}. Correct or remove that part, "
            "or check it with a `payload_type`. Begin the name of an annotation of your own with `x-`",
            if_waived="the wait opens, and accepts answers that break this part of its schema",
        )


async def _read(
    runtime: Runtime,
    call: JournalCall,
    entry: JournalEntry,
    name: str,
    payload_type: Any,
    *,
    schema: str,
    is_stated: bool,
) -> ReceivedSignal:
    """Return the signal that ended a wait. ``is_stated`` says that ``schema`` is not that of the type.

    Raises:
        SignalTimeout: no signal arrived in time.
        Undecodable: the signal is invalid, and must be set aside.
    """
    try:
        if not call.was_acted_on(entry):
            require_stated_fit(entry, schema if is_stated else "", payload_type)
    except Undecodable:
        # Within a step, only the later steps show that an earlier run has accepted the answer.
        was_set_aside = (entry.name, entry.ordinal + WAIT_ORDINAL_STRIDE) in runtime.journal.recorded
        if was_set_aside or not (call.branch.is_in_step and has_steps_since(runtime.journal, call, entry)):
            raise
    try:
        if runtime.leased.has_codecs and not is_stated:
            require_fit(entry, schema)
        return await _kept(runtime, call, entry, received(entry, name, payload_type), payload_type)
    except Undecodable as error:
        if call.was_acted_on(entry):
            with suppress(Undecodable):
                accepted = received(entry, name, payload_type, was_accepted=True)
                return await _kept(runtime, call, entry, accepted, payload_type)
        if has_type_changed(entry, schema):
            runtime.leased.hold_back(
                type_misfit(f"the answer to {name!r} does not fit its type any more: {error}")
            )
        raise


async def _kept(
    runtime: Runtime, call: JournalCall, entry: JournalEntry, signal: ReceivedSignal, payload_type: Any
) -> ReceivedSignal:
    """Return a received signal whose payload has the fields that it had in the first run."""
    is_new = not call.was_acted_on(entry)
    payload = await keep_payload(runtime, entry.signals[-1], signal.payload, payload_type, is_new=is_new)
    runtime.matcher.note_received(payload, payload_type)
    return replace(signal, payload=payload)
