"""Records of the compensations that an execution shares with its forks."""

import msgspec

from flowfabric.core.records.base import Record
from flowfabric.core.vocabulary import ShareState


class Share(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The state of a shared compensation in one of the journals that contain it."""

    journal: str
    """The id of the journal that this state applies to. See ``Execution.journal_id``."""
    origin: str
    """The id of the journal in which the compensation was originally registered.

    Two ``Share`` objects refer to the same compensation only if they have the same origin.
    """
    state: ShareState = ShareState.HELD


class SharedCompensation(Record):
    """A list of the journals that share the compensation at one journal key.

    The journals belong to one fork tree: an original execution and its direct and indirect forks.
    """

    KIND = "shared_compensation"

    execution_id: str
    """The id of the execution at the root of the fork tree.

    That execution is not deleted while any of its forks exist.
    """
    name: str
    ordinal: int
    shares: tuple[Share, ...] = ()

    @property
    def identity(self) -> str:
        return shared_compensation_identity(self.execution_id, self.name, self.ordinal)

    def share_of(self, journal: str) -> Share | None:
        """Return this compensation's state in the given journal, or None if it is not shared there."""
        return next((share for share in self.shares if share.journal == journal), None)


def shared_compensation_identity(first_original_id: str, name: str, ordinal: int) -> str:
    """Return the identity of the ``SharedCompensation`` record for one journal key."""
    return f"{first_original_id}/{ordinal}/{name}"
