"""Waiting for an approval.

The engine counts the answers and journals the decision. Until then, the handler runs only to send
notifications. Their schedule is computed from the time at which the question was asked. Each notification is
sent by a step, so a re-run does not send it again.
"""

import asyncio
import inspect
import json
import logging
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.client.approvals import Answer, Approval, ApprovalRequest, Decision
from flowfabric.client.links import PUBLIC_URL, make_link
from flowfabric.codec import Undecodable, decode_accepted, decode_value, require_type
from flowfabric.codec.schemas import payload_schema
from flowfabric.contracts.branches import BranchWait
from flowfabric.contracts.check import check
from flowfabric.contracts.conditions import ByName, Single
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.ids import plain_text
from flowfabric.contracts.journal import FORMAT_4, JournalEntry
from flowfabric.contracts.limits import BRANCH_WAITS_MAX
from flowfabric.contracts.questions import ApprovalRequested, ApprovalTerms, RequestApprovalArgs
from flowfabric.contracts.suspensions import Choice, FreshWaitpoint, Prompt, SuspensionReasonCode
from flowfabric.core.call_secrets import masked_text, secret_names
from flowfabric.core.journal.contract import type_misfit
from flowfabric.core.journal.roles import WAIT_ORDINAL_STRIDE, Role
from flowfabric.core.payloads.payload_edits import with_value_labels_of
from flowfabric.core.payloads.payload_marks import without_value_labels
from flowfabric.core.question_texts import question_text
from flowfabric.reruns.branches import Branch, active_branch, step_path
from flowfabric.settings import variable
from flowfabric.task.calls.call_questions import CallQuestion, question_about
from flowfabric.task.calls.questions import Question, Subject, current_round
from flowfabric.task.calls.signal_waits import note_end, note_read, place_of, waitpoint_id
from flowfabric.task.calls.steps import run_step
from flowfabric.task.calls.tries import Invoke
from flowfabric.task.decoded import keep_payload
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.signals import (
    SignalTimeout,
    has_type_changed,
    unreadable_signal,
)
from flowfabric.task.journal.slips import Slip
from flowfabric.task.journal.step_options import StepOptions
from flowfabric.task.journal.waits import Wait, enclosing_groups
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime
from flowfabric.task.step_definitions import declared_call
from flowfabric.util.arguments import milliseconds, names
from flowfabric.util.blocks import transparent_context
lazy from flowfabric.task.options import ApprovalKwargs

log = logging.getLogger("flowfabric.worker")


REMINDERS_MAX: Final = 500
"""The maximum number of reminders per approval.

The number is limited because each reminder lengthens the journal, which every re-run reads.
"""


class ApprovalWait:
    """The state of one call of ``Task.wait_for_approval``. See that method for the arguments.

    With ``call``, the approval is about the arguments of a call; see ``Task.approve_call``.
    ``describes_call`` says that the question only renders those arguments.
    """

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        *,
        question: str = "",
        of: Iterable[str] = (),
        quorum: int = 1,
        payload_type: Any = Approval,
        timeout: timedelta | float | None = None,
        notify: Callable[[ApprovalRequest], object] | None = None,
        remind_every: timedelta | float | None = None,
        escalate_after: timedelta | float | None = None,
        escalate_to: Iterable[str] = (),
        call: CallQuestion | None = None,
        describes_call: bool = False,
    ) -> None:
        if notify is not None and not callable(notify):
            raise TypeError(f"notify must be a function that takes an ApprovalRequest, not {notify!r}")
        schema = _answer_schema(payload_type, name)
        terms = ApprovalTerms(
            of=names(of, "of"),
            quorum=quorum,
            timeout_ms=milliseconds(timeout, "timeout"),
            escalate_after_ms=milliseconds(escalate_after, "escalate_after"),
            escalate_to=names(escalate_to, "escalate_to"),
        )
        self._runtime = runtime
        self._payload_type = payload_type
        self._notify = notify
        self._remind_every_ms = milliseconds(remind_every, "remind_every", may_be_zero=False)
        arguments = None if call is None else without_value_labels(call.data)
        name, asked = plain_text(name), (terms.of, quorum, question, arguments)
        self._first = runtime.journal.next_key(
            name, fingerprint=digest_of, arguments=asked, repetition=Repetition.ASKS_AGAIN
        )
        self._name, self._terms, self._call = name, terms, call
        self._schema = schema if call is None else call.answer_schema(schema)
        # The arguments are recorded as a choice, so that other arguments make another question.
        choices = () if arguments is None else (Choice(label="arguments", payload=arguments.decode()),)
        subject = Subject.TEXT
        if call is not None:
            subject = Subject.ARGUMENTS if describes_call else Subject.TEXT_AND_ARGUMENTS
        prompt = Prompt(signal_name=name, question=question, choices=choices)
        self._question = Question(runtime, self._first, prompt, subject=subject)
        if call is not None and self._question.has_new_choices:
            call.require_valid(name)
        self._edit: tuple[bytes, bytes] | None = None
        """The edited arguments as they were sent, and with the marks of their unchanged parts."""
        self._keeps_marks = True
        self._notified: set[tuple[str, int, int]] = set()
        self._set_aside: Counter[str] = Counter()
        """The number of invalid answers from each person.

        A person is asked again after each invalid answer.
        """
        self._prepare_request()

    def _prepare_request(self) -> None:
        """Set the journal key, the waitpoint and the request for the current question."""
        runtime, name = self._runtime, self._name
        self._journal_key, _ = current_round(runtime.journal, self._question.journal_key)
        self._waitpoint = FreshWaitpoint(
            waitpoint_id=waitpoint_id(runtime, self._journal_key, name), waitpoint_key=name
        )
        earlier = range(self._first[1], self._journal_key[1], WAIT_ORDINAL_STRIDE)[-BRANCH_WAITS_MAX:]
        self._request = RequestApprovalArgs(
            **runtime.journal.work,
            waitpoint_id=self._waitpoint.waitpoint_id,
            name=name,
            question=self._question.prompt.question,
            terms=self._terms,
            payload_schema=self._schema,
            journal_name=self._journal_key[0],
            journal_ordinal=self._journal_key[1],
            groups=(self._waitpoint.waitpoint_id, *enclosing_groups()),
            arguments="" if self._call is None else self._call.shown,
            editable=self._call is not None and self._call.editable,
            replaces=tuple(waitpoint_id(runtime, (self._first[0], ordinal), name) for ordinal in earlier),
        )

    async def decision(self, options: StepOptions, invoke: Invoke | None = None) -> Decision:
        """Wait for the decision.

        ``notify`` runs in steps with these options. A sync handler passes ``invoke`` to run it in its thread.
        """
        journal = self._runtime.journal

        send = self._notify
        if send is not None and (declared := declared_call(partial(send), options)) is not None:
            send, options = declared.call, declared.options

        def notify(request: ApprovalRequest) -> Awaitable[None] | None:
            assert send is not None
            return _discard(sending) if inspect.isawaitable(sending := send(request)) else None

        async with journal.call(self._first) as call:
            assert call.log is not None
            call.on_cancel = partial(self._give_up, call)
            # If `notify` raises, the whole wait for the approval fails. When a rollback re-runs the handler,
            # that stored failure is raised again, unless a later attempt has received the decision.
            call.on_handled = self._withdraw
            is_outdated = journal.repeats_failures and self._journal_key in journal.recorded
            await call.raise_stored_failure(None if is_outdated else self._notify)
            if self._journal_key not in journal.recorded:
                check(self._request)
                if self._notify is not None and not (self._terms.of or self._terms.escalate_to):
                    reason = (
                        f"the approval {self._name!r} names nobody, so `notify` would never be called. Pass "
                        "`of`, or send the notification in a step"
                    )
                    journal.refuse_call(Slip(reason, "the question opens, and nobody is notified"))
            await self._question.record(call, lambda _: self._waitpoint.waitpoint_id)
            for recorded in self._question.prompt.choices:
                asked = recorded.payload.encode()
                marked = None if self._call is None else with_value_labels_of(self._call.data, asked)
                await self._settle_arguments(asked, marked)
            self._prepare_request()
            while not isinstance(due := await self._advance(call), Decision):
                for request in due:
                    with self._notifying():
                        journal_key = journal.next_key(self._step_name(request))
                        await run_step(
                            self._runtime,
                            journal_key,
                            partial(notify, request),
                            options,
                            invoke=invoke,
                            may_vary=True,
                        )
            if self._edit is not None:
                await self._settle_arguments(*self._edit)
            return due

    async def _settle_arguments(self, data: bytes, marked: bytes | None = None) -> None:
        """Set the call's arguments to the effective form of ``marked``, or else of ``data``.

        That form is recorded if it differs from ``data``, because a default factory may give a new value in
        each run.
        """
        journal, call = self._runtime.journal, self._call
        if call is None:
            return
        marker, call.data = attachment_key(self._first, Role.ARGUMENTS, zlib.crc32(data)), marked or data
        if (entry := journal.recorded.get(marker)) is not None:
            call.data = journal.value_of(entry, bytes)
            return
        effective = call.effective()
        if without_value_labels(effective) != data and not journal.compensations.replaying():
            await journal.record_marker(marker, Role.ARGUMENTS, effective)
            call.data = effective

    def _step_name(self, request: ApprovalRequest) -> str:
        """Return the name of the step that sends a notification.

        In a forked execution, the name includes the execution id. A fork has its own answer links, so the
        approvers must be notified again.
        """
        verb = f"reminder {request.reminder} to" if request.reminder else "ask"
        fork = f" about {self._runtime.execution_id}" if FORKED_FROM_TAG in self._runtime.tags else ""
        again = f" after answer {count}" if (count := self._set_aside[request.person]) else ""
        return f"{verb} {request.person}{again}{fork}"

    @transparent_context
    def _notifying(self) -> Generator[None]:
        """Enter a branch in which notifications are journalled as steps inside the approval."""
        journal = self._runtime.journal
        branch = Branch(journal.run, step_path(*self._journal_key), asyncio.current_task(), journal.branch())
        branch.is_in_step = True
        token = active_branch.set(branch)
        try:
            yield
        finally:
            active_branch.reset(token)

    def _give_up(self, call: JournalCall) -> None:
        assert call.log is not None
        call.log.given_up.append(self._request.waitpoint_id)

    async def _withdraw(self) -> None:
        """Withdraw the approval request after the handler has caught an exception from ``notify``."""
        journal = self._runtime.journal
        marker = attachment_key(self._first, Role.CLEANUP, journal.count(self._first, Role.RETRY))
        await journal.record_marker(marker, Role.CLEANUP, given_up=(self._request.waitpoint_id,))

    async def _advance(self, call: JournalCall) -> Decision | list[ApprovalRequest]:
        """Wait until the approval is decided or notifications are due.

        Return the decision, or the notifications that are due.
        """
        runtime = self._runtime
        while True:
            journal_key = self._request.journal_name, self._request.journal_ordinal
            entry = self._question.find(journal_key)
            if entry is None:
                await runtime.begin(is_wait=True)
                requested = await runtime.leased.execute(replace(self._request, fence=runtime.claim.fence))
                if due := self._due_requests(requested):
                    return due
                entry = await runtime.waits.until_over(self._wait(requested))
            if entry is None:
                continue
            note_end(call, entry)
            if entry.timed_out or not entry.signals:
                error = SignalTimeout(f"the approval {self._request.name!r} was not decided in time")
                call.on_handled = None
                call.fails_again(
                    error, attachment_key(journal_key, Role.RESTART, 0), entry.recorded_at, role=Role.RESTART
                )
                raise error
            if (decision := self._read(call, entry)) is not None:
                self._question.require_shown()
                note_read(runtime, place_of(entry))
                is_new, kind = not call.was_acted_on(entry), self._payload_type
                answers = [
                    Answer(
                        answer.by, await keep_payload(runtime, signal, answer.payload, kind, is_new=is_new)
                    )
                    for signal, answer in zip(entry.signals, decision.answers, strict=True)
                ]
                return Decision(all(_approves(answer.payload) for answer in answers), answers)

    def _due_requests(self, requested: ApprovalRequested) -> list[ApprovalRequest]:
        """Return the latest due notification for each person who has not answered.

        Reminders that were missed during an outage are skipped.
        """
        if self._notify is None:
            return []
        secrets = secret_names(self._schema)
        terms, text, due = requested.terms, masked_text(requested.question, secrets), []
        if edited := masked_text(requested.edited, secrets):
            text += f"\nAn approver has edited the arguments. {question_text(self._name, edited)}"
        for person in requested.missing:
            joined_after_ms = 0 if person in terms.of else terms.escalate_after_ms or 0
            reminder = self._reminders(requested.now_ms - requested.asked_at) - self._reminders(
                joined_after_ms
            )
            if (notification := (person, reminder, self._set_aside[person])) not in self._notified:
                self._notified.add(notification)
                due.append(ApprovalRequest(person, text, self._link(requested, person), reminder))
        return due

    def _reminders(self, elapsed_ms: int) -> int:
        return min(elapsed_ms // self._remind_every_ms, REMINDERS_MAX) if self._remind_every_ms else 0

    def _link(self, requested: ApprovalRequested, person: str) -> str:
        if not variable(PUBLIC_URL):
            return ""
        request, token = self._request, requested.waitpoint_token.value
        return make_link(request.execution_id, request.waitpoint_id, token, name=request.name, person=person)

    def _wait(self, requested: ApprovalRequested) -> Wait:
        """Build a ``Wait`` that ends at the decision, the deadline or the next notification's due time."""
        request, terms, asked_at = self._request, requested.terms, requested.asked_at
        elapsed_ms = requested.now_ms - asked_at
        upcoming_ms = []
        if terms.escalate_after_ms is not None and terms.escalate_after_ms > elapsed_ms:
            upcoming_ms.append(terms.escalate_after_ms)
        if self._remind_every_ms and requested.missing and self._reminders(elapsed_ms) < REMINDERS_MAX:
            upcoming_ms.append((self._reminders(elapsed_ms) + 1) * self._remind_every_ms)
        return Wait(
            wake_at=asked_at + min(upcoming_ms) if upcoming_ms and self._notify else None,
            signals=BranchWait(
                name=request.journal_name,
                ordinal=request.journal_ordinal,
                waitpoints=(self._waitpoint,),
                groups=(request.waitpoint_id,),
                resume_condition=Single(waitpoint_key=request.name, matcher=ByName(name=request.name)),
                timeout_at=None if terms.timeout_ms is None else asked_at + terms.timeout_ms,
            ),
            reason=SuspensionReasonCode.WAITING_FOR_APPROVAL,
            may_end_early=True,
        )

    def _read(self, call: JournalCall, entry: JournalEntry) -> Decision | None:
        """Return the decision in a journal entry, or None if the wait must continue.

        The wait continues if an answer matched the JSON Schema but fails the validation of ``payload_type``.
        """
        request = self._request
        ordinal = request.journal_ordinal + WAIT_ORDINAL_STRIDE
        # Earlier releases discarded a refusal with invalid fields and kept waiting. If the journal has a
        # later decision, the handler may have acted on that decision, so the refusal must not be accepted
        # now.
        is_last_round = (request.journal_name, ordinal) not in self._runtime.journal.recorded
        answers, unreadable = [], []
        edits: list[tuple[bytes, bytes]] = []
        # Earlier releases used an edit as it was sent, and a re-run must see what they saw.
        self._keeps_marks = self._runtime.claim.journal_format >= FORMAT_4 or not call.was_acted_on(entry)
        for signal in entry.signals:
            try:
                payload = self._decode(signal.payload or b"", edits, was_accepted=False)
                answers.append(Answer(signal.source_identity, payload))
            except Undecodable as error:
                if call.was_acted_on(entry):
                    with suppress(Undecodable):
                        payload = self._decode(signal.payload or b"", edits, was_accepted=True)
                        answers.append(Answer(signal.source_identity, payload))
                        continue
                alone = replace(entry, signals=(signal,))
                if has_type_changed(alone, request.payload_schema):
                    self._runtime.leased.hold_back(
                        type_misfit(f"an answer to {request.name!r} no longer fits its type: {error}")
                    )
                if is_last_round and (refusal := self._as_refusal(signal.payload or b"")) is not None:
                    log.warning(
                        "a refusal of %r is accepted although its fields are invalid: %s", request.name, error
                    )
                    answers.append(Answer(signal.source_identity, refusal))
                    continue
                log.warning(
                    "an invalid answer to %r is set aside, and the wait continues: %s", request.name, error
                )
                unreadable.append(unreadable_signal(alone, error))
                self._set_aside[signal.source_identity] += 1
        if unreadable:
            self._request = replace(request, journal_ordinal=ordinal, unreadable=tuple(unreadable))
            return None
        self._edit = edits[-1] if edits else None
        return Decision(all(_approves(answer.payload) for answer in answers), answers)

    def _decode(self, answer: bytes, edits: list[tuple[bytes, bytes]], *, was_accepted: bool) -> Any:
        """Decode an answer. If it approves other arguments, check them and add them to ``edits``."""
        answer, edit = (answer, None) if self._call is None else self._call.split(answer)
        payload = (decode_accepted if was_accepted else decode_value)(answer, None, self._payload_type)
        if self._call is not None and self._call.editable and edit is not None and _approves(payload):
            marked = self._call.edited(edit) if self._keeps_marks else edit
            self._call.decode(marked, was_accepted)
            edits.append((edit, marked))
        return payload

    def _as_refusal(self, payload: bytes) -> Any:
        """Return the payload of an invalid answer if the answer is a refusal, or else None.

        The payload is decoded without validation. If that fails too, it becomes an ``Approval``.
        """
        with suppress(Undecodable):
            if not decode_value(payload, None, dict).get("approved", True):
                for data in (payload, b'{"approved":false}'):
                    with suppress(Undecodable):
                        return decode_accepted(data, None, self._payload_type)
                with suppress(Undecodable):
                    return decode_value(payload, None, Approval)
                return Approval(approved=False)
        return None


def call_approval(
    runtime: Runtime,
    function: Callable[..., Any],
    arguments: Mapping[str, Any],
    options: ApprovalKwargs,
    *,
    editable: bool,
) -> Callable[[StepOptions, Invoke | None], Coroutine[Any, Any, dict[str, Any] | None]]:
    """Implement ``Task.approve_call``. Return a function that waits for the approved arguments."""
    name, call = question_about(function, arguments, editable=editable)
    options, describes_call = options.copy(), "question" not in options
    options.setdefault("question", question_text(name, call.shown))
    wait = ApprovalWait(runtime, name, call=call, describes_call=describes_call, **options)

    async def approved_arguments(step_options: StepOptions, invoke: Invoke | None) -> dict[str, Any] | None:
        if not await wait.decision(step_options, invoke):
            return None
        try:
            approved: dict[str, Any] = call.decode(call.data, True)  # noqa: FBT003
        except Undecodable as error:
            runtime.leased.hold_back(
                type_misfit(f"the approved arguments of {name!r} no longer fit its signature: {error}")
            )
        return approved

    return approved_arguments


def _answer_schema(payload_type: Any, name: str) -> str:
    require_type(payload_type, f"the answer to {name!r}")
    schema = payload_schema(payload_type)
    root = json.loads(schema or "{}")
    top = root["$defs"][root["$ref"].rpartition("/")[2]] if "$ref" in root else root
    if top.get("type", "object") != "object" or "approved" not in top.get("properties", ["approved"]):
        raise TypeError(f"the payload_type of the approval {name!r} needs a field `approved: bool`")
    return schema


def _approves(payload: Any) -> bool:
    return bool(payload["approved"] if isinstance(payload, Mapping) else payload.approved)


async def _discard(sending: Awaitable[object]) -> None:
    """Await a notification and drop its result, which is not needed and often cannot be stored."""
    await sending
