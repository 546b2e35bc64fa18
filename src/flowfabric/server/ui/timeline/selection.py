"""The details of the selected row: its result or error, its tries, its logs and its cost."""

from typing import Final

import msgspec

from flowfabric.contracts.logs import LogRecord, ReadLogsArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.contracts.states import AttemptLifecycle
from flowfabric.core.call_secrets import masked_answer, masked_result, masked_text
from flowfabric.core.explain.endings import reason_words
from flowfabric.core.journal.roles import Role, call_digest, role_of
from flowfabric.core.records import Execution, JournalRecord, Signal
from flowfabric.core.rules.budgets.costs import STEPS_MAX
from flowfabric.engine.operations.lists import load_all
from flowfabric.server.request import TOKEN_VIEWER_ROLES
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.timeline.calls import Node
from flowfabric.server.ui.timeline.captions import cost_of, error_of
from flowfabric.server.ui.timeline.entries import value_of
from flowfabric.server.ui.timeline.spans import Activity, has_failed, item_spans
from flowfabric.server.ui.timeline.waits import CAUSES, Wait, read_wait
lazy from flowfabric.server.ui.timeline.rows import Row
lazy from flowfabric.server.ui.timeline.story import Story

TRIES_SHOWN: Final = 50
ANSWERS_SHOWN: Final = 200
RECORDS_SHOWN: Final = 50
_WITH_RESULT: Final = (Role.STEP, Role.UNDO)


class Try(msgspec.Struct, kw_only=True):
    """One try of a step, or one attempt of an execution."""

    label: str
    start: int
    end: int
    error: str = ""
    detail: str = ""
    attempt_index: int | None = None
    omitted_before: int = 0


class ShownAnswer(msgspec.Struct, kw_only=True):
    """One answer or signal that a wait has received."""

    label: str
    at: int | None
    payload: bytes | None
    detail: str
    error: str


class Selection(msgspec.Struct, kw_only=True):
    """The details of a row. The texts are in fields whose names make them masked for readers."""

    values: list[tuple[str, bytes]] = []
    """Payloads with their titles."""
    error: str = ""
    tries: list[Try] = []
    answers: list[ShownAnswer] = []
    logs: tuple[LogRecord, ...] = ()
    has_more_logs: bool = False
    cost: dict[str, int] | None = None
    """None if the row cannot have a cost of its own."""
    is_cost_known: bool = True


async def read_selection(request: PageRequest, row: Row) -> Selection:
    """Return a row's details, without the secrets that the reader may not see."""
    if row.child is not None:
        selection = await _execution(request, row, row.child)
    elif row.node is not None and not row.node.members and not row.node.path[-1].is_branch:
        selection = await _call(request, row.story, row.node)
    else:
        selection = Selection()
    return await request.masked_value(selection, Selection)


async def _execution(request: PageRequest, row: Row, execution: Execution) -> Selection:
    """Return the attempts of the page's execution, or the outcome of a child."""
    execution_id = execution.execution_id
    selection = Selection(cost=(await request.read(ReadCostArgs(execution_id=execution_id))).tree)
    if execution is row.story.execution:
        for attempt in row.story.attempts:
            is_lost = attempt.state is AttemptLifecycle.INTERRUPTED_RECLAIMED
            error = "the worker was lost" if is_lost else reason_words(attempt.failure_reason)
            cause = f"{attempt.attempt_type}, " if attempt.attempt_index else ""
            selection.tries.append(
                Try(
                    label=f"Attempt {attempt.attempt_index + 1}",
                    start=attempt.started_at,
                    end=attempt.ended_at or row.story.end,
                    error=error if has_failed(attempt) else "",
                    detail=f"{cause}on {attempt.worker_instance_id}",
                    attempt_index=attempt.attempt_index if execution_id == request.execution_id else None,
                )
            )
    if execution_id != request.execution_id:
        run = await request.read(ReadRunArgs(execution_id=execution_id, with_input=True))
        values = ("Input", run.input), ("Result", run.result)
        selection.values = [(title, data) for title, data in values if data and data != b"null"]
        selection.error = run.failure_traceback or reason_words(run.failure_reason or run.cancellation_reason)
        await _add_logs(request, selection, execution_id, 0)
    return selection


async def _call(request: PageRequest, story: Story, node: Node) -> Selection:
    own, selection = node.own[-2 * TRIES_SHOWN :], Selection()
    await story.load(own)
    if (wait := read_wait(story, node)) is not None:
        await _add_answers(request, selection, story, wait)
    tries, usages = [], []
    for item in own:
        entry = item.source if isinstance(item.source, JournalRecord) else None
        role = None if entry is None else role_of(entry)
        if role in _WITH_RESULT and (value := value_of(entry)) != b"null":
            selection.values.append(("Result", value and masked_result(value, _hidden_names(request, story))))
        elif entry is not None and entry.process is not None:
            usages.append(str(entry.process))
        spans = item_spans(story, item)[:1]
        # A failure without a start repeats the error of the last try, or is not that of a step.
        if role is Role.FAILURE and entry is not None and entry.started_at is None:
            selection.error = error_of(story, item)
        elif spans and (role in _WITH_RESULT or spans[0].activity in (Activity.FAILED, Activity.RUNNING)):
            tries.append(Try(label="", start=spans[0].start, end=spans[0].end, error=error_of(story, item)))
            tries[-1].omitted_before = item.omitted_tries
    if not tries or any(item.key in story.groups for item in own):
        return selection
    selection.tries = sorted(tries, key=lambda one: (one.start, one.end))
    earlier = sum(item.attachment is Role.TRY for item in node.own[: -len(own)])
    for index, one in enumerate(selection.tries):
        earlier += one.omitted_before
        one.label = f"Try {earlier + index + 1}"
        one.detail = usages[index] if len(usages) == len(tries) else ""
    selection.error = "" if selection.tries[-1].error else selection.error
    selection.cost = cost_of(story, node)
    selection.is_cost_known = bool(selection.cost) or len(story.step_costs) < STEPS_MAX
    await _add_logs(request, selection, story.execution.identity, call_digest(own[0].call))
    return selection


def _hidden_names(request: PageRequest, story: Story) -> frozenset[str]:
    return frozenset() if request.principal.may(TOKEN_VIEWER_ROLES) else story.secret_names


async def _add_answers(request: PageRequest, selection: Selection, story: Story, wait: Wait) -> None:
    names = _hidden_names(request, story)
    if wait.proposed:
        selection.values.append(("Arguments as first asked", masked_text(wait.proposed, names).encode()))
    answers = wait.answers[-ANSWERS_SHOWN:]
    identities = [f"{story.execution.identity}/{answer.sequence}" for answer in answers if answer.at is None]
    stored = {signal.sequence: signal for signal in await load_all(request.engine.store, Signal, identities)}
    for answer in answers:
        signal = stored.get(answer.sequence) if answer.at is None else None
        payload = signal.payload if signal else answer.payload
        verb = {True: "approved", False: "refused", None: ""}[answer.approved]
        sender = f"From {answer.by}" if answer.by else "Payload"
        selection.answers.append(
            ShownAnswer(
                label=f"{answer.by} {verb}".strip() if verb else sender,
                at=signal.accepted_at if signal else answer.at,
                payload=payload and masked_answer(payload, names),
                detail=answer.cause and f"not counted: {CAUSES[answer.cause][1]}",
                error=answer.reason,
            )
        )


async def _add_logs(request: PageRequest, selection: Selection, execution_id: str, step_digest: int) -> None:
    listed = await request.read(
        ReadLogsArgs(execution_id=execution_id, step_digest=step_digest, from_end=True, limit=RECORDS_SHOWN)
    )
    selection.logs, selection.has_more_logs = listed.logs, listed.next_cursor is not None
