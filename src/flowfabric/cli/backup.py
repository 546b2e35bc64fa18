"""``backup``: copy a store that is in use into a file."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from flowfabric.cli.exits import invalid_as_usage
from flowfabric.cli.output import end_progress, print_progress, print_result
from flowfabric.urls import back_up_store, store_for

if TYPE_CHECKING:
    from argparse import Namespace


def back_up(arguments: Namespace) -> int:
    """Carry out ``backup``."""
    with invalid_as_usage():
        store_for(arguments.url)
    try:
        back_up_store(arguments.url, arguments.file, _tell)
    finally:
        end_progress()
    size = Path(arguments.file).stat().st_size
    return print_result(
        arguments,
        {"file": arguments.file, "bytes": size},
        f"{arguments.file}: {size} bytes, complete and checked",
    )


def _tell(left: int, pages: int) -> None:
    done = 100 * (pages - left) // max(pages, 1)
    print_progress(f"copied {done} %" if left else "checking the copy")
