"""The ``show`` and ``explain`` subcommands: an execution's details, and the reason why it is not running."""

from argparse import Namespace
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import asdict

from flowfabric import errors
from flowfabric.cli.output import (
    field_lines,
    marked_lines,
    print_result,
    printable,
    shorten,
    shown_age,
    shown_payload,
    table,
)
from flowfabric.cli.session import execute, open_engine, pages
from flowfabric.cli.values import decoded_json
from flowfabric.cli.verbs.events import format_event, shown_details
from flowfabric.cli.verbs.journal import JOURNAL_HEADERS, is_handlers_entry, journal_rows
from flowfabric.cli.words import plain, plain_details, shown_failure
from flowfabric.contracts.base import Command
from flowfabric.contracts.children import ListChildrenArgs
from flowfabric.contracts.events import AnyEvent, Family, ListEventsArgs, family_of
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.history import AttemptInfo, ListAttemptsArgs
from flowfabric.contracts.journal import JournalEntry, ListStepsArgs, ReadJournalArgs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.reads import (
    DescribeExecutionArgs,
    ExecutionInfo,
    ExecutionSnapshot,
    ExecutionSummary,
    ListExecutionSummariesArgs,
    ReadExecutionContextArgs,
    ReadExecutionInfoArgs,
)
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.spending import Cost, ReadCostArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.steps import PLUMBING_SUFFIXES, ReadStepsArgs, RunningStep, StepOrder
from flowfabric.contracts.suspensions import KeptSignal, ListPendingWaitpointsArgs, PendingWaitpointInfo
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.explain.endings import awaited_words
from flowfabric.core.instants import shown_time
from flowfabric.core.journal.roles import is_plumbing_step
from flowfabric.core.payloads.celery_messages import shown_notes, task_call
lazy from flowfabric.cli.verbs.history import step_lines
lazy from flowfabric.cli.verbs.lists import shown_try
lazy from flowfabric.cli.verbs.submissions import run_to_wire
lazy from flowfabric.engine.interface import AnyEngine

ATTEMPTS_SHOWN: Final = 20
EVENTS_SHOWN: Final = 20
EVENTS_READ_MAX: Final = 10_000
RESULT_CHARS: Final = 2_000
DETAIL_CHARS: Final = 100
LINES_MAX: Final = 58
"""The length of the short form. With the hint about ``--all``, it stays within 60 lines."""
ROWS_SHOWN: Final = 10
TRACEBACK_LINES: Final = 6
SUMMARY_CHARS: Final = 500
FAILED_STATES: Final = (PublicState.FAILED, PublicState.EXPIRED)
OUTCOME_FIELDS: Final = ("key", "running step", "failing", "failure", "failed in step", "cancelled because")
ONLY_WITH_ALL: Final = frozenset(
    {"phase", "ownership", "eligibility", "blocking reason", "attempt state", "outcome"}
)
ENTRY_FIELDS: Final = (
    "name",
    "ordinal",
    "kind",
    "recorded_at",
    "wake_at",
    "timed_out",
    "started_at",
    "failed_try",
    "compensation",
    "process",
)
"""The fields of a journal entry that ``flowfabric show`` prints.

The entry's recorded value is omitted, because a step may have returned a waitpoint token.
"""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The data that ``show`` prints about an execution. The field names are the keys of its JSON output."""

    execution: ExecutionInfo
    snapshot: ExecutionSnapshot
    run: RunView
    input: bytes
    explanation: Explanation
    parent_id: str | None
    children: Counter[str]
    cost: Cost
    attempts: tuple[AttemptInfo, ...]
    waitpoints: tuple[PendingWaitpointInfo, ...]
    mailbox: tuple[KeptSignal, ...]
    notes: bytes
    journal: tuple[JournalEntry, ...]
    timeline: list[dict[str, Any]]


async def explain(arguments: Namespace) -> int:
    """Run ``flowfabric explain``."""
    explanation = await execute(arguments, ExplainExecutionArgs(execution_id=arguments.execution_id))
    if explanation is None:
        raise errors.ExecutionNotFound(arguments.execution_id)
    advice = [explanation.would_change_it] if explanation.would_change_it else []
    lines = [explanation.sentence, *advice, *(f"  {line}" for line in explanation.command.splitlines())]
    return print_result(arguments, explanation, *map(printable, lines))


async def show(arguments: Namespace) -> int:
    """Run ``flowfabric show``."""
    is_complete = arguments.all or arguments.json
    async with open_engine(arguments) as engine:
        report, now = await _read(engine, arguments.execution_id, is_complete=is_complete), await engine.now()
        if not is_complete:
            note = "for all attempts, the whole journal and the latest events, add --all"
            return print_result(arguments, None, *await _summary(engine, report, now), note=note)
    document = asdict(report) | {
        "run": run_to_wire(report.run),
        "input": decoded_json(report.input, None),
        "required_capabilities": list(report.snapshot.required_capabilities),
        "notes": decoded_json(report.notes, None),
        "journal": [
            {name: getattr(entry, name) for name in ENTRY_FIELDS}
            for entry in report.journal
            if arguments.all or not is_plumbing_step(entry)
        ],
    }
    lines = [*field_lines(_fields(report, now)), "", *_why(report)]
    for title, rows in _tables(report).items():
        lines += _section(title, rows)
    lines += ["", "input", _input(report, RESULT_CHARS), *_section(*_traceback(report))]
    if report.run.result is not None:
        lines += ["", "result", shown_payload(report.run.result, RESULT_CHARS)]
    return print_result(arguments, document, *lines)


async def _summary(engine: AnyEngine, report: Report, now: int) -> list[str]:
    """Return the short form of a report. Optional sections get the lines that the others leave."""
    execution_id, failed = report.run.execution_id, list[ExecutionSummary]()
    for state in FAILED_STATES:
        if report.children[state] and len(failed) < ROWS_SHOWN:
            children = ExecutionFilter(parent_id=execution_id, state=state)
            search = ListExecutionSummariesArgs(filter=children, limit=ROWS_SHOWN - len(failed))
            failed += (await engine.execute(search)).executions
    rows = [
        [child.execution_id, child.execution_kind, shorten(child.reason, DETAIL_CHARS)] for child in failed
    ]
    latest = ReadStepsArgs(execution_id=execution_id, order=StepOrder.LATEST, limit=ROWS_SHOWN)
    steps = (await engine.execute(latest)).steps[::-1]

    result = [] if report.run.result is None else [shown_payload(report.run.result, SUMMARY_CHARS)]
    outcome = [*_section("result", result), *_section("input", [_input(report, SUMMARY_CHARS)])]
    tables = _tables(report)
    journal = tables.pop("journal", [])
    is_whole = 0 < len(journal) <= ROWS_SHOWN + 1
    work = [
        *_section("failed children", table(["RUN", "HANDLER", "WHY"], rows) if rows else []),
        *(
            _section("journal", journal)
            if is_whole
            else _section("last steps", step_lines(steps) if steps else [])
        ),
    ]
    why = ["", *_why(report)]
    fields = [(name, value) for name, value in _fields(report, now) if name not in ONLY_WITH_ALL]
    # Where there are too many fields, those that say why the execution has ended stay.
    fields.sort(key=lambda field: field[0] not in ("run", "handler", "state", *OUTCOME_FIELDS))
    room = LINES_MAX - len(why) - len(outcome) - len(work)
    lines = [shorten(line, SUMMARY_CHARS) for line in field_lines(fields)[:room]] + why
    title, traceback = _traceback(report)
    optional = {title: [shorten(line, SUMMARY_CHARS) for line in traceback[-TRACEBACK_LINES:]], **tables}
    for title, rows_of_section in optional.items():
        section = _section(title, rows_of_section)
        if len(lines) + len(section) <= room + len(why):
            lines += section
    return [*lines, *outcome, *work]


def _section(title: str, lines: list[str]) -> list[str]:
    return ["", title, *lines] if lines else []


def _input(report: Report, size: int) -> str:
    call = task_call(report.input)
    return shown_payload(report.input, size) if call is None else shorten(printable(call.line()), size)


def _why(report: Report) -> list[str]:
    texts = report.explanation.sentence, report.explanation.would_change_it
    return [printable(text) for text in texts if text]


def _traceback(report: Report) -> tuple[str, list[str]]:
    """Return the title and the lines of the latest traceback, unless the execution has since completed."""
    failed = [attempt for attempt in report.attempts if attempt.failure_traceback]
    if not failed or report.run.public_state is PublicState.COMPLETED:
        return "", []
    # An exception's message can imitate any part of a traceback, so every line is marked.
    lines = marked_lines(failed[-1].failure_traceback.rstrip("\n"))
    return f"traceback of attempt {failed[-1].attempt_index + 1}", lines


async def _read(engine: AnyEngine, execution_id: str, *, is_complete: bool) -> Report:
    async def read[T](command_class: Callable[..., Command[T | None]], **fields: Any) -> T:
        result = await engine.execute(command_class(execution_id=execution_id, **fields))
        if result is None:
            raise errors.ExecutionNotFound(execution_id)
        return result

    snapshot, waitpoints = await read(DescribeExecutionArgs), await read(ListPendingWaitpointsArgs)
    left_out = snapshot.total_attempt_count - ATTEMPTS_SHOWN
    after = left_out - 1 if left_out > 0 else None
    attempts = await read(ListAttemptsArgs, cursor=after, limit=ATTEMPTS_SHOWN, with_tracebacks=True)

    children: Counter[str] = Counter()
    async for family in pages(engine, ListChildrenArgs(execution_id=execution_id, limit=500), "after"):
        children.update(str(child.public_state) for child in family.children)

    # The short form has the journal and the timeline only if they are short too.
    has_journal = has_timeline = is_complete
    if not is_complete:
        listed = await read(ListStepsArgs)
        shown = [step for step in listed.steps if not step.name.endswith(PLUMBING_SUFFIXES)]
        has_journal = len(shown) <= ROWS_SHOWN and listed.next_cursor is None
        has_timeline = (await read(ListEventsArgs, limit=ROWS_SHOWN)).next_cursor is None
    journal = (await read(ReadJournalArgs)).entries if has_journal else ()
    return Report(
        execution=await read(ReadExecutionInfoArgs),
        snapshot=snapshot,
        run=await read(ReadRunArgs),
        input=(await read(ReadExecutionContextArgs)).input_payload,
        explanation=await read(ExplainExecutionArgs),
        parent_id=family.parent_id,
        children=children,
        cost=await read(ReadCostArgs),
        attempts=attempts.attempts,
        waitpoints=waitpoints.entries,
        mailbox=waitpoints.mailbox,
        notes=(await read(ReadNotesArgs)).document,
        journal=journal if is_complete else tuple(filter(is_handlers_entry, journal)),
        timeline=await _timeline(engine, execution_id) if has_timeline else [],
    )


async def _timeline(engine: AnyEngine, execution_id: str) -> list[dict[str, Any]]:
    events: list[AnyEvent] = []
    async for page in pages(engine, ListEventsArgs(execution_id=execution_id, limit=PAGE_ROWS_MAX)):
        events += page.events
        # The event log can only be read from oldest to newest, so finding the latest events means reading the
        # earlier events too. Limit how many are read.
        if len(events) >= EVENTS_READ_MAX:
            break
    return [
        {"cursor": event.cursor, "family": family_of(event), "name": name, "at_ms": event.at_ms, "data": data}
        for event in events[-EVENTS_SHOWN:]
        for name, data in [format_event(event)]
    ]


def _fields(report: Report, now: int) -> list[tuple[str, object]]:
    info, view, vector = report.execution, report.run, report.execution.state_vector
    lease = report.snapshot.current_lease
    holder = lease and f"{lease.worker_instance_id}, ends {shown_age(lease.expires_at, now)}"
    percent = "" if view.progress_pct is None else f"{view.progress_pct}% "
    stage = "rolling back" if view.completed_at is None else "rolled back"
    if view.rollback and view.rollback.outcome == "success":
        stage = "on_end functions done"
    tags = dict(report.snapshot.tags)
    tenant, original_id = tags.pop(TENANT_TAG, None), tags.pop(FORKED_FROM_TAG, None)
    notes = shown_notes(report.notes, tags) if view.notes_version else None
    return [
        ("run", info.execution_id),
        ("handler", info.execution_kind),
        ("state", plain(vector.public_state)),
        ("key", view.idempotency_key),
        *(("running step", _running(step, now)) for step in view.running_steps),
        *(("failing", shown_try(failing)) for failing in [view.failing] if failing),
        ("phase", plain(vector.lifecycle_phase)),
        ("ownership", plain(vector.ownership_state)),
        ("eligibility", plain(vector.eligibility_state)),
        ("blocking reason", plain(vector.blocking_reason)),
        ("attempt state", plain(vector.attempt_state)),
        ("outcome", plain(vector.terminal_outcome)),
        ("lane", info.lane_id),
        ("namespace", info.namespace),
        ("tenant", tenant),
        ("priority", info.priority),
        ("capabilities", ", ".join(report.snapshot.required_capabilities)),
        ("tags", ", ".join(f"{key}={value}" for key, value in sorted(tags.items()))),
        ("lock", report.explanation.details.get("lock")),
        ("lock holder", report.explanation.details.get("lock_holder")),
        ("lock places", report.explanation.details.get("lock_places")),
        ("overlap", report.explanation.details.get("overlap")),
        ("failure hook", report.explanation.details.get("failure_hook")),
        ("hook of", report.explanation.details.get("hook_of")),
        ("forked from", original_id),
        ("parent", report.parent_id),
        ("children", _counted({plain(state): count for state, count in report.children.items()})),
        ("cost", _counted(report.cost.own)),
        ("cost with children", _counted(report.cost.tree) if report.children else ""),
        ("limits", _counted(report.cost.limits)),
        ("created", shown_time(info.created_at)),
        ("started", shown_time(info.started_at)),
        ("ended", shown_time(info.completed_at)),
        ("lease", lease and f"epoch {lease.lease_epoch}, {holder}"),
        ("notes", shown_payload(notes, RESULT_CHARS)),
        ("progress", percent + (view.progress_message or "")),
        ("failure", _failure(view)),
        ("failed in step", view.failure_step),
        ("cancelled because", view.cancellation_reason),
        ("rollback", view.rollback and f"{stage}: {view.rollback.done} of {view.rollback.total}"),
    ]


def _running(step: RunningStep, now: int) -> str:
    name = " > ".join(filter(None, (step.branch, step.name)))
    return f"{name}, started {shown_age(min(step.started_at, now), now)}"


def _tables(report: Report) -> dict[str, list[str]]:
    """Return the lines of each table that has rows, by title."""
    attempts = [
        [
            str(attempt.attempt_index + 1),
            attempt.attempt_type,
            plain(attempt.attempt_state),
            shown_time(attempt.started_at),
            shown_time(attempt.ended_at),
            attempt.worker_instance_id,
            _failure(attempt),
        ]
        for attempt in report.attempts
    ]
    waitpoints = [
        [
            waitpoint.waitpoint_id,
            waitpoint.waitpoint_key,
            waitpoint.state,
            ", ".join(waitpoint.required_signal_names) or "any",
            f"{waitpoint.token_kid}:{waitpoint.token_fingerprint}…",
        ]
        for waitpoint in report.waitpoints
    ]
    signals = [[kept.signal_id, kept.signal_name, kept.source_identity] for kept in report.mailbox]
    costs = [[step, _counted(spent)] for step, spent in report.cost.steps.items() if spent]
    events = [
        [
            shown_time(event["at_ms"]),
            event["family"],
            plain(event["name"]),
            shorten(_event_details(event), DETAIL_CHARS),
        ]
        for event in report.timeline
    ]
    tables = [
        ("attempts", ["#", "TYPE", "STATE", "STARTED", "ENDED", "WORKER", "FAILURE"], attempts),
        ("open waitpoints", ["WAITPOINT", "KEY", "STATE", "SIGNALS", "TOKEN"], waitpoints),
        ("buffered signals", ["SIGNAL", "NAME", "FROM"], signals),
        ("journal", JOURNAL_HEADERS, journal_rows(report.journal)),
        ("cost of steps", ["STEP", "COST"], costs),
        ("timeline", ["AT", "FAMILY", "EVENT", "DETAIL"], events),
    ]
    return {title: table(headers, rows) for title, headers, rows in tables if rows}


def _failure(ended: RunView | AttemptInfo) -> str:
    return shown_failure(ended.failure_category, awaited_words(ended.failure_reason or ""))


def _event_details(event: dict[str, Any]) -> str:
    if event["family"] == Family.TAG:
        return shown_details(event["data"])
    # In other events, the reason is a note or a failure's text.
    has_code = event["family"] == Family.LEASE or event["name"] == "suspended"
    details = {"handler" if name == "kind" else name: value for name, value in event["data"].items()}
    return plain_details(details, codes=("old", "new", "reason") if has_code else ("old", "new"))


def _counted(amounts: dict[str, int]) -> str:
    return ", ".join(f"{amount} {name}" for name, amount in sorted(amounts.items()))
