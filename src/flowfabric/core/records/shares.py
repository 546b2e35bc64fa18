"""Records of shares, in which several processes count without writing the same record."""

from typing import Final

import msgspec

from flowfabric.core.records.base import Key, Record

SHARES_MAX: Final = 16
"""The maximum number of shares of one record. Readers load this many, so it is part of the store format."""


class Sharing(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The mark of a split record, whose true counters are its own plus those of its shares."""

    since: int
    """The time of the split, which distinguishes it from the record's other splits."""
    shares: int
    allowance: dict[str, int]
    """The maximum of each counter in one share. The allowances of all shares together reach no limit."""
    is_frozen: bool = False
    """Whether the shares may no longer change, so that gathering them cannot conflict with their writers."""


class EscrowShare(Record):
    """One of the numbered records in which processes change a split record's counters.

    A share is in the partition of its owner, the split record, and exists only while the owner is split.
    """

    KIND = "share"

    owner: Key
    number: int = msgspec.field(name="slot")
    counts: dict[str, int] = {}
    """The net change of each counter. It is negative if the share gave back more than it took."""
    revision: int = 0
    """The amount to add to the ``revision`` of a budget's usage or of a quota policy."""
    reserved: dict[str, int] = {}
    """The net change of a budget's reserved amounts."""
    instants: tuple[int, ...] = ()
    """The times of the admissions that a quota policy's ring buffer does not hold yet."""
    ended: bytes = b""
    """A bitmap of the children that have ended, indexed by position in their group."""

    @property
    def identity(self) -> str:
        return share_identity(self.owner, self.number)


def share_identity(owner: Key, number: int) -> str:
    """Return a share's identity. It starts with its owner's identity, so it has the same partition tag."""
    kind, _, identity = owner.partition("/")
    return f"{identity}/{kind}/{number}"


def share_keys(owner: Key) -> list[Key]:
    """Return the keys of all the shares that a record can have."""
    return [f"{EscrowShare.KIND}/{share_identity(owner, number)}" for number in range(SHARES_MAX)]
