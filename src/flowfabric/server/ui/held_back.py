"""The state that a run's badge shows, which tells held-back runs from other waiting ones."""

from collections.abc import Iterable
from typing import Final, Protocol

from flowfabric.client.runs import ENDED
from flowfabric.contracts.states import PublicState
from flowfabric.core.outlines import Outline
from flowfabric.core.state import public_state
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.operations.lists import load_outlines
lazy from flowfabric.server.ui.request import PageRequest

HELD_BACK: Final = "held_back"


class Listed(Protocol):
    """Any view of a run that has its id and its state."""

    @property
    def execution_id(self) -> str:
        """The run's id."""

    @property
    def public_state(self) -> PublicState:
        """The run's state in the API, in which a held-back run is waiting."""


def shown_state(execution: Outline) -> str:
    """Return the state that a run's badge shows."""
    # Before store format 5, the timed blocker was the only record of a hold-back.
    is_held = execution.hold_back is not None or any(
        blocker.kind is BlockerKind.ROUTE and blocker.until_ms is not None for blocker in execution.blockers
    )
    state = public_state(execution)
    return HELD_BACK if is_held and state not in ENDED else state


async def read_states(request: PageRequest, ids: Iterable[str]) -> dict[str, str]:
    """Return the shown state of each run that exists, by id."""
    outlines = await load_outlines(request.engine, ids, request.namespace, "phase outcome blockers hold_back")
    return {execution_id: shown_state(outline) for execution_id, outline in outlines.items()}


async def shown_states(request: PageRequest, runs: Iterable[Listed]) -> dict[str, str]:
    """Return the shown state of each listed run, by id. Only unfinished runs are read again."""
    states: dict[str, str] = {run.execution_id: run.public_state for run in runs}
    current = await read_states(request, (key for key, state in states.items() if state not in ENDED))
    return states | {key: state for key, state in current.items() if state == HELD_BACK}
