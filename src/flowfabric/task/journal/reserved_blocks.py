"""The ``task.reserve`` blocks that enclose the running code, for use by the journal and budget waits."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Protocol


class ReservedBlock(Protocol):
    """The internal interface of a ``Reservation``."""

    _is_open: bool
    _id: str

    def _is_around_caller(self) -> bool: ...

    def _held_in(self, budget_id: str | None) -> dict[str, int]: ...

    def _note_result(self) -> None: ...

    async def _cover(self, step: str) -> None: ...


enclosing_reservations: Final[ContextVar[tuple[ReservedBlock, ...]]] = ContextVar(
    "flowfabric_reservations", default=()
)
"""The ``reserve`` blocks inside which the current code was started. Some of them may have ended since."""


def reservations_around() -> list[ReservedBlock]:
    """Return the open ``reserve`` blocks that enclose the calling code, outermost first.

    A block is left out if a step lies between the block and the calling code.
    """
    return [block for block in enclosing_reservations.get() if block._is_around_caller()]
