"""Which running steps a stop waits for, and for how long.

A stop is a cancellation of the run, its deadline, or the end of an agent's turn.
"""

from collections.abc import Collection
from typing import Final

from flowfabric.reruns.branches import Try

GRACE_S: Final = 5.0
"""How long after a stop a step may take to finish, unless it is shielded."""


def innermost(tries: Collection[Try]) -> list[Try]:
    """Return the running tries that have no other inside them. The others share the fate of these."""
    enclosing = {scope for one in tries for scope in one.enclosing}
    return [one for one in tries if one not in enclosing]


def is_shielded(step: Try) -> bool:
    """Return whether a try, or one around it, has ``undo=`` or ``shield=True``."""
    return any(isinstance(one, Try) and one.shielded_task is not None for one in (step, *step.enclosing))


def may_finish(step: Try, waited_s: float) -> bool:
    """Return whether a stop that has waited for this long still waits for an innermost try."""
    return is_shielded(step) or (waited_s < GRACE_S and not (step.is_interruptible or step.is_queued))
