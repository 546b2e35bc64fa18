"""A cache of the execution ids used by failed ``submit_many`` calls, so that the calls are safe to repeat.

A repeated call reuses the ids of the failed call. The engine then recognises the executions that were already
stored, even if the confirmation was lost, and creates only the missing executions.
"""

import hashlib
import os
import threading
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

lazy from flowfabric.contracts.executions import CreateExecutionArgs
lazy from flowfabric.core.rules.submissions import request_digest

REMEMBERED_S: Final = 900.0
"""How long a failed ``submit_many`` call is remembered after its latest failure.

During this time, an identical call is treated as a retry instead of a new submission.
"""
REMEMBERED_MAX: Final = 64
"""The maximum number of failed calls to remember. The oldest are dropped first."""


class _FailedBatch(NamedTuple):
    digest: bytes
    rest_digest: bytes
    """The hash of those submissions in the failed call that were not confirmed as stored."""
    ids: list[str]
    rest_ids: list[str]
    failed_at: float


class FailedBatches:
    """The recently failed ``submit_many`` calls of one app. Thread-safe."""

    def __init__(self) -> None:
        self._batches: list[_FailedBatch] = []
        self._lock = threading.Lock()

    def remember(self, commands: Sequence[CreateExecutionArgs], rest: Sequence[CreateExecutionArgs]) -> None:
        """Record a failed ``submit_many`` call.

        ``commands`` are all its submissions, and ``rest`` are the submissions that were not confirmed as
        stored.
        """
        ids, rest_ids = ([command.execution_id for command in part] for part in (commands, rest))
        batch = _FailedBatch(_digest(commands), _digest(rest), ids, rest_ids, time.monotonic())
        with self._lock:
            self._batches = [*self._batches, batch][-REMEMBERED_MAX:]

    def resume(self, commands: list[CreateExecutionArgs]) -> list[CreateExecutionArgs]:
        """Return the submission commands, with the original execution ids if they retry a failed call.

        A retry repeats either all submissions of the failed call, or exactly its unconfirmed submissions.
        """
        if not self._batches:
            return commands
        digest, oldest = _digest(commands), time.monotonic() - REMEMBERED_S
        with self._lock:
            self._batches = [batch for batch in self._batches if batch.failed_at > oldest]
            failed = next(
                (batch for batch in self._batches if digest in (batch.digest, batch.rest_digest)), None
            )
            if failed is None:
                return commands
            self._batches.remove(failed)
        ids = failed.ids if digest == failed.digest else failed.rest_ids
        return [
            replace(command, execution_id=execution_id)
            for command, execution_id in zip(commands, ids, strict=True)
        ]


def _digest(commands: Sequence[CreateExecutionArgs]) -> bytes:
    try:
        return hashlib.sha256(b"".join(map(request_digest, commands))).digest()
    except TypeError, ValueError, OverflowError:
        # An option is invalid, and the engine will reject it. A random digest matches no other call.
        return os.urandom(32)
