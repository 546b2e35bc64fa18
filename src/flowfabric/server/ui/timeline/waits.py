"""The record of one wait: what people were shown, what each of them answered, and whether that counted.

The journal has the questions and the answers that ended the wait. An approval's waitpoint adds the others.
"""

import zlib
from contextlib import suppress
from typing import Final

import msgspec

from flowfabric.contracts.signals import ResumeSignal
from flowfabric.core.call_secrets import masked_text
from flowfabric.core.journal.roles import JournalKey, Role, role_of, step_title
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks
from flowfabric.core.question_texts import edited_text
from flowfabric.core.questions import is_same_json
from flowfabric.core.records import JournalRecord, Waitpoint
from flowfabric.core.rules.journal import journal_entry
from flowfabric.server.ui.timeline.entries import Asked, first_key, member_of, value_of
lazy from flowfabric.server.ui.timeline.calls import Item, Node
lazy from flowfabric.server.ui.timeline.story import Story

CAUSES: Final = {
    "replaced": ("replaced", "the same person answered again"),
    "edit": ("before an edit", "the arguments were edited afterwards"),
    "revoked": ("revoked", "the person was removed from the approval"),
    "invalid": ("invalid", "the handler rejected it"),
    "unused": ("unused", "the handler had stopped waiting"),
    "unknown": ("set aside", "it was set aside"),
}
"""Why an answer did not count: for a caption, and in full."""
_FROM_PEOPLE: Final = ("approval", "human")
"""The categories of the answers that are given by name and through a link."""


class Answer(msgspec.Struct, kw_only=True):
    """One answer or signal. ``at`` and ``payload`` are known here only if the journal has it."""

    by: str
    sequence: int
    approved: bool | None = None
    at: int | None = None
    payload: bytes | None = None
    cause: str = ""
    """The key in ``CAUSES``, or an empty string if the answer counted."""
    reason: str = ""


class Wait(msgspec.Struct, kw_only=True):
    """A wait for a signal, an answer or an approval."""

    end: JournalRecord | Waitpoint
    """The wait's last outcome, or its waitpoint if it has none."""
    answers: list[Answer]
    text: str | None = None
    """The question with the arguments that were last shown, less their secrets, or None if it has none."""
    is_withdrawn: bool = False
    quorum: int = 0
    """0 unless the wait is known to be an approval."""
    edited_by: str = ""
    proposed: str = ""
    """The handler's arguments, if an approver has edited them."""


def is_wait_item(item: Item) -> bool:
    """Return whether an item is the outcome of a wait, or the waitpoint of a wait that has none."""
    source = item.source
    return isinstance(source, Waitpoint) or (
        isinstance(source, JournalRecord) and role_of(source) is Role.WAIT
    )


def read_wait(story: Story, node: Node) -> Wait | None:
    """Return the record of a call, or None if it is not a wait. The call's questions must be loaded."""
    own = node.own
    rounds = [
        (item.call, item.source)
        for item in sorted(filter(is_wait_item, own), key=lambda item: item.call[1])
        if isinstance(item.source, JournalRecord | Waitpoint)
    ]
    if not rounds:
        return None
    key, end = rounds[-1]
    is_restarted = any(item.attachment is Role.RESTART and item.call == key for item in own)
    answers: dict[tuple[str | None, int], Answer] = {}
    signals: tuple[ResumeSignal, ...] = ()
    for _, entry in rounds:
        signals = () if isinstance(entry, Waitpoint) or entry.timed_out else journal_entry(entry).signals
        # The wait continued after an earlier outcome, so at least one of its answers was invalid.
        cause = "unused" * is_restarted if entry is end else "unknown" if signals[1:] else "invalid"
        answers |= {(signal.waitpoint_id, signal.sequence): _answer(signal, cause) for signal in signals}
    wait = Wait(end=end, answers=[])

    history = story.asked_at(key)
    opened_at = max((asked.ordinal for asked in history if asked.ordinal <= key[1]), default=None)
    # A later entry with the same ordinal has a wording that the handler has noted without asking again.
    shown = next((asked for asked in history if asked.ordinal == opened_at), None)
    wait.is_withdrawn = any(asked.ordinal > key[1] for asked in history)
    if shown is not None:
        # An outcome that is older than its question is from a release that did not record questions.
        is_older = isinstance(end, JournalRecord) and end.recorded_at < shown.recorded_at
        wait.text = "" if is_older else shown.text

    name, approval = step_title(node.path[-1].name), story.approvals.get(key)
    if approval is not None and all(signal.waitpoint_id == approval.waitpoint_id for signal in signals):
        question = approval.question
        assert question is not None
        assert question.terms is not None
        wait.text, wait.quorum = (
            edited_text(question.name, question.text, question.edited),
            question.terms.quorum,
        )
        if question.edited:
            wait.edited_by, wait.proposed = question.edited_by, question.proposed
        votes = [(one.vote, one.cause, one.reason) for one in question.discarded]
        for vote, cause, reason in (*votes, *((vote, "", "") for vote in question.votes)):
            answer = answers.setdefault(
                (approval.waitpoint_id, vote.sequence), Answer(by=vote.by, sequence=vote.sequence)
            )
            answer.approved, answer.cause, answer.reason = vote.approved, cause, reason
    elif shown is not None and (edited := _edit_in(story, key, shown, signals)):
        wait.text, wait.proposed = edited_text(name, shown.text, edited), dict(shown.choices)["arguments"]
    wait.text = wait.text and masked_text(wait.text, story.secret_names)
    wait.answers = sorted(answers.values(), key=lambda answer: answer.sequence)
    return wait


def _answer(signal: ResumeSignal, cause: str) -> Answer:
    verdict = member_of(signal.payload, "approved") if signal.signal_category in _FROM_PEOPLE else b""
    return Answer(
        by=signal.source_identity,
        sequence=signal.sequence,
        approved={b"true": True, b"false": False}.get(verdict),
        at=signal.accepted_at,
        payload=signal.payload,
        cause=cause,
    )


def _edit_in(story: Story, key: JournalKey, shown: Asked, signals: tuple[ResumeSignal, ...]) -> str:
    """Return the approved arguments if they differ from the handler's, for an approval without a waitpoint.

    A fork has only the journal, and of a long run only the latest waitpoints are read.
    """
    approving = [signal for signal in signals if member_of(signal.payload, "approved") == b"true"]
    proposed = dict(shown.choices).get("arguments", "").encode()
    given = member_of(approving[-1].payload, "arguments") if approving and proposed else b""
    # People are shown the arguments with their defaults filled in, which are recorded if that changes them.
    checksum = zlib.crc32(proposed)
    for item in story.questions.get(first_key(key), ()):
        if item.attachment is Role.ARGUMENTS and item.key[1] == checksum:
            proposed = value_of(item.source)
    with suppress(ValueError, RecursionError):
        given = without_marks(given, ARGUMENTS)
        if given not in (b"", b"null") and not is_same_json(given, without_marks(proposed, ARGUMENTS)):
            return given.decode()
    return ""
