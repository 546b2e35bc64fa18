"""The question of an approval or of a wait for a signal: an answer counts only for the text that was shown.

The journal records each question before it is asked. If a later run has another text or other choices, the
old question is withdrawn, and the wait begins again at a later ordinal, with a new waitpoint. The exceptions:

- Recorded steps have followed the answer, the input is the same, and the text is volatile, or a deployment
  has changed it in the same attempt or for an earlier round of a loop.
- The text is volatile: it differs in every run, as a timestamp does. The handler runs once more to find out.
- It has been asked again too often in this attempt.
"""

from __future__ import annotations

import hashlib
import logging
import re
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.suspensions import Choice, Prompt
from flowfabric.core.order import is_order_entry
from flowfabric.handlers.branches import current_tries
from flowfabric.task.entries import WAITS_AGAIN, Place, beside
from flowfabric.task.signals import PLACES_OF_ONE_WAIT

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.base import Claimed
    from flowfabric.task.journal import Journal, JournalCall

log = logging.getLogger("flowfabric.worker")

QUESTION: Final = " question"
"""Follows the place of a wait in the names of the entries that say what it asks."""

CHANGES_MAX: Final = 3
"""How often deployments have a question asked again in one attempt. Workers may differ in their releases."""
RELEASES_MAX: Final = 8
"""How many deployments are recorded that have asked the same."""

_NO_STEP: Final = re.compile(
    r"race|quorum|[0-9a-f]{64}|(note '|usage |on_rollback |waitpoint ).*|.*\[\d+\] [a-z ]+"
)


class Asked(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A journal entry about a question. The latest one applies.

    Attributes:
        ordinal: where its wait begins.
        text: what people see.
        choices: labels, each with the JSON that it sends.
        attempt: names the attempt, and the tries of the steps around the wait.
        releases: those whose code has asked this.
        input: a digest of the execution's input.
        published_id: the published waitpoint that the handler has named for it.
        changes: how often it was asked again in this attempt.
        other: a digest of another text that the same code has had in this attempt.
        is_volatile: whether its text changes by itself.
    """

    ordinal: int
    text: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    attempt: str
    releases: tuple[str, ...]
    input: str
    published_id: str = ""
    changes: int = 0
    other: str = ""
    is_volatile: bool = False


class Question:
    """What one call asks, and what earlier runs have asked there.

    Args:
        task: the handler's.
        first: the place of the call.
        prompt: what this run asks.
        published_id: the published waitpoint at which it is to be answered, if any.
    """

    def __init__(self, task: Claimed, first: Place, prompt: Prompt, published_id: str = "") -> None:
        self._task, self._journal, self._first = task, task._journal, first
        self._name = prompt.signal_name
        journal, claim = self._journal, task._claim
        entries = [
            journal.recorded[beside(first, QUESTION, n)] for n in range(journal.count(first, QUESTION))
        ]
        self._history: list[Asked] = [journal.value_of(entry, Asked) for entry in entries]
        series = (claim.execution_id, claim.replay_count, claim.retry_count)
        self._own = Asked(
            ordinal=first[1],
            text=prompt.question,
            choices=tuple((choice.label, choice.payload) for choice in prompt.choices),
            attempt="/".join(map(str, (*series, *(one.index for one in current_tries())))),
            releases=(_digest(journal.release),),
            input=hashlib.blake2b(claim.input_payload, digest_size=8).hexdigest(),
            published_id=published_id,
        )
        self._current = self._history[-1] if self._history else self._own
        compensations = journal.compensations
        if compensations.replaying() and compensations.on_record - compensations.found.keys():
            # If the new question is open, only an earlier answer leads a rollback to its compensations.
            answered = [one for one in self._history if (first[0], one.ordinal) in journal.recorded]
            self._current = answered[-1] if answered else self._current

    @property
    def place(self) -> Place:
        """Where the wait for the current question begins."""
        return self._first[0], self._current.ordinal

    @property
    def prompt(self) -> Prompt:
        """The current question, as it was first shown."""
        choices = tuple(Choice(label=label, payload=payload) for label, payload in self._current.choices)
        return Prompt(signal_name=self._name, question=self._current.text, choices=choices)

    @property
    def is_waitpoint_withdrawn(self) -> bool:
        """Whether links to the published waitpoint were handed out for another question."""
        earlier = (one for one in self._history if one.ordinal < self._current.ordinal)
        return any(one.published_id == self._own.published_id for one in earlier)

    async def record(self, call: JournalCall, waitpoint_at: Callable[[Place], str]) -> None:
        """Record a new question, or decide what becomes of a changed one.

        Args:
            call: the wait's.
            waitpoint_at: the id of the open waitpoint, given the place where the wait has begun.
        """
        journal, last, own = self._journal, self._current, self._own
        if journal.compensations.replaying():
            return
        begun = unused = current_round(journal, self.place)[0]
        outcome = None
        while unused in journal.recorded:
            outcome, unused = journal.recorded[unused], (unused[0], unused[1] + PLACES_OF_ONE_WAIT)
        if not self._history:  # an outcome without a question is that of an earlier release
            if journal.find(begun, JournalKind.WAIT) is None:
                await self._task._begin(is_wait=True)
            await self._note(own)
        elif (own.text, own.choices) == (last.text, last.choices):
            if own.releases[0] not in last.releases and len(last.releases) < RELEASES_MAX:
                await self._note(replace(last, releases=last.releases + own.releases))
        elif not (outcome and outcome.timed_out) and await self._is_changed(call, outcome):
            await self._task._begin(is_wait=True)
            changed = replace(
                own,
                ordinal=unused[1] + PLACES_OF_ONE_WAIT,  # an answer may be on its way to the unused place
                changes=last.changes + 1 if own.attempt == last.attempt else 0,
                is_volatile=last.is_volatile,
            )
            await self._append(changed, withdrawn_question=waitpoint_at(begun))
            log.info("the question %r has changed, and is asked again", self._name)

    def find(self, place: Place) -> JournalEntry | None:
        """Look up an outcome. The guard is not asked about a repeated question: steps may follow it."""
        look_up = self._journal.find if self.place == self._first else self._journal.get
        return look_up(place, JournalKind.WAIT)

    async def _is_changed(self, call: JournalCall, answer: JournalEntry | None) -> bool:
        """Whether this run's other text is a new question; see the module."""
        last, own = self._current, self._own
        is_same_attempt, is_same_code = own.attempt == last.attempt, own.releases[0] in last.releases
        has_gone_on = answer is not None and call.was_acted_on(answer)
        if is_same_attempt and is_same_code:
            other = _digest((own.text, own.choices))
            if last.is_volatile:
                return False
            if has_gone_on or last.changes or last.other not in ("", other):
                log.warning(
                    "the question %r differs from run to run, so it stays as it was first asked. "
                    "Make it from the input and from the results of steps",
                    self._name,
                )
                await self._note(replace(last, is_volatile=True))
                return False
            if not last.other:
                await self._task._begin(is_wait=True)
                await self._append(replace(last, other=other))
                await self._task._give_back()
            return True
        if answer is not None and has_gone_on and own.input == last.input:
            # A stored order that this very code has made cannot lose the call.
            is_bound = call.listed is not None and call.log is not None and call.log.is_strict
            # A retry may run a failed step on what was approved, unless the loop has gone on since.
            next_round = beside((self._first[0], self._first[1] + 1), QUESTION, 0)
            is_reworded = not is_same_code and (is_same_attempt or next_round in self._journal.recorded)
            if is_bound or ((last.is_volatile or is_reworded) and self._has_steps_since(call, answer)):
                await self._note(replace(own, ordinal=last.ordinal, is_volatile=last.is_volatile))
                return False
        if is_same_attempt and last.changes >= CHANGES_MAX:
            log.warning("the question %r has changed too often, and is not asked again", self._name)
            return False
        return True

    def _has_steps_since(self, call: JournalCall, answer: JournalEntry) -> bool:
        """Whether a step or a child was recorded after an answer, other than in a branch that runs beside."""
        journal, lineage = self._journal, list(call.branch.lineage())
        for entry in journal.recorded.values():
            path = "".join(entry.name.rpartition(" > ")[:2])
            if (
                entry.kind is not JournalKind.STEP
                or entry.recorded_at < answer.recorded_at
                or entry.ordinal < journal.ordinals.get(entry.name, 0)
                or is_order_entry(entry.name)
                or _NO_STEP.fullmatch(entry.name.removeprefix(path))
            ):
                continue
            ancestor = next(one for one in lineage if path.startswith(one.path))
            below = path.removeprefix(ancestor.path)
            is_beside = ancestor.gate is not None and ancestor.gate.has_line(path)
            if not below or not (is_beside or "] > " in below):
                return True
        return False

    async def _note(self, asked: Asked) -> None:
        """Append an entry that asks nothing. A dry run has no lease, and would stop at the write."""
        if self._task._claim.lease_epoch:
            await self._append(asked)

    async def _append(self, asked: Asked, *, withdrawn_question: str | None = None) -> None:
        place = beside(self._first, QUESTION, len(self._history))
        entry = await self._journal.record_value(place, asked, Asked, withdrawn_question=withdrawn_question)
        self._current = self._journal.value_of(self._journal.keep(entry), Asked)
        self._history.append(self._current)


def current_round(journal: Journal, first: Place) -> tuple[Place, int]:
    """Where a wait stands, and how many of its outcomes were set aside with ``WAITS_AGAIN``."""
    name, ordinal = first
    starts = [ordinal]
    while (name, ordinal) in journal.recorded:
        if beside((name, ordinal), WAITS_AGAIN, 0) in journal.recorded:
            starts.append(ordinal + PLACES_OF_ONE_WAIT)
        ordinal += PLACES_OF_ONE_WAIT
    is_not_over = len(starts) > 1 and starts[-1] == ordinal
    if (
        journal.repeats_failures
        and is_not_over
        and journal.recorded[name, ordinal - PLACES_OF_ONE_WAIT].timed_out
    ):
        starts.pop()  # a rollback meets the timeout that has ended the attempt
    return (name, starts[-1]), len(starts) - 1


def _digest(value: object) -> str:
    return hashlib.blake2b(ascii(value).encode(), digest_size=8).hexdigest()
