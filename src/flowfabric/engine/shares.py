"""The engine's part in shares: tracking conflicts, and loading a split record with its shares.

The rules are in ``core/rules/shared/shares.py``. The state kept here only affects speed: any share is
correct, and so is splitting any record or none.
"""

import random
from collections.abc import Collection, Iterable
from typing import Final, get_args

from flowfabric.core.records import EscrowShare, Key, Record, kind_of, share_keys
from flowfabric.core.rules.shared.shares import Owner, with_shares
from flowfabric.core.work import Escrow
lazy from flowfabric.stores.base import Commit, RecordStore

CONTENDED_MAX: Final = 1_024
"""The maximum number of contended records that an engine remembers. Beyond that it starts again."""

_OWNER_KINDS: Final = frozenset(owner.KIND for owner in get_args(Owner))


class ConflictTracker(Escrow):
    """An ``Escrow`` that follows the conflicts of one engine."""

    def __init__(self) -> None:
        super().__init__()
        self._contended: set[Key] = set()
        self.contended = self._contended
        self._choose_share()

    def _choose_share(self) -> None:
        self.share_number = random.randrange(self.shares)  # noqa: S311 - not cryptography

    def note_conflict(self, keys: Collection[Key]) -> None:
        """Remember the contended records, and choose a new share if another process uses the same one."""
        if len(self._contended) >= CONTENDED_MAX:
            self._contended.clear()
        owners = [key for key in keys if kind_of(key) in _OWNER_KINDS]
        self._contended.update(owners)
        # If an owner has changed too, its shares were probably gathered, which is no collision.
        own = f"/{self.share_number}"
        if not owners and any(kind_of(key) == EscrowShare.KIND and key.endswith(own) for key in keys):
            self._choose_share()

    def note_commit(self, commit: Commit) -> None:
        """Forget the conflicts on the records that a commit wrote, since it had the chance to split them."""
        if self._contended:
            self._contended.difference_update(change.key for change in commit.changes)


async def add_shares[AnyOwner: Owner](store: RecordStore, owners: Iterable[AnyOwner]) -> list[AnyOwner]:
    """Return loaded records with their shares added, omitting any that were deleted meanwhile.

    The split records are loaded again, because a record and its shares must come from one snapshot.
    """
    owners = list(owners)
    keys = [key for owner in owners if owner.sharing for key in (owner.key, *share_keys(owner.key))]
    if not keys:
        return owners
    records: dict[Key, Record | None] = {key: record for key, _, record in (await store.load(keys)).rows}
    return [
        with_shares(latest, map(records.get, share_keys(owner.key)))
        for owner in owners
        if isinstance(latest := records.get(owner.key, owner), type(owner))
    ]
