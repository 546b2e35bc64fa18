"""The ``task.reserve`` blocks around the running code, as the journal and the budget waits see them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Protocol


class ReservedBlock(Protocol):
    """The internal side of a ``Reservation``."""

    _is_open: bool
    _id: str

    def _is_around_caller(self) -> bool: ...

    def _held_in(self, budget_id: str | None) -> dict[str, int]: ...

    def _note_result(self) -> None: ...

    async def _cover(self, step: str) -> None: ...


enclosing_reservations: Final[ContextVar[tuple[ReservedBlock, ...]]] = ContextVar(
    "flowfabric_reservations", default=()
)
"""The blocks that this code was begun in. Some may have been left since."""


def reservations_around() -> list[ReservedBlock]:
    """The open blocks that the calling code is directly in, the outermost first."""
    return [one for one in enclosing_reservations.get() if one._is_around_caller()]
