"""Workers that claim runs as those of 0.2.0 do, and therefore apply its rules."""

from unittest import mock


def earlier_workers():
    """Return a context manager. The workers that are created inside it state the first edition.

    To upgrade a simulation, leave the block and call ``sim.crash()``.
    """
    return mock.patch("flowfabric.worker.worker.EDITION", 1)
