"""Paginated queries for an execution's attempts and signals."""

from flowfabric.contracts.history import (
    AttemptInfo,
    ListAttemptsArgs,
    ListAttemptsPage,
    ListSignalsArgs,
    ListSignalsPage,
    SignalInfo,
)
from flowfabric.core.projection import project
from flowfabric.core.records import Attempt, Execution, PastAttempt, Signal, Traceback
from flowfabric.core.registry import rule
lazy from flowfabric.core.work import Work


@rule(ListAttemptsArgs, query=True)
def list_attempts(work: Work, args: ListAttemptsArgs) -> ListAttemptsPage:
    """Return a page of the execution's attempts, oldest first."""
    execution = work.execution(args.execution_id)
    if execution.attempt is None:
        return ListAttemptsPage(attempts=())
    first = max(execution.first_attempt, 0 if args.cursor is None else args.cursor + 1)
    end = min(execution.attempt_count, first + args.limit)
    latest = execution.attempt.attempt_index  # The latest attempt is stored in the execution record.
    earlier = [f"{args.execution_id}/{index}" for index in range(first, min(end, latest))]
    attempts = [past.attempt for past in work.read_all(PastAttempt, earlier) if past is not None]
    if first <= latest < end:
        attempts.append(execution.attempt)
    tracebacks = tracebacks_of(work, execution, attempts) if args.with_tracebacks else [""] * len(attempts)
    return ListAttemptsPage(
        attempts=tuple(
            project(AttemptInfo, attempt, attempt_state=attempt.state, failure_traceback=traceback)
            for attempt, traceback in zip(attempts, tracebacks, strict=True)
        ),
        next_cursor=end - 1 if first < end < execution.attempt_count else None,
    )


def tracebacks_of(work: Work, execution: Execution, attempts: list[Attempt]) -> list[str]:
    """Return each attempt's traceback, or an empty string for an attempt that has none."""
    identities = [f"{execution.execution_id}/{attempt.attempt_index}" for attempt in attempts]
    return ["" if record is None else record.text for record in work.read_all(Traceback, identities)]


@rule(ListSignalsArgs, query=True)
def list_signals(work: Work, args: ListSignalsArgs) -> ListSignalsPage:
    """Return a page of the execution's signals in order of arrival, from its latest restart on."""
    execution = work.execution(args.execution_id)
    earlier = 0 if execution.round is None else execution.round.earlier_signals
    first = (earlier if args.cursor is None else args.cursor) + 1
    last = min(execution.signal_count, first + args.limit - 1)
    identities = [f"{args.execution_id}/{sequence}" for sequence in range(first, last + 1)]
    signals = [signal for signal in work.read_all(Signal, identities) if signal is not None]
    return ListSignalsPage(
        signals=tuple(
            project(SignalInfo, signal, payload=signal.payload if args.with_payloads else None)
            for signal in signals
        ),
        next_cursor=last if first <= last < execution.signal_count else None,
    )
