"""A server that is newer than this client: unknown values in its answers do not stop the client."""

import inspect
from enum import Enum
from typing import Any

import pytest

import flowfabric.contracts
from flowfabric.contracts.events import CompletionEvent, EventsPage, HistoryEvent
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import LaneState, PublicState, TerminalOutcome
from flowfabric.contracts.words import Word
from flowfabric.core.registry import result_type_of
from flowfabric.errors import (
    Conflict,
    Contention,
    FlowFabricError,
    InvalidInput,
    LimitExceeded,
    NotFound,
    StateRefusal,
    StoreError,
    Unavailable,
)
from flowfabric.remote.problems import error_of
from flowfabric.remote.version_skew import read_answer

COMMON = {"cursor": "c", "at_ms": 1, "namespace": "n", "execution_id": "x"}
COMPLETION = {**COMMON, "type": "Completion", "outcome": "success", "generation": 0}


def page_with(*events: dict[str, Any]) -> EventsPage:
    told = {"type": "Events", "next_cursor": "behind", "events": events}
    found: EventsPage = read_answer(pack(told, MSGPACK), EventsPage)
    return found


def test_a_word_that_is_unknown_is_kept() -> None:
    first, second = page_with(
        {**COMPLETION, "outcome": "triumph"},
        {**COMMON, "type": "History", "family": "schedule", "name": "made", "data": {}},
    ).events
    assert isinstance(first, CompletionEvent)
    assert isinstance(first.outcome, TerminalOutcome)
    assert f"{first.outcome}" == first.outcome == "triumph"
    assert isinstance(second, HistoryEvent)
    assert second.family == "schedule"


def test_an_event_that_cannot_be_read_is_left_out_and_the_feed_goes_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    page = page_with(
        COMPLETION,
        {**COMMON, "type": "Schedule", "at": 1},
        {**COMPLETION, "generation": "the second"},
        {**COMPLETION, "failure_reason": ["several"], "more": 1},
    )
    assert [event.cursor for event in page.events] == ["c", "c"]
    assert page.next_cursor == "behind"
    assert "If the server is newer than this client" in caplog.text


def test_an_outcome_that_is_unknown_is_given_out_with_its_fields() -> None:
    told = pack({"type": "Parked", "execution_id": "x"}, MSGPACK)
    outcome = read_answer(told, result_type_of(CreateExecutionArgs))
    assert (outcome.name, outcome.execution_id) == ("Parked", "x")
    with pytest.raises(AttributeError, match="Parked has no lane_id"):
        _ = outcome.lane_id


def test_an_unreadable_answer_advises_installing_the_servers_version() -> None:
    with pytest.raises(Unavailable, match="Install its version of flowfabric"):
        read_answer(pack({"public_state": 1}, MSGPACK), RunView)


@pytest.mark.parametrize(
    ("status", "told", "family"),
    [
        (400, {}, InvalidInput),
        (404, {}, NotFound),
        (409, {"kind": "contention", "retryable": True}, Contention),
        (409, {"kind": "conflict", "retryable": False}, Conflict),
        (409, {"kind": "state_conflict", "retryable": False}, StateRefusal),
        (429, {}, LimitExceeded),
        (500, {}, StoreError),
    ],
)
def test_an_error_that_is_unknown_is_one_of_its_family(
    status: int, told: dict[str, Any], family: type[FlowFabricError]
) -> None:
    error = error_of(status, {"code": "brand_new", "message": "words", **told})
    assert (type(error), error.message, error.details["code"]) == (family, "words", "brand_new")


def test_every_enumeration_of_an_answer_can_grow() -> None:
    known = inspect.getmembers(flowfabric.contracts, inspect.isclass)
    closed = [name for name, one in known if issubclass(one, Enum) and not issubclass(one, Word)]
    assert closed == []


def test_unknown_enumeration_values_are_refused_in_requests() -> None:
    page_with({**COMPLETION, "outcome": "triumph"})
    for word in (PublicState, LaneState):
        with pytest.raises(ValueError, match="triumph"):
            word("triumph")
        with pytest.raises(InvalidInput):
            unpack(pack("triumph", MSGPACK), word, MSGPACK)
