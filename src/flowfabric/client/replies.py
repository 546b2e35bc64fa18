"""Waiting for the reply to a request, or for a note. A waiting handler is suspended."""

import asyncio
import math
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from flowfabric import errors
from flowfabric.client.run_calls import Awaited, Ended, Open, Sender, handler_calls
from flowfabric.codec import decode_value
from flowfabric.contracts.base import Command
from flowfabric.contracts.replies import AwaitedValue, ReadNoteArgs, ReadReplyArgs, ReplyState, ReplyView
from flowfabric.contracts.signals import DeliverSignalResult, SignalDuplicate
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.topics import ended_topic, value_topic
from flowfabric.engine.outages import reading_values
from flowfabric.reruns.branches import waiting_for_others

CODED_REASON: Final = "only a client with the app's codecs can read the reason"
POLL_MS: Final = 1_000
"""The interval at which a waiting caller polls the store, in case it missed a notification."""


def reply_to(execution_id: str, sent: DeliverSignalResult) -> AwaitedValue:
    """Return the reply to wait for, which is that of the first request with the same key."""
    signal_id = sent.existing_signal_id if isinstance(sent, SignalDuplicate) else sent.signal_id
    return AwaitedValue(execution_id=execution_id, signal_id=signal_id)


def read_of(value: AwaitedValue) -> Command[ReplyView]:
    """Return the command that reads an awaited value."""
    if value.signal_id is None:
        return ReadNoteArgs(execution_id=value.execution_id, name=value.note)
    return ReadReplyArgs(execution_id=value.execution_id, signal_id=value.signal_id)


def topics_of(value: AwaitedValue) -> tuple[str, str]:
    """Return the topics of the changes that can end a wait for a value."""
    return ended_topic(value.execution_id), value_topic(value.execution_id, value.signal_id)


async def wait_for_value(sender: Sender, value: AwaitedValue, timeout_ms: int | None) -> ReplyView:
    """Wait until a reply or a note is given.

    Raises:
        RequestDeclined, RequestUnanswered, TimeoutError: see ``Run.ask``.
    """
    if (calls := handler_calls()) is None:
        view = await _wait_here(sender, value, math.inf if timeout_ms is None else timeout_ms)
    else:
        wait_here = partial(_wait_here, sender, value, math.inf)
        awaited = Awaited(_describe(value), partial(_look, value), ReplyView, wait_here)
        name = (
            ("run.reply", value.signal_id)
            if value.signal_id
            else ("run.note", value.execution_id, value.note)
        )
        view = await calls.wait(sender, name, awaited, timeout_ms)
    if view.state is ReplyState.DECLINED:
        is_coded = calls is None and coded_header(view.payload, view.payload_encoding) is not None
        reason = CODED_REASON if is_coded else decoded(view, Any)
        raise errors.RequestDeclined(reason=reason, execution_id=value.execution_id)
    if view.state is ReplyState.UNANSWERED:
        raise unanswered(value)
    return view


def decoded(view: ReplyView, expected: Any) -> Any:
    """Return the payload of a reply or a note as the expected type."""
    value = None if view.payload is None else decode_value(view.payload, view.payload_encoding, expected)
    if (calls := handler_calls()) is not None:
        calls.note_result(value, expected)
    return value


def unanswered(value: AwaitedValue) -> errors.RequestUnanswered:
    """Return the error for a value that will not come."""
    if value.signal_id is not None:
        return errors.RequestUnanswered(execution_id=value.execution_id, signal_id=value.signal_id)
    return errors.RequestUnanswered(
        f"The run {value.execution_id} has ended without the note {value.note!r}. Check its outcome.",
        execution_id=value.execution_id,
    )


async def _look(value: AwaitedValue, sender: Sender) -> Ended | Open:
    view = await sender.execute(read_of(value))
    if view.state is ReplyState.OPEN:
        return Open(value.execution_id, value=value)
    return Ended(view, view.decided_at, unanswered(value) if view.state is ReplyState.UNANSWERED else None)


async def _wait_here(sender: Sender, value: AwaitedValue, timeout_ms: float) -> ReplyView:
    limit = asyncio.timeout(None if timeout_ms == math.inf else timeout_ms / 1_000)
    with sender.engine().notifier.subscribe(*topics_of(value)) as changes, reading_values():
        view = await sender.execute(read_of(value))
        try:
            async with limit, waiting_for_others() if view.state is ReplyState.OPEN else nullcontext():
                while view.state is ReplyState.OPEN:
                    await changes.wait_or_poll(POLL_MS)
                    view = await sender.execute(read_of(value))
        except TimeoutError as error:
            if limit.expired():
                advice = (
                    "Ask with an idempotency key to find the reply later" if value.signal_id else "Wait again"
                )
                error.args = (f"{_describe(value)} has not ended within {timeout_ms / 1_000:g} s. {advice}.",)
            raise
        return view


def _describe(value: AwaitedValue) -> str:
    awaited = "a reply" if value.signal_id else f"the note {value.note!r}"
    return f"the wait for {awaited} of the run {value.execution_id}"
