"""Counting the markers of failing executions that an earlier release has left behind."""

from typing import Final

from flowfabric.core import indexes
from flowfabric.core.outlines import FIELDS_OF_CONDITION
from flowfabric.engine.operations.lists import load_outlines, members
lazy from flowfabric.engine.context import Context

CHECKED_MAX: Final = 1_000
"""The number of a namespace's markers that a gauge checks. Further markers are counted unchecked."""


async def count_left_markers(engine: Context, namespace: str) -> int:
    """Return how many of a namespace's oldest markers belong to no failing execution any more."""
    ids = members(await engine.store.read_index(indexes.FAILING, namespace, limit=CHECKED_MAX))
    executions = await load_outlines(engine, ids, namespace, FIELDS_OF_CONDITION["failing"])
    return len(ids) - sum(bool(one.failing) for one in executions.values())
