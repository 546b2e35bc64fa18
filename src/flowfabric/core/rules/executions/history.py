"""Reading what has happened to one execution, page by page."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.contracts.history import (
    AttemptInfo,
    ListAttemptsArgs,
    ListAttemptsPage,
    ListSignalsArgs,
    ListSignalsPage,
    SignalInfo,
)
from flowfabric.core.projection import project
from flowfabric.core.records import PastAttempt, Signal, Traceback
from flowfabric.core.registry import rule

if TYPE_CHECKING:
    from flowfabric.core.records import Attempt, Execution
    from flowfabric.core.work import Work


@rule(ListAttemptsArgs, query=True)
def list_attempts(work: Work, args: ListAttemptsArgs) -> ListAttemptsPage:
    """A page of attempts, the earliest first."""
    execution = work.execution(args.execution_id)
    if execution.attempt is None:
        return ListAttemptsPage(attempts=())
    first = 0 if args.cursor is None else args.cursor + 1
    behind = min(execution.attempt_count, first + args.limit)
    latest = execution.attempt.attempt_index  # which is kept in the execution itself
    earlier = [f"{args.execution_id}/{index}" for index in range(first, min(behind, latest))]
    attempts = [past.attempt for past in work.read_all(PastAttempt, earlier) if past is not None]
    if first <= latest < behind:
        attempts.append(execution.attempt)
    tracebacks = tracebacks_of(work, execution, attempts) if args.with_tracebacks else [""] * len(attempts)
    return ListAttemptsPage(
        attempts=tuple(
            project(AttemptInfo, attempt, attempt_state=attempt.state, failure_traceback=traceback)
            for attempt, traceback in zip(attempts, tracebacks, strict=True)
        ),
        next_cursor=behind - 1 if first < behind < execution.attempt_count else None,
    )


def tracebacks_of(work: Work, execution: Execution, attempts: list[Attempt]) -> list[str]:
    """The traceback of each attempt; empty where there is none."""
    identities = [f"{execution.execution_id}/{attempt.attempt_index}" for attempt in attempts]
    return ["" if found is None else found.text for found in work.read_all(Traceback, identities)]


@rule(ListSignalsArgs, query=True)
def list_signals(work: Work, args: ListSignalsArgs) -> ListSignalsPage:
    """A page of signals in the order in which they arrived."""
    execution = work.execution(args.execution_id)
    first = 1 if args.cursor is None else args.cursor + 1
    last = min(execution.signal_count, first + args.limit - 1)
    identities = [f"{args.execution_id}/{sequence}" for sequence in range(first, last + 1)]
    signals = [found for found in work.read_all(Signal, identities) if found is not None]
    return ListSignalsPage(
        signals=tuple(
            project(SignalInfo, one, payload=one.payload if args.with_payloads else None) for one in signals
        ),
        next_cursor=last if first <= last < execution.signal_count else None,
    )
