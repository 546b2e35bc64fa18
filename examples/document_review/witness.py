"""The witness file, in which every step records its start and its end.

The process that runs the step writes the file outside the engine, so the file also shows steps that
were interrupted. Each line is one atomic append.
"""

from __future__ import annotations

import os
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from flowfabric import Task


class Testimony(msgspec.Struct, frozen=True):
    """A line of the witness file."""

    event: str
    """``begin`` or ``end``."""
    step: str
    execution_id: str
    attempt: int
    pid: int
    at_ms: int


@contextmanager
def witnessed(path: Path, task: Task, step: str) -> Iterator[None]:
    """Record the start of a step, and its end unless it is interrupted."""
    _write(path, "begin", task, step)
    yield
    _write(path, "end", task, step)


def _write(path: Path, event: str, task: Task, step: str) -> None:
    line = Testimony(event, step, task.execution_id, task.attempt, os.getpid(), time.time_ns() // 1_000_000)
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, msgspec.json.encode(line) + b"\n")
    finally:
        os.close(descriptor)


def read_witness(path: Path) -> list[Testimony]:
    """Return all lines of the witness file."""
    if not path.exists():
        return []
    return [msgspec.json.decode(line, type=Testimony) for line in path.read_bytes().splitlines()]
