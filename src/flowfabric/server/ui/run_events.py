"""The events on an execution's page, in words. Those about leases are listed apart."""

from typing import Final

from flowfabric.contracts.events import (
    AnyEvent,
    CompletionEvent,
    Family,
    HistoryEvent,
    LeaseChange,
    LeaseEvent,
    ListEventsArgs,
    SignalEvent,
    TagEvent,
)
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.rules.signals.timeouts import TIMEOUT_SIGNAL
lazy from flowfabric.server.ui.request import PageRequest
lazy from flowfabric.server.ui.routing import Context

EVENTS_READ: Final = 500
"""The number of events on one page. It is high because most are lease renewals, which are not shown."""


async def read_events(request: PageRequest) -> Context:
    """Build the template context for the events after the cursor in the ``events`` query parameter."""
    listed = await request.read(
        ListEventsArgs(execution_id=request.execution_id, cursor=request.query("events"), limit=EVENTS_READ)
    )
    events, leases = [], []
    for event in listed.events:
        if not isinstance(event, LeaseEvent):
            events.append((event.at_ms, *_describe(event)))
        elif event.change is not LeaseChange.RENEWED:
            detail = event.worker_instance_id, _in_words(event.reason or "")
            leases.append((event.at_ms, f"lease {event.change}", ", ".join(filter(None, detail))))
    return {"events": events, "lease_events": leases, "later_events": listed.next_cursor}


def _describe(event: AnyEvent) -> tuple[str, str]:
    match event:
        case CompletionEvent():
            return "completed" if event.outcome is TerminalOutcome.SUCCESS else event.outcome, ""
        case SignalEvent():
            is_timeout = event.signal_name == TIMEOUT_SIGNAL
            return (
                ("a wait timed out", "")
                if is_timeout
                else (f"signal {event.signal_name}", event.source_identity)
            )
        case TagEvent():
            return f"tags {event.change}", ", ".join(event.changed)
        case HistoryEvent(name="call_changed", data={"call": call, "effect": effect}):
            if effect == "reused":
                return "call changed", f"{call} was not repeated, although a varying value or header differs"
            return "call changed", f"{call} ran again with other values"
        case HistoryEvent(name="drift", data={"call": call}):
            return "drift", f"{call} was given other arguments than it was recorded with"
        case HistoryEvent(name="doubtful_compensation", data={"call": call}):
            return "doubtful compensation", f"{call} ran, although the task group before it was cut short"
        case HistoryEvent(name="step_undone", data={"call": call}):
            return "step undone", f"the handler has cancelled {call}, so its compensation has run"
        case HistoryEvent(name="background_failure", data={"call": call, "error_class": error_class}):
            return "background failure", f"{call} raised {error_class} in a task that nobody awaited"
    assert not isinstance(event, LeaseEvent)
    details = (event.data.get(name) for name in ("actor", "reason"))
    detail = ": ".join(str(detail) for detail in details if detail)
    # An operator's reason is text, but the engine's is a code.
    if event.family is not Family.OPERATOR:
        detail = "" if detail == event.name else _in_words(detail)
    return event.name.replace("_", " "), detail


def _in_words(code: str) -> str:
    """Turn one of the engine's reason codes into the page's words."""
    return (
        code.replace("execution_deadline", "deadline").replace("failed_terminal", "failed").replace("_", " ")
    )
