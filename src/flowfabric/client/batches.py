"""The ids of failed ``submit_many`` calls, which make repeating them safe.

The ids of a failed call are remembered for a while. The same call gets them again, so the engine finds the
executions that were stored, also those whose reply was lost, and creates only the others.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.executions import CreateExecutionArgs

REMEMBERED_S: Final = 900.0
"""How long after its latest failure the same call counts as a repetition, and not as new work."""
REMEMBERED_MAX: Final = 64
"""How many failed calls are remembered, the latest."""


class _FailedBatch(NamedTuple):
    digest: bytes
    rest_digest: bytes
    """Of the submissions that were not confirmed."""
    ids: list[str]
    rest_ids: list[str]
    failed_at: float


class FailedBatches:
    """The failed calls of one app. Any thread may use it."""

    def __init__(self) -> None:
        self._batches: list[_FailedBatch] = []
        self._lock = threading.Lock()

    def remember(self, commands: Sequence[CreateExecutionArgs], rest: Sequence[CreateExecutionArgs]) -> None:
        """Note a failed call, and those of its submissions that were not confirmed."""
        ids, rest_ids = ([command.execution_id for command in part] for part in (commands, rest))
        batch = _FailedBatch(_digest(commands), _digest(rest), ids, rest_ids, time.monotonic())
        with self._lock:
            self._batches = [*self._batches, batch][-REMEMBERED_MAX:]

    def resume(self, commands: list[CreateExecutionArgs]) -> list[CreateExecutionArgs]:
        """Return the commands with their earlier ids if they repeat a failed call or its unconfirmed part."""
        if not self._batches:
            return commands
        digest, oldest = _digest(commands), time.monotonic() - REMEMBERED_S
        with self._lock:
            self._batches = [batch for batch in self._batches if batch.failed_at > oldest]
            found = next((one for one in self._batches if digest in (one.digest, one.rest_digest)), None)
            if found is None:
                return commands
            self._batches.remove(found)
        ids = found.ids if digest == found.digest else found.rest_ids
        return [replace(command, execution_id=own) for command, own in zip(commands, ids, strict=True)]


def _digest(commands: Sequence[CreateExecutionArgs]) -> bytes:
    from flowfabric.core.rules.submissions import request_digest  # noqa: PLC0415 - it loads all rules

    try:
        return hashlib.sha256(b"".join(map(request_digest, commands))).digest()
    except (
        TypeError,
        ValueError,
        OverflowError,
    ):  # an option that the engine refuses; it equals no other call
        return os.urandom(32)
