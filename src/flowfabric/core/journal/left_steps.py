"""The shielded steps whose effects a run would leave if it ended now, as a worker lists them in the journal.

Each change of the list is a new entry. The entries have the role ``ENDING`` and the name of an order entry,
so that every process keeps them out of listings, forks and re-runs.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from flowfabric.core.journal.roles import ORDER_PREFIX, shown_parts
lazy from flowfabric.core.journal.contract import shown_call

LEFT_STEPS_NAME: Final = f"{ORDER_PREFIX}{0:016x}"
LEFT_STEPS_MAX: Final = 100
"""The length of a stored list. Further steps are left out."""


class LeftStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A shielded step that was interrupted, or after which the run was stopped before a registration."""

    name: str
    ordinal: int
    is_interrupted: bool = False
    full_name: str = ""
    """The name with its whole path, if ``name`` is its digest."""
    is_lost: bool = False
    """Whether the loss of its lease has interrupted it, so that it is named even if the run completes."""

    @property
    def own_name(self) -> str:
        """The name that the handler has given."""
        return shown_parts(self.full_name or self.name)[1]

    def __str__(self) -> str:
        branch, own = shown_parts(self.full_name or self.name)
        return shown_call(own, self.ordinal) + (f" in {branch}" if branch else "")


def with_lost_steps(steps: Sequence[LeftStep], lost: Iterable[str]) -> tuple[LeftStep, ...]:
    """Add the journal names of lost steps to a list, unless it has an interrupted step of that name."""
    listed = {step.name for step in steps if step.is_interrupted}
    names = (name for name in dict.fromkeys(lost) if name not in listed)
    return (*steps, *(LeftStep(name, 0, is_interrupted=True, is_lost=True) for name in names))


def encode_left_steps(steps: Sequence[LeftStep]) -> bytes:
    """Return the value of an entry with this list."""
    return msgspec.msgpack.encode((msgspec.json.encode(steps), "json"))


def decode_left_steps(value: bytes | None) -> tuple[LeftStep, ...]:
    """Return the list in an entry's value. It is empty if some other client has recorded other bytes."""
    try:
        data, _ = msgspec.msgpack.decode(value or b"", type=tuple[bytes, str])
        return msgspec.json.decode(data, type=tuple[LeftStep, ...])
    except msgspec.DecodeError, UnicodeError:
        return ()
