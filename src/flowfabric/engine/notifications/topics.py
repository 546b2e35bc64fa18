"""The names of the topics that stay within one process. Those that notices carry are in ``core.topics``."""

from typing import Final

CLAIMABLE: Final = "claimable/"
DUE: Final = "due/"
FOREIGN: Final = "foreign"
"""The topic published by every commit of another process."""
REMOTE_WORKERS: Final = CLAIMABLE + "remote"
"""The topic that wakes all workers that wait through this process's server."""


def claimable_topic(namespace: str, lane_id: str) -> str:
    """Return the topic published when work in a lane becomes claimable, or the lane itself changes."""
    return f"{CLAIMABLE}{len(namespace)}/{namespace}/{lane_id}"


def due_topic(index: str) -> str:
    """Return the topic published when an index of due times gets an entry that is due soon."""
    return DUE + index
