"""The refusal of a wait that the handler's own lock could keep from ending.

Such a wait is not detected in a step, in a handler without ``task``, for a flow, or before a worker has
computed the awaited run's lock.
"""

from flowfabric import errors


def wait_for_own_lock(awaited: str, name: str, places: int) -> errors.InvalidInput:
    """Return the refusal of a holder's wait for a run that needs its lock. ``awaited`` names that run."""
    problem = (
        f"begins only after this run has released the lock {name!r}, so waiting for it would never end"
        if places == 1
        else f"needs a place of this run's lock {name!r}, and would get none if all holders waited like this"
    )
    return errors.InvalidInput(f"{awaited} {problem}. Return without waiting.", field="lock")
