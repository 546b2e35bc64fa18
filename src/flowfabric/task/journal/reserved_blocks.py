"""The ``task.reserve`` blocks that enclose the running code, for use by the journal and budget waits."""

from contextvars import ContextVar
from typing import Final, Protocol


class ReservedBlock(Protocol):
    """The interface of a ``ReserveBlock``."""

    block_id: str
    is_open: bool
    reservation_id: str

    def is_around_caller(self) -> bool:
        """Return whether the calling code is directly in this block, not in a step inside it."""

    def held_in(self, budget_id: str | None) -> dict[str, int]:
        """Return the amounts that the block holds in a budget, or in the execution's own limits."""

    def note_step(self, *, has_result: bool) -> None:
        """Record that the block has reached a step, whose result may be in the journal."""

    async def cover(self, step: str) -> None:
        """Wait until a reservation is held and recorded for a step that is about to start."""


enclosing_reservations: Final[ContextVar[tuple[ReservedBlock, ...]]] = ContextVar(
    "flowfabric_reservations", default=()
)
"""The ``reserve`` blocks inside which the current code was started. Some of them may have ended since."""


def reservations_around() -> list[ReservedBlock]:
    """Return the open ``reserve`` blocks that enclose the calling code, outermost first.

    A block is left out if a step lies between the block and the calling code.
    """
    blocks = enclosing_reservations.get()
    return [block for block in blocks if block.is_around_caller()] if blocks else []


def open_block_ids() -> tuple[str, ...]:
    """Return the ids of all open ``reserve`` blocks that enclose the calling code."""
    return tuple(block.block_id for block in enclosing_reservations.get() if block.is_open)
