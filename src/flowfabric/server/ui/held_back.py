"""Held-back runs on the page: the state that their badge shows, and the parts of their notice."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from flowfabric.client.runs import ENDED
from flowfabric.core.explain.held_back import NEXT_TRY, OPENING
from flowfabric.core.state import public_state
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.operations.lists import load_outlines

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.contracts.explaining import Explanation
    from flowfabric.contracts.states import PublicState
    from flowfabric.core.outlines import Outline
    from flowfabric.server.ui.request import PageRequest

HELD_BACK: Final = "held_back"
_SENTENCE_END: Final = re.compile(
    r"""(?<!\w)(['"`])[^\n]{0,300}?\1|(?P<gap>(?<=[.!?]) +(?=[A-Z])(?!Then\b|If it is the code)|\n)"""
)
"""A quoted name, which is skipped, or the gap between sentences, unless the second continues a remedy."""
_REMEDY: Final = re.compile(
    r"(?:Cancel|Correct|Deploy|Do not|Give|If|Keep|Make|Raise|Read|Replay|Restore|Run|Sort|Take|Use) "
)
"""The first words of workers' remedies. A reason is stored as one text, by workers of any release."""
_RULE: Final = re.compile(r"Rule \d+ of the contract")


class Listed(Protocol):
    """Any view of a run that has its id and its state."""

    @property
    def execution_id(self) -> str:
        """The run's id."""

    @property
    def public_state(self) -> PublicState:
        """The run's state in the API, in which a held-back run is waiting."""


class Notice(NamedTuple):
    """The explanation of a held-back run, divided for reading."""

    problem: str
    remedies: list[str]
    background: str
    """The reason's other sentences, such as the rule of the contract."""
    status: str
    """What the run waits for now."""
    next_try: str
    """The advice if the next try waits for more than its time, such as for a worker."""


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


def notice_of(explanation: Explanation) -> Notice | None:
    """Divide an explanation without dropping a sentence, or return None if the run is not held back."""
    if HELD_BACK not in explanation.details:
        return None
    cause = str(explanation.details["cause"])
    before, _, after = explanation.sentence.partition(f"{OPENING}: {cause}" if cause else f"{OPENING}.")
    problem, *rest = sentences(cause) or ["A worker could not continue the run."]
    end = next((at for at, one in enumerate(rest) if _RULE.match(one)), len(rest))
    start = next((at for at, one in enumerate(rest[:end]) if _REMEDY.match(one)), end)
    return Notice(
        problem=_capitalized(problem),
        remedies=[*rest[start:end], *sentences(explanation.would_change_it)],
        background=" ".join(rest[:start] + rest[end:]),
        status=f"{before}{after.strip()}",
        next_try=_capitalized(explanation.would_change_it.partition(NEXT_TRY)[2]),
    )


def sentences(text: str) -> list[str]:
    """Split a text at the ends of its sentences and lines."""
    cuts = [match.end() for match in _SENTENCE_END.finditer(text) if match["gap"]]
    parts = (text[start:end].strip() for start, end in zip([0, *cuts], [*cuts, len(text)], strict=True))
    return list(filter(None, parts))


def _capitalized(text: str) -> str:
    """Capitalise the first word, unless it is an identifier such as ``task.restart``."""
    return text[0].upper() + text[1:] if re.match(r"[a-z]+[:,]? ", text) else text
