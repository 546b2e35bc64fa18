"""The background duties. Each runs in its own loop, and all follow the same pattern.

A duty reads an index of due times up to now, and issues one command per entry. The duty decides nothing: the
command's rule checks again whether the entry is due. Several processes can therefore run the same duty at
once, and a stale entry is harmless. To avoid conflicts they take turns, in the order of ``ranks``.
"""

from flowfabric.engine.duties.loop import DutyRunner, without_duties

__all__ = ["DutyRunner", "without_duties"]
