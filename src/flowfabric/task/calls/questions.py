"""Tracking the question that an approval or a signal wait shows to people.

An answer is valid only for the text that was shown, so the journal records each question before it is asked.
If a re-run has a different text or different choices, the old question is withdrawn, and the wait starts
again with a new journal key and a new waitpoint. Unless the execution's input has been corrected since, a
changed question is not asked again in these cases:

- The text is volatile, which means that it differs in every run, for example because it contains a timestamp.
  The handler is re-run one extra time to detect this.
- Releases that take turns have already asked the question again ``CHANGES_MAX`` times in this attempt.
- Steps were recorded after the answer, and a deployment has reworded the text. A rewording qualifies only
  within the same attempt, or if the question belongs to an earlier loop iteration.

Only a rewording that replaces no number keeps its answer. Otherwise the run is held back when it gets it.
"""

import hashlib
import logging
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum, auto
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from flowfabric.codec.schemas import schema_labels
from flowfabric.contracts.journal import FORMAT_4, FORMAT_7, JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.suspensions import Choice, Prompt
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import (
    ACTIONS,
    WAIT_ORDINAL_STRIDE,
    JournalKey,
    Role,
    full_name_of,
    is_in_step,
    role_of,
    split,
)
from flowfabric.reruns.branches import current_tries
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import Journal, JournalCall
from flowfabric.task.runtime import Runtime
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


CHANGES_MAX: Final = 3
"""The maximum number of times per attempt that a question is asked again because its text changed.

Without a limit, workers that run different releases could keep replacing each other's question.
"""
RELEASES_MAX: Final = 8
"""The maximum number of code releases that the journal records as having asked the same question."""
_THOUSANDS: Final = re.compile(r"(?<=\d)[.,](?=\d{3}\b)")
_NUMBER: Final = re.compile(r"\d+(?:[.,]\d+)?")


class Subject(Enum):
    """The subject of a question. A call's arguments are recorded as a choice, and returned as approved."""

    TEXT = auto()
    ARGUMENTS = auto()
    """A call's arguments, from which the text is made."""
    TEXT_AND_ARGUMENTS = auto()


class Asked(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A journal entry that describes a question shown to people. Only a wait's latest entry is in effect.

    Attributes:
        ordinal: the numeric part of the journal key at which the wait for the answer starts.
        text: the text shown to people.
        choices: the label of each choice, with the JSON payload that it sends.
        form: a digest of the titles and descriptions in the wait's ``schema``.
        attempt: an id of the attempt and of the step tries that enclose the wait.
        releases: digests of the code releases that have asked this question.
        input: a digest of the execution's input.
        published_id: the id of the published waitpoint that the handler passed for this question.
        changes: the number of times that the question was asked again in this attempt.
        other: a digest of a different text that the same code produced in this attempt.
        is_volatile: whether the text differs in every run.
    """

    ordinal: int
    text: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    form: str = ""
    attempt: str
    releases: tuple[str, ...]
    input: str
    published_id: str = ""
    changes: int = 0
    other: str = ""
    is_volatile: bool = False

    @property
    def shown(self) -> tuple[object, ...]:
        """The text, choices and form. An empty form is omitted, to match the digests of earlier releases."""
        return (self.text, self.choices, self.form) if self.form else (self.text, self.choices)


class Question:
    """The question that one call asks, and the questions that earlier runs asked in the same call.

    Args:
        runtime: the handler run.
        first: the call's journal key.
        prompt: the question and choices of this run.
        published_id: the id of the published waitpoint that receives the answer, if any.
        schema: the wait's own JSON Schema, whose titles and descriptions people see.
        subject: whether the answer covers the text, a call's arguments, or both.
    """

    def __init__(
        self,
        runtime: Runtime,
        first: JournalKey,
        prompt: Prompt,
        published_id: str = "",
        *,
        schema: Mapping[str, Any] | None = None,
        subject: Subject = Subject.TEXT,
    ) -> None:
        self._runtime, self._journal, self._first = runtime, runtime.journal, first
        self._name, self._subject = prompt.signal_name, subject
        self._is_reworded = False
        journal, claim = self._journal, runtime.claim
        entries = [
            journal.recorded[attachment_key(first, Role.QUESTION, n)]
            for n in range(journal.count(first, Role.QUESTION))
        ]
        self._history: list[Asked] = [journal.value_of(entry, Asked) for entry in entries]
        series = (claim.execution_id, claim.replay_count, claim.retry_count)
        given = claim.input_payload
        if runtime.leased.hides_values:  # The id and the revision stand for an input that must stay hidden.
            given = f"{claim.execution_id}{claim.input_revision or ''}".encode()
        labels = schema_labels(schema) if schema and claim.journal_format >= FORMAT_7 else []
        self._own = Asked(
            ordinal=first[1],
            text=prompt.question,
            choices=tuple((choice.label, choice.payload) for choice in prompt.choices),
            form=_digest(labels) if labels else "",
            attempt="/".join(map(str, (*series, *(enclosing.index for enclosing in current_tries())))),
            releases=(_digest(journal.release),),
            input=_input_digest(given),
            published_id=published_id,
        )
        self._current = self._history[-1] if self._history else self._own
        compensations = journal.compensations
        if compensations.replaying() and compensations.has_unreached:
            # When a rollback re-runs the handler, use the last question that was answered, even if a newer
            # question is still open. The handler needs that answer to reach its compensations.
            answered = [
                question for question in self._history if (first[0], question.ordinal) in journal.recorded
            ]
            self._current = answered[-1] if answered else self._current

    @property
    def journal_key(self) -> JournalKey:
        """The journal key of the wait for an answer to the current question."""
        return self._first[0], self._current.ordinal

    @property
    def prompt(self) -> Prompt:
        """The current question, as it was first shown."""
        choices = tuple(Choice(label=label, payload=payload) for label, payload in self._current.choices)
        return Prompt(signal_name=self._name, question=self._current.text, choices=choices)

    @property
    def has_new_choices(self) -> bool:
        """Whether no earlier run has offered the choices of this run."""
        return all(question.choices != self._own.choices for question in self._history)

    @property
    def is_waitpoint_withdrawn(self) -> bool:
        """Whether the published waitpoint can no longer be used.

        This is the case if links to the waitpoint were sent out for an earlier version of the question.
        """
        earlier = (question for question in self._history if question.ordinal < self._current.ordinal)
        return any(question.published_id == self._own.published_id for question in earlier)

    async def record(self, call: JournalCall, waitpoint_at: Callable[[JournalKey], str]) -> None:
        """Record a new question, or decide whether a changed question must be asked again.

        Args:
            call: the waiting call.
            waitpoint_at: a function that takes the journal key at which a wait started, and returns the id of
                that wait's open waitpoint.
        """
        journal, last, proposed = self._journal, self._current, self._own
        if journal.compensations.replaying():
            return
        begun = unused = current_round(journal, self.journal_key)[0]
        outcome = None
        while unused in journal.recorded:
            outcome, unused = journal.recorded[unused], (unused[0], unused[1] + WAIT_ORDINAL_STRIDE)
        if not self._history:
            # No question is recorded yet. If the wait already has an outcome, that outcome was written by an
            # earlier release.
            if journal.find(begun, Role.WAIT) is None:
                await self._runtime.begin(is_wait=True)
            await self._note(proposed)
        elif proposed.shown == last.shown:
            if proposed.releases[0] not in last.releases and len(last.releases) < RELEASES_MAX:
                await self._note(replace(last, releases=last.releases + proposed.releases))
        elif not (outcome and outcome.timed_out) and await self._is_changed(call, outcome):
            await self._runtime.begin(is_wait=True)
            changed = replace(
                proposed,
                # Skip the wait's next unused journal key, because an answer to the old question may be about
                # to be recorded under that key.
                ordinal=unused[1] + WAIT_ORDINAL_STRIDE,
                changes=last.changes + 1 if proposed.attempt == last.attempt else 0,
                is_volatile=last.is_volatile,
            )
            await self._append(changed, withdrawn_question=waitpoint_at(begun))
            log.info("the question %r has changed, and is asked again", self._name)

    def find(self, journal_key: JournalKey) -> JournalEntry | None:
        """Look up the wait's outcome in the journal.

        For a question that is asked again, the check for skipped steps is bypassed, since steps may have been
        recorded after the earlier answer.
        """
        look_up = self._journal.find if self.journal_key == self._first else self._journal.get
        return look_up(journal_key, Role.WAIT)

    def require_shown(self) -> None:
        """Hold the run back if the answer that it is about to use was given to another question."""
        if self._is_reworded or self._journal.compensations.replaying() or not self._needs_new_answer:
            return
        problem = (
            f"the question {self._name!r} differs from the one that was answered: it keeps changing, or has "
            "another number"
        )
        remedy = Rule.DETERMINISM.advice(
            "Build its text and choices only from the handler's input and the results of steps"
        )
        if may_hold_back(self._runtime.claim):
            self._runtime.leased.lease.hold_back(
                f"{problem}. {remedy}", if_waived="the answer counts for a question that nobody has seen"
            )
        warn(log, Code.QUESTION_VARIES, problem, remedy)

    @property
    def _needs_new_answer(self) -> bool:
        """Whether the handler would take the current question's answer for an answer to its own question."""
        if self._subject is Subject.TEXT:
            return self._own.shown != self._current.shown
        return self._subject is Subject.TEXT_AND_ARGUMENTS and self._own.text != self._current.text

    async def _is_changed(self, call: JournalCall, answer: JournalEntry | None) -> bool:
        """Return whether a question whose text has changed in this run must be asked again.

        The module docstring lists the exceptions.
        """
        last, proposed = self._current, self._own
        if not self._has_same_input(last):
            return True
        is_same_attempt, is_same_code = (
            proposed.attempt == last.attempt,
            proposed.releases[0] in last.releases,
        )
        has_continued = answer is not None and call.was_acted_on(answer)
        if is_same_attempt and is_same_code:
            other = _digest(proposed.shown)
            if last.is_volatile:
                return False
            if has_continued or last.changes or last.other not in ("", other):
                await self._note(replace(last, is_volatile=True))
                return False
            if not last.other:
                await self._runtime.begin(is_wait=True)
                await self._append(replace(last, other=other))
                await self._runtime.rerun()
            return True
        is_guarded = self._needs_new_answer and may_hold_back(self._runtime.claim)
        is_new_code = all(proposed.releases[0] not in question.releases for question in self._history)
        if answer is not None and has_continued:
            # If the same code wrote the stored event order, this call cannot be removed from that order, so
            # it cannot be asked again.
            is_bound = call.listed is not None and call.log is not None and call.log.is_strict
            if is_bound and is_guarded:
                await self._note(replace(last, is_volatile=True))
                return False
            # A retry may rely on this approval to repeat a failed step, so a reworded question is asked
            # again, unless a loop has already moved on to its next question.
            next_round = attachment_key((self._first[0], self._first[1] + 1), Role.QUESTION, 0)
            is_reworded = not is_same_code and (is_same_attempt or next_round in self._journal.recorded)
            may_stand = not is_guarded if last.is_volatile else is_reworded
            if is_bound or (may_stand and has_steps_since(self._journal, call, answer)):
                if not (is_guarded and _replaces_a_number(last.text, proposed.text)):
                    await self._reword()
                return False
        # New code may be the repair of a run that is held back, so it is not subject to the limit.
        return not is_same_attempt or last.changes < CHANGES_MAX or (is_guarded and is_new_code)

    async def _reword(self) -> None:
        """Let the current answer stand for this run's question."""
        last, claim = self._current, self._runtime.claim
        reworded = replace(self._own, ordinal=last.ordinal, is_volatile=last.is_volatile)
        if self._subject is not Subject.TEXT and claim.journal_format >= FORMAT_7:
            reworded = replace(reworded, choices=last.choices)  # The call returns the approved arguments.
        await self._note(reworded)
        self._is_reworded = True

    def _has_same_input(self, asked: Asked) -> bool:
        """Return whether the execution had its present input when it asked a question."""
        claim = self._runtime.claim
        if claim.journal_format < FORMAT_4 and asked.input == _input_digest(claim.execution_id.encode()):
            # An earlier release digested only the id. No revision exceeds the replay count that follows it.
            return int(asked.attempt.split("/")[1]) >= claim.input_revision
        return asked.input == self._own.input

    async def _note(self, question: Asked) -> None:
        """Record details of the question without asking it again.

        A dry run skips the write, since it holds no lease.
        """
        if self._runtime.claim.lease_epoch:
            await self._append(question)

    async def _append(self, question: Asked, *, withdrawn_question: str | None = None) -> None:
        journal_key = attachment_key(self._first, Role.QUESTION, len(self._history))
        entry = await self._journal.record_value(
            journal_key, Role.QUESTION, question, Asked, withdrawn_question=withdrawn_question
        )
        self._current = self._journal.value_of(self._journal.keep(entry), Asked)
        self._history.append(self._current)


def may_hold_back(claim: ClaimedWork) -> bool:
    """Return whether a run may be held back for a question or its schema, even with ``strict=False``."""
    return claim.journal_format >= FORMAT_7 and not claim.is_strictness_waived and claim.rollback is None


def has_steps_since(journal: Journal, call: JournalCall, answer: JournalEntry) -> bool:
    """Return whether a step or a child was recorded after an answer. Concurrent branches are ignored."""
    lineage = list(call.branch.lineage())
    for entry in reversed(journal.select(_is_action, group=True)):
        is_later = entry.recorded_at >= answer.recorded_at
        if not is_later or entry.ordinal < journal.ordinals.get(entry.name, 0):
            continue
        if (name := full_name_of(entry)) is None:
            continue
        path = split(name)[0]
        ancestor = next(branch for branch in lineage if path.startswith(branch.path))
        below = path.removeprefix(ancestor.path)
        is_concurrent = ancestor.gate is not None and ancestor.gate.code.has_line(path)
        if not below or not (is_concurrent or is_in_step(below)):
            return True
    return False


def _replaces_a_number(shown: str, text: str) -> bool:
    """Return whether a text has another number in place of one that was shown, compared by value.

    >>> [_replaces_a_number("Pay 1000?", text) for text in ("Pay 3000?", "Pay 1,000.00 for 7?", "Pay?")]
    [True, False, False]
    """
    numbers = (_NUMBER.findall(_THOUSANDS.sub("", one)) for one in (shown, text))
    old, new = ({Decimal(number.replace(",", ".")) for number in found} for found in numbers)
    return bool(old - new and new - old)


def current_round(journal: Journal, first: JournalKey) -> tuple[JournalKey, int]:
    """Return the journal key that a wait currently uses, and the number of times that it was restarted."""
    name, ordinal = first
    starts = [ordinal]
    while (name, ordinal) in journal.recorded:
        if attachment_key((name, ordinal), Role.RESTART, 0) in journal.recorded:
            starts.append(ordinal + WAIT_ORDINAL_STRIDE)
        ordinal += WAIT_ORDINAL_STRIDE
    is_not_over = len(starts) > 1 and starts[-1] == ordinal
    if (
        journal.repeats_failures
        and is_not_over
        and journal.recorded[name, ordinal - WAIT_ORDINAL_STRIDE].timed_out
    ):
        # Ignore the last restart, because a rollback must see the timeout that ended the attempt.
        starts.pop()
    return (name, starts[-1]), len(starts) - 1


def _input_digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def _digest(value: object) -> str:
    return hashlib.blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def _is_action(entry: JournalEntry) -> bool:
    return role_of(entry) in ACTIONS
