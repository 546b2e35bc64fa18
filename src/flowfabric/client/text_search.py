"""The client's part of a search for a text: the values that only the app's codecs can read."""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_text import WantedText
from flowfabric.engine.outages import reading_values
lazy from flowfabric.client.run_calls import Sender
lazy from flowfabric.contracts.reads import ListExecutionsResult, ListExecutionSummariesArgs

RUNS_PER_READ: Final = 8
"""The number of runs whose values are in memory together. Offloaded values can be very large."""


async def list_with_codecs(sender: Sender, args: ListExecutionSummariesArgs) -> ListExecutionsResult:
    """Return a page of a list, after decoding and searching the runs that the engine could not read.

    Raises:
        CodecUnavailable: a codec's bucket or key service has failed.
    """
    if args.filter.contains is None or sender.engine().codecs is None:
        return await sender.execute(args)
    page = await sender.execute(replace(args, with_unreadable=True))
    wanted, left_out, unreadable = WantedText(args.filter.contains), set(page.unreadable), []
    for start in range(0, len(page.unreadable), RUNS_PER_READ):
        ids = page.unreadable[start : start + RUNS_PER_READ]
        with reading_values():
            views = await sender.execute_many([ReadRunArgs(execution_id=one, with_input=True) for one in ids])
        for view in views:
            if isinstance(view, errors.ExecutionNotFound):
                continue
            if isinstance(view, Exception):
                raise view
            values = (view.input or b"", view.input_encoding), (view.result or b"", view.result_encoding)
            plain = [value for value in values if coded_header(*value) is None]
            if any(wanted.is_in(*value) for value in plain):
                left_out.remove(view.execution_id)
            elif len(plain) < len(values):
                unreadable.append(view.execution_id)
    rows = tuple(row for row in page.executions if row.execution_id not in left_out)
    return replace(page, executions=rows, total_returned=len(rows), unreadable=tuple(unreadable))


def unreadable_note(count: int) -> str:
    """Return the message for runs that a search has left out because it could not read them."""
    return (
        f"Runs that could not be searched, because a codec has encoded their input or result: {count:,}. "
        "Use ff.runs(contains=...) in an app that has their codecs and keys."
    )
