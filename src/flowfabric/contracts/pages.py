"""The page size of list commands. Sizes above the maximum are capped; use the cursor to read the rest."""

from typing import Annotated, Any, TypeAlias

from msgspec import Meta
from msgspec.structs import force_setattr

from flowfabric.contracts.limits import PAGE_ROWS_MAX

PageLimit: TypeAlias = Annotated[int, Meta(ge=0)]
"""The requested number of rows per page. Values above 1,000 are capped."""


def cap_limit(command: Any) -> None:
    """Reduce the ``limit`` of a newly constructed list command to the maximum page size, if it is larger.

    Values that are invalid in other ways are left unchanged, so that ``check`` rejects them.
    """
    if type(command.limit) is int and command.limit > PAGE_ROWS_MAX:
        force_setattr(command, "limit", PAGE_ROWS_MAX)
