"""The notice of a held-back run: its stored reason, divided into the problem and the remedies."""

import re
from typing import Final, NamedTuple

from flowfabric.contracts.explaining import Explanation
from flowfabric.core.explain.held_back import NEXT_TRY, OPENING

_SENTENCE_END: Final = re.compile(
    r"""(?<!\w)(['"`])[^\n]{0,300}?\1|(?P<gap>(?<=[.!?]) +(?=[A-Z])(?!Then\b|If it is the code)|\n)"""
)
"""A quoted name, which is skipped, or the gap between sentences, unless the second continues a remedy."""
_REMEDY: Final = re.compile(
    r"(?:Cancel|Correct|Deploy|Do not|Give|If|Keep|Make|Raise|Read|Replay|Restore|Run|Sort|Take|Use) "
)
"""The first words of workers' remedies. A reason is stored as one text, by workers of any release."""
_RULE: Final = re.compile(r"Rule \d+ of the contract")


class Notice(NamedTuple):
    """The explanation of a held-back run, divided for reading."""

    problem: str
    remedies: list[str]
    background: str
    """The reason's other sentences, such as the rule of the contract."""
    status: str
    """The explanation's sentences about the run's current state and its next try."""
    next_try: str
    """The advice if the next try waits for more than its time, such as for a worker."""


def notice_of(explanation: Explanation) -> Notice | None:
    """Divide an explanation without dropping a sentence, or return None if the run is not held back."""
    if "held_back" not in explanation.details:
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
