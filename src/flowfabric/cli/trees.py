"""The part of ``show`` that is about an execution's tree: its parent, its children, and what they cost."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from flowfabric.contracts.children import ListChildrenArgs
from flowfabric.contracts.spending import Cost, ReadCostArgs

if TYPE_CHECKING:
    from flowfabric.engine.interface import AnyEngine


class Tree(msgspec.Struct, frozen=True):
    """Where an execution stands among others. ``children`` counts them by state."""

    parent_id: str | None
    children: dict[str, int]
    cost: Cost

    def fields(self) -> list[tuple[str, str]]:
        """Names and texts; a text is empty where there is nothing to say."""
        return [
            ("parent", self.parent_id or ""),
            ("children", _counted(self.children)),
            ("cost", _counted(self.cost.own)),
            ("cost with children", _counted(self.cost.tree) if self.children else ""),
            ("limits", _counted(self.cost.limits)),
        ]

    def step_rows(self) -> list[list[str]]:
        """Each step that has spent something, and how much."""
        return [[step, _counted(spent)] for step, spent in self.cost.steps.items() if spent]


async def read_tree(engine: AnyEngine, execution_id: str) -> Tree:
    """Read it, the children page by page."""
    cost = await engine.execute(ReadCostArgs(execution_id=execution_id))
    states: Counter[str] = Counter()
    after = None
    while True:
        page = await engine.execute(ListChildrenArgs(execution_id=execution_id, after=after, limit=500))
        states.update(str(child.public_state) for child in page.children)
        if (after := page.next_after) is None:
            return Tree(page.parent_id, dict(states), cost)


def _counted(amounts: dict[str, int]) -> str:
    return ", ".join(f"{amount} {name}" for name, amount in sorted(amounts.items()))
