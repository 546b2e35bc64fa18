"""Answering a request. The journal names the answer by its request, so no other call can take its entry."""

from typing import Any

from flowfabric.codec import encode_message, require_size
from flowfabric.contracts.journal import JournalEntry
from flowfabric.contracts.limits import NAME_CHARS_MAX, RESULT_BYTES_MAX
from flowfabric.contracts.replies import REQUEST_CATEGORY, WriteReplyArgs
from flowfabric.core.journal.roles import Role
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task.calls.notes import Execute, write_once
from flowfabric.task.journal.signals import ReceivedSignal
from flowfabric.task.runtime import Runtime
from flowfabric.util.arguments import refusal


async def answer(runtime: Runtime, request: ReceivedSignal, value: Any, *, is_declined: bool) -> None:
    """Implement ``Task.reply`` and ``Task.decline``."""
    if not isinstance(request, ReceivedSignal):
        raise refusal("request", type(request).__name__, "the value that wait_for_signal has returned")
    if is_declined and not isinstance(value, str):
        raise refusal("reason", type(value).__name__, "a str")
    journal, method = runtime.journal, "decline" if is_declined else "reply"
    if journal.select(_plain_signal_id, request.signal_id):
        return
    name = f"{method} {request.name[: NAME_CHARS_MAX // 2]} {request.signal_id}"
    journal_key = None if is_inside_step() else journal.next_key(name, alike="from threads")
    # Another branch may change the value while this call waits for its turn.
    plain = (b"", None) if journal_key in journal.recorded else encode_message(value)

    async def write(fields: dict[str, Any], execute: Execute) -> None:
        data, encoding = await runtime.leased.encode(*plain)
        require_size(data, RESULT_BYTES_MAX, "the reason" if is_declined else "the reply")
        await execute(
            WriteReplyArgs(
                **fields,
                signal_id=request.signal_id,
                payload=data,
                payload_encoding=encoding,
                is_declined=is_declined,
            )
        )

    await write_once(runtime, journal_key, Role.REPLY, method, write)


def _plain_signal_id(entry: JournalEntry) -> str | None:
    """Return the id of the signal that has ended a wait, unless it is a request."""
    signal = entry.signals[-1] if entry.signals else None
    return None if signal is None or signal.signal_category == REQUEST_CATEGORY else signal.signal_id
