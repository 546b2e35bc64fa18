"""The ``export`` subcommand."""

import sys
from argparse import Namespace
from contextlib import aclosing, suppress

from flowfabric.cli.exits import OK
from flowfabric.cli.output import end_progress, print_note, print_progress, printable
from flowfabric.cli.session import open_engine
from flowfabric.cli.verbs.lists import filter_of
from flowfabric.client.exports import FORMATS, export_runs, log_export
from flowfabric.client.text_search import unreadable_note
from flowfabric.stores.urls import is_server
from flowfabric.util.escapes import escape_json, escape_lines


async def export(arguments: Namespace) -> int:
    """Run ``flowfabric export``."""
    criteria, file_format = filter_of(arguments), FORMATS[arguments.format]
    exported, unreadable, has_begun = 0, 0, False
    # On a terminal, the progress line would mix with the runs.
    shows_progress = not sys.stdout.isatty()
    async with (
        open_engine(arguments) as engine,
        aclosing(export_runs(engine.execute, criteria, file_format)) as chunks,
    ):
        try:
            async for chunk in chunks:
                # The first chunk has no runs, and shows that the filter was accepted.
                is_to_log = not has_begun and is_server(arguments.url)
                if is_to_log and (problem := await log_export(engine.execute, criteria, arguments.format)):
                    print_note(printable(f"this export may be missing from the operator log: {problem}"))
                has_begun = True
                _write(chunk.data, arguments.format)
                exported += chunk.runs
                unreadable += chunk.unreadable
                if shows_progress:
                    print_progress(f"exported {exported:,}")
        except BaseException:
            if has_begun:
                with suppress(OSError):
                    _write(file_format.failure_mark, arguments.format)
            raise
        finally:
            if has_begun and shows_progress:
                end_progress()
    if unreadable:
        print_note(unreadable_note(unreadable))
    return OK


def _write(data: bytes, format_name: str) -> None:
    """Write UTF-8 bytes to standard output. A terminal gets escapes and no byte-order mark."""
    if sys.stdout.isatty():
        escape = escape_json if format_name == "jsonl" else escape_lines
        data = "\n".join(map(escape, data.decode("utf-8-sig").replace("\r\n", "\n").split("\n"))).encode()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
