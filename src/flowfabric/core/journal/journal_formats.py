"""Which journal formats a worker reads, and in which one it begins a journal.

A journal has the format of the worker whose claim begins it, and is handed only to workers that read this
format. A worker in another language may state no formats, and then reads only the first ones.
"""

from collections.abc import Collection
from typing import Final

from flowfabric import errors
from flowfabric.contracts.journal import JOURNAL_FORMAT
lazy from flowfabric.core.records import Execution

ALL_FORMATS: Final = frozenset(range(1, JOURNAL_FORMAT + 1))
"""The formats that a worker of this release reads."""
UP_TO_FORMAT_2: Final = frozenset({1, 2})
UP_TO_FORMAT_3: Final = frozenset({1, 2, 3})


def claimed_formats(stated: Collection[int], encodings: Collection[str] = ()) -> frozenset[int]:
    """Return the formats that the sender of a claim reads. Only workers of format 3 or later list encodings.

    >>> sorted(claimed_formats(())), sorted(claimed_formats((), ["json+arguments"]))
    ([1, 2], [1, 2, 3])
    """
    return frozenset(stated) or (UP_TO_FORMAT_3 if encodings else UP_TO_FORMAT_2)


def registered_formats(stated: Collection[int]) -> frozenset[int]:
    """Return the formats that a registered worker may read.

    The registrations of formats 2 and 3 look alike. Taking one for the other costs only a worker's turn or a
    less exact explanation, because claims decide.
    """
    return frozenset(stated) or UP_TO_FORMAT_3


def format_to_begin(formats: Collection[int]) -> int:
    """Return the latest of a worker's formats whose entries this release can store."""
    return JOURNAL_FORMAT if JOURNAL_FORMAT in formats else max(ALL_FORMATS.intersection(formats))


def can_read(formats: Collection[int], execution: Execution) -> bool:
    """Return whether a worker reads the execution's journal, or the journal has not begun."""
    return execution.worker_format in formats or not execution.version


def require_readable(formats: Collection[int], execution: Execution) -> None:
    """Raise ``CapabilityMismatch`` if the journal has begun in a format that the worker does not read."""
    if not can_read(formats, execution):
        raise errors.CapabilityMismatch(
            f"The worker does not read journal format {execution.worker_format}. Claim the run with a "
            "worker that lists this format in journal_formats.",
            execution_id=execution.execution_id,
            journal_format=execution.worker_format,
        )
