"""Fewer garbage collections in a worker that has its process to itself.

A busy worker makes and frees thousands of objects for each commit, so Python's default threshold would start
a collection for nearly every commit. The threshold counts objects and not bytes, so a higher one alone would
let reference cycles keep the large values of hundreds of finished runs. A timer therefore bounds their age.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Final

THRESHOLD: Final = 50_000
COLLECT_EVERY_S: Final = 0.25


async def collect_less_often() -> None:
    """Raise the collector's threshold until cancelled, but let each overdue collection run within a period.

    The interpreter still chooses the generation. A threshold that other code sets meanwhile stays in effect.
    """
    usual = gc.get_threshold()[0]
    try:
        while gc.get_threshold()[0] == usual:
            gc.set_threshold(THRESHOLD)
            await asyncio.sleep(COLLECT_EVERY_S)
            if gc.get_threshold()[0] == THRESHOLD:
                gc.set_threshold(usual)
            if gc.get_count()[0] > usual:
                await asyncio.sleep(0)  # The next allocation starts the collection.
    finally:
        if gc.get_threshold()[0] == THRESHOLD:
            gc.set_threshold(usual)
