"""The subcommands that print events and stream frames: ``events``, ``log`` and ``tail``."""

import asyncio
from argparse import Namespace
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec

from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import print_each, print_note, print_result, printable, shown_payload
from flowfabric.cli.session import open_engine
from flowfabric.contracts.events import (
    FROM_NOW,
    FROM_START,
    AnyEvent,
    CompletionEvent,
    Family,
    HistoryEvent,
    LeaseEvent,
    OperatorAction,
    ReadOperatorLogArgs,
    SignalEvent,
    TagEvent,
    TailEventsArgs,
    family_of,
)
from flowfabric.contracts.states import state_word
from flowfabric.core.events import is_part_of_bulk
from flowfabric.core.instants import shown_time
from flowfabric.errors import StoreError
lazy from flowfabric.client.runs import Run
lazy from flowfabric.client.updates import ExactUpdates, Update
lazy from flowfabric.util.json_text import exact_builtins

RETRY_DELAY_S: Final = 1.0
"""The delay before retrying an unreachable store or server."""


async def log(arguments: Namespace) -> int:
    """Run ``flowfabric log``.

    The text is for people: newest first, with one line for a bulk action. ``--json`` is for programs, and
    prints every operator event in commit order, like ``flowfabric events``.
    """
    arguments.family, arguments.tag = (Family.OPERATOR,), None
    if arguments.json or arguments.follow:
        return await events(arguments, folds_bulks=not (arguments.json or arguments.execution))
    command = ReadOperatorLogArgs(execution_id=arguments.execution, after=arguments.cursor or FROM_START)
    async with open_engine(arguments, everywhere=arguments.everywhere) as engine:
        # Read the end of the log first, so that continuing from it misses no action.
        end = await engine.execute(TailEventsArgs(families=frozenset(arguments.family), limit=1))
        while True:
            page = await engine.execute(command)
            print_each(arguments, (), *map(_action_line, page.actions))
            if page.next_cursor is None:
                return print_each(arguments, (), note=f"for later actions, add --cursor {end.next_cursor}")
            command = msgspec.structs.replace(command, cursor=page.next_cursor)


def _action_line(action: OperatorAction) -> str:
    result = {} if action.bulk is None else msgspec.to_builtins(action.bulk)
    return event_line(msgspec.structs.replace(action.event, data=action.event.data | result))


async def events(arguments: Namespace, *, folds_bulks: bool = False) -> int:
    """Run ``flowfabric events``. With ``folds_bulks``, following skips the runs of bulk actions."""
    try:
        families = frozenset(map(Family, arguments.family or Family))
    except ValueError as error:
        raise UsageError(f"{error}. Choose from: {', '.join(sorted(Family))}.") from error
    filters = {"execution_id": arguments.execution, "tag": arguments.tag}
    async with open_engine(arguments, everywhere=arguments.everywhere) as engine:
        if arguments.follow:
            feed = engine.subscribe(*families, after=arguments.cursor or FROM_NOW, **filters)
            while (event := await next_event(feed)) is not None:
                if not (folds_bulks and isinstance(event, HistoryEvent) and is_part_of_bulk(event)):
                    print_result(arguments, event, event_line(event))
            return OK
        previous, cursor = "", arguments.cursor or FROM_START
        while cursor != previous:  # The cursor stops advancing at the end of the event log.
            page = await engine.execute(TailEventsArgs(families=families, after=cursor, **filters))
            print_each(arguments, page.events, *map(event_line, page.events))
            previous, cursor = cursor, page.next_cursor
    return print_each(arguments, [], note=f"continue with --cursor {cursor}")


async def next_event(feed: AsyncIterator[AnyEvent]) -> AnyEvent | None:
    """Return the feed's next event, or None at its end.

    Retries indefinitely while the store is unreachable.
    """
    last_error = ""
    while True:
        try:
            return await anext(feed)
        except StopAsyncIteration:
            return None
        except StoreError as error:
            if not error.retryable:
                raise
            if str(error) != last_error:
                last_error = str(error)
                print_note(f"{last_error} Retrying until it responds.")
        await asyncio.sleep(RETRY_DELAY_S)


def event_line(event: AnyEvent) -> str:
    """Format an event as one line: time, family, name, execution or flow, and key details."""
    name, details = format_event(event)
    subject, shown = event.execution_id or event.flow_id or "-", shown_details(details)
    return printable(f"{shown_time(event.at_ms)}  {family_of(event)} {name}  {subject}  {shown}").rstrip()


def shown_details(details: dict[str, Any]) -> str:
    """Format an event's non-empty details as ``key=value`` pairs."""
    return " ".join(f"{key}={value}" for key, value in details.items() if value not in (None, ""))


def format_event(event: AnyEvent) -> tuple[str, dict[str, Any]]:
    """Return an event's name and its most informative details."""
    match event:
        case CompletionEvent():
            return event.outcome, {"reason": event.failure_reason}
        case LeaseEvent():
            worker = event.worker_instance_id
            return event.change, {
                "epoch": event.lease_epoch,
                "worker": worker,
                "reason": event.reason,
            }
        case SignalEvent():
            return event.effect, {"name": event.signal_name, "from": event.source_identity}
        case TagEvent():
            return event.change, dict(event.changed)
        case HistoryEvent():
            return event.name, dict(event.data)


async def tail(arguments: Namespace) -> int:
    """Run ``flowfabric tail``."""
    async with open_engine(arguments) as engine:
        run = Run[Any](lambda: engine, arguments.execution_id, arguments.namespace)
        await run.view()
        if arguments.all:
            async for update in ExactUpdates(lambda: engine, arguments.namespace, arguments.execution_id):
                print_result(arguments, exact_builtins(update), _update_line(update))
            return OK
        async for frame in run.stream(arguments.attempt):
            at, kind = shown_time(int(frame.id.partition("-")[0])), frame.fields.get("frame_type", "")
            print_result(
                arguments, frame, printable(f"{at}  {kind}  {shown_payload(frame.payload)}").rstrip()
            )
    return OK


def _update_line(update: Update) -> str:
    content = update.content
    match update.name:
        case "frame":
            parts = [content["type"], _as_text(content["payload"])]
        case "progress":
            parts = [content["percent"] is not None and f"{content['percent']}%", content["message"]]
        case "approval":
            parts = [content["name"], content["question"]]
        case "note":
            parts = [f"{name}={_as_text(value)}" for name, value in content.items()]
        case _:
            parts = [
                state_word(content["state"]),
                content["failure_reason"] or content["cancellation_reason"],
            ]
    return printable(f"{update.name:<8}  {'  '.join(filter(None, parts))}")


def _as_text(value: Any) -> str:
    if isinstance(value, str):
        return value
    return shown_payload(value if isinstance(value, bytes) else msgspec.json.encode(value))
