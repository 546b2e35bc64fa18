"""``tail``: frames as they are written, or all that happens to a run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from flowfabric.cli.exits import OK
from flowfabric.cli.output import print_json, printable, shown_payload
from flowfabric.cli.session import open_engine
from flowfabric.core.instants import shown_time
from flowfabric.run import Run

if TYPE_CHECKING:
    from argparse import Namespace

    from flowfabric.contracts.streams import StreamFrame
    from flowfabric.following import Update


async def tail(arguments: Namespace) -> int:
    """Carry out ``tail``."""
    async with open_engine(arguments) as engine:
        followed = Run[Any](lambda: engine, arguments.execution_id, arguments.namespace)
        await followed.view()
        if arguments.all:
            async for update in followed.follow():
                if arguments.json:
                    print_json(msgspec.to_builtins(update))
                else:
                    print(_update_line(update), flush=True)
            return OK
        async for frame in followed.stream(arguments.attempt):
            if arguments.json:
                print_json(frame)
            else:
                print(frame_line(frame), flush=True)
    return OK


def frame_line(frame: StreamFrame) -> str:
    """When, what kind, and the payload."""
    at_ms = int(frame.id.partition("-")[0])
    kind = printable(frame.fields.get("frame_type", ""))
    return f"{shown_time(at_ms)}  {kind}  {shown_payload(frame.payload)}".rstrip()


def _update_line(update: Update) -> str:
    content = update.content
    match update.name:
        case "frame":
            parts = [content["type"], _as_text(content["payload"])]
        case "progress":
            parts = [content["percent"] is not None and f"{content['percent']}%", content["message"]]
        case "note":
            parts = [f"{name}={_as_text(value)}" for name, value in content.items()]
        case _:
            parts = [content["state"], content["failure_reason"] or content["cancellation_reason"]]
    return printable(f"{update.name:<8}  {'  '.join(filter(None, parts))}")


def _as_text(value: Any) -> str:
    if isinstance(value, str):
        return value
    return shown_payload(value if isinstance(value, bytes) else msgspec.json.encode(value))
