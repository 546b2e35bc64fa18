"""``retention``: remove what ended long ago."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.app import failed_retention_ms_of, retention_ms_of
from flowfabric.cli.exits import OK, UsageError
from flowfabric.cli.output import print_fields, print_json, print_note
from flowfabric.cli.session import execute
from flowfabric.contracts.retention import TrimRetentionArgs

if TYPE_CHECKING:
    from argparse import Namespace


async def trim(arguments: Namespace) -> int:
    """Carry out ``retention``."""
    kept_ms = failed_ms = arguments.older_than
    if kept_ms is None:
        kept_ms, failed_ms = configured_retention_ms()
    if kept_ms is None:
        raise UsageError("FF_RETENTION is off. Say --older-than to remove something all the same.")
    command = TrimRetentionArgs(retention_ms=kept_ms, failed_retention_ms=failed_ms, limit=arguments.limit)
    trimmed = await execute(arguments, command, everywhere=True)
    if arguments.json:
        print_json(trimmed)
        return OK
    counts = {"executions": trimmed.executions, "flows": trimmed.flows, "events": trimmed.events}
    print_fields((name, str(count)) for name, count in counts.items())
    if trimmed.more:
        print_note("There may be more; run it again.")
    return OK


def configured_retention_ms() -> tuple[int | None, int]:
    """What the environment says, for what has ended and for what has failed.

    Raises:
        UsageError: it cannot be read.
    """
    try:
        return retention_ms_of(None), failed_retention_ms_of()
    except ValueError as error:
        raise UsageError(f"FF_RETENTION or FF_FAILED_RETENTION: {error}.") from error
