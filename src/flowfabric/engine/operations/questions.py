"""The inbox of open questions, which is read from dedicated indexes."""

import re
from collections.abc import Iterable
from typing import Final

from flowfabric.contracts.questions import AnswerInfo, ListQuestionsArgs, QuestionInfo, QuestionsPage
from flowfabric.core.filters import text_prefix
from flowfabric.core.indexes import ANYBODY, ASKED, QUESTIONS, WAITPOINTS, index_scope, question_order
from flowfabric.core.projection import project
from flowfabric.core.questions import (
    is_overdue,
    may_answer,
    open_question,
    people_asked,
    people_missing,
    waits_for,
)
from flowfabric.core.records import Execution, Key, Payload, Question, Record, Signal, Waitpoint, key_for
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import (
    fill_page,
    load_all,
    load_executions,
    load_records,
    members,
    merged,
    namespaces_in,
)
from flowfabric.engine.operations.registry import operation
lazy from flowfabric.core.question_texts import current_text
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

PREVIEW_BYTES: Final = 512
_WAITPOINTS_CHUNK: Final = 500


@operation(ListQuestionsArgs)
async def list_questions(engine: Context, args: ListQuestionsArgs, envelope: Envelope) -> QuestionsPage:
    """Return a page of open questions, with their answers so far and a preview of each execution's input."""
    after, now = parse_cursor(args.cursor), await engine.store.now()
    # A person who has answered may answer again, so a lookup of one question still finds it.
    concerns = waits_for if args.waitpoint_id is None and args.instead_of is None else may_answer

    async def load_matching(identities: Iterable[str]) -> list[tuple[Waitpoint, Question]]:
        return [
            (waitpoint, question)
            for waitpoint in await load_all(engine.store, Waitpoint, dict.fromkeys(identities))
            if args.waitpoint_id in (None, waitpoint.waitpoint_id)
            if (question := open_question(waitpoint)) is not None and not is_overdue(question, now)
            if question.terms is not None or not args.approvals_only
            if args.of is None or concerns(question, args.of, now)
        ]

    substitute = None
    if args.execution_id is None:
        scopes = [
            (QUESTIONS, namespace) for namespace in await namespaces_in(engine, QUESTIONS, envelope.namespace)
        ]
        if args.of is not None:
            scopes = [
                (ASKED, index_scope(namespace, person))
                for _, namespace in scopes
                for person in (args.of, ANYBODY)
            ]
        read = merged(engine, scopes)
        page, more, _ = await fill_page(read, lambda rows: load_matching(members(rows)), after, args.limit)
    else:
        executions = await load_executions(engine, [args.execution_id], envelope.namespace)
        matching = await load_matching(
            f"{execution.identity}/{waitpoint_id}"
            for execution in executions
            for waitpoint_id in execution.open_waitpoint_ids
        )
        matching = sorted((pair for pair in matching if after is None or _row(pair) > after), key=_row)
        page, more = matching[: args.limit], len(matching) > args.limit
        if page and args.instead_of is not None:
            substitute = await _substitute(engine, args.execution_id, args.instead_of, now)

    keys = [key_for(kind, waitpoint.execution_id) for waitpoint, _ in page for kind in (Execution, Payload)]
    keys += [_answer_key(waitpoint, vote.sequence) for waitpoint, question in page for vote in question.votes]
    records = {record.key: record for record in await load_records(engine.store, list(set(keys))) if record}
    return QuestionsPage(
        substitute=substitute,
        questions=tuple(_describe(waitpoint, question, records, now) for waitpoint, question in page),
        next_cursor=format_cursor(_row(page[-1])) if more and page else None,
    )


async def _substitute(engine: Context, execution_id: str, name: str, now: int) -> str | None:
    """Return the id of a run's only open question, unless any of its waits, open or closed, has this name."""
    open_ids, after = [], None
    while rows := await engine.store.read_index(
        WAITPOINTS, execution_id, after=after, limit=_WAITPOINTS_CHUNK
    ):
        identities = [f"{execution_id}/{waitpoint_id}" for waitpoint_id in members(rows)]
        for waitpoint in await load_all(engine.store, Waitpoint, identities):
            asked = waitpoint.question and waitpoint.question.name
            # A wait that has lost a race keeps its name only in its key, which is `name:ordinal`.
            if name in (
                asked,
                re.sub(r":\d+$", "", waitpoint.waitpoint_key),
                *waitpoint.required_signal_names,
            ):
                return None
            if (question := open_question(waitpoint)) is not None and not is_overdue(question, now):
                open_ids.append(waitpoint.waitpoint_id)
        after = rows[-1]
    return open_ids[0] if len(open_ids) == 1 else None


def _row(pair: tuple[Waitpoint, Question]) -> tuple[int, str]:
    waitpoint, question = pair
    return question_order(question), waitpoint.identity


def _answer_key(waitpoint: Waitpoint, sequence: int) -> Key:
    return key_for(Signal, f"{waitpoint.execution_id}/{sequence}")


def _describe(waitpoint: Waitpoint, question: Question, records: dict[Key, Record], now: int) -> QuestionInfo:
    execution, payload = (records.get(key_for(kind, waitpoint.execution_id)) for kind in (Execution, Payload))
    preview = text_prefix(payload.data, PREVIEW_BYTES) if isinstance(payload, Payload) else ""
    return project(
        QuestionInfo,
        question,
        execution_id=waitpoint.execution_id,
        execution_kind=execution.execution_kind if isinstance(execution, Execution) else "",
        waitpoint_id=waitpoint.waitpoint_id,
        question=current_text(question),
        choices=dict(question.choices),
        payload_schema=waitpoint.payload_schema,
        input_preview=preview,
        quorum=0 if question.terms is None else question.terms.quorum,
        arguments=question.arguments,
        editable=question.editable,
        of=people_asked(question, now),
        missing=people_missing(question, now),
        answers=tuple(
            AnswerInfo(
                by=vote.by,
                approved=vote.approved,
                answered_at=signal.accepted_at,
                payload=(signal.payload or b"").decode(errors="replace"),
            )
            for vote in question.votes
            if isinstance((signal := records.get(_answer_key(waitpoint, vote.sequence))), Signal)
        ),
    )
