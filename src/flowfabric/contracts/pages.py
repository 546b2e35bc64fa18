"""The page size of the contracts' lists. A size above the maximum is capped; a cursor leads to the rest."""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias

from msgspec import Meta
from msgspec.structs import force_setattr

from flowfabric.contracts.limits import PAGE_ROWS_MAX

PageLimit: TypeAlias = Annotated[int, Meta(ge=0)]
"""How many rows are wanted. A page has at most 1,000."""


def cap_limit(command: Any) -> None:
    """Lower a new command's ``limit`` to the maximum. Other wrong values are left for ``check`` to refuse."""
    if type(command.limit) is int and command.limit > PAGE_ROWS_MAX:
        force_setattr(command, "limit", PAGE_ROWS_MAX)
