"""Store formats, and the refusal of a store that has not been migrated.

A migration locks out the release that wrote the store, so opening a store never migrates it. Formats 3 to 6
have the same records and index rows as format 7, and a store that is opened ``for_reading`` is read as it is.
Writing to them, and opening formats 1 and 2, are refused.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol, runtime_checkable

from flowfabric import errors

STORE_FORMAT: Final = 7
"""The format of the stores that this release writes to."""
MIGRATE: Final = "flowfabric migrate"

_readers: Final[list[object]] = []


@runtime_checkable
class MigratableStore(Protocol):
    """The part of a store that has a format. Each call has its own connection."""

    for_reading: bool
    """Whether ``open`` accepts an earlier format, and a login that may not write."""

    async def stored_format(self) -> int | None:
        """Return the store's format, or None if the store has not been created.

        Raises:
            StoreError: the store cannot be read, or was written by a newer FlowFabric version.
        """

    async def migrations(self, *, apply: bool) -> tuple[str, ...]:
        """Describe the pending migrations, oldest first, and apply them if ``apply`` is true.

        Raises:
            StoreError: as for ``stored_format``, or the store cannot be written.
        """


@contextmanager
def only_reading() -> Iterator[None]:
    """Let every store and server that any thread opens during the block have an earlier format.

    This is for a command that only reads, but runs an application's code, which may open stores itself.
    """
    _readers.append(reader := object())
    try:
        yield
    finally:
        _readers.remove(reader)


def is_only_reading() -> bool:
    """Return whether a block of ``only_reading`` is open."""
    return bool(_readers)


def needs_migration(label: str) -> errors.StoreUnusable:
    """Return the error for a store that cannot serve a request in its present format."""
    return errors.StoreUnusable(
        f"{label} has an earlier store format, and this version of FlowFabric needs format {STORE_FORMAT}. "
        f"Back the store up, stop its processes and run `{MIGRATE}`, or `ff.migrate()` in Python; that locks "
        "older versions out. Until then, use the version that wrote the store.",
        remedy=MIGRATE,
    )
