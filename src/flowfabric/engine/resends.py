"""Sending a commit once more, after its idle connection turned out to be reset.

The first try may have arrived. The same commit cannot apply twice, because it compares the versions that it
replaces. A command that is decided again could, so it may write only if the first try has provably failed.
"""

from contextlib import suppress

from flowfabric import errors
from flowfabric.contracts.limits import EARLIER_REQUESTS_MAX
from flowfabric.core.records import Record
from flowfabric.core.registry import NOT_IDEMPOTENT
from flowfabric.stores.base import Change, Commit, Conflict, Held, Loaded, RecordStore
from flowfabric.stores.connection_faults import is_idle_reset


class InDoubt(Exception):
    """A resent commit conflicts, possibly with its own first try, which failed with ``reset``."""

    def __init__(self, reset: errors.StoreError) -> None:
        super().__init__(reset.message)
        self.reset = reset


async def send_commit(store: RecordStore, commit: Commit) -> int | None:
    """Send a commit, once more if its idle connection was reset, and return the version that it wrote.

    Raises:
        Conflict: nothing was written.
        InDoubt: the first try may have been applied, and the second was not.
        StoreError: the store failed. If the second try fails too, this is the error of the first.
    """
    try:
        return await store.commit(commit)
    except errors.StoreUnreachable as error:
        # Without a change, no version would keep the commit's events from being appended twice.
        if not (is_idle_reset(error) and commit.changes):
            raise
        reset = error
    try:
        return await store.commit(commit)
    except (Held, errors.StoreError) as error:
        # `Held` and refusals such as `StoreFull` say that nothing was written, but only of this try.
        raise reset from error
    except Conflict:
        with suppress(errors.StoreError):
            if _was_not_applied(commit, await store.load([change.key for change in commit.changes])):
                raise
        raise InDoubt(reset) from None


def _was_not_applied(commit: Commit, loaded: Loaded) -> bool:
    """Return whether the stored records prove that a commit, which is atomic, was not applied."""
    stored = {key: (version, record) for key, version, record in loaded.rows}
    created = [stored[change.key][1] for change in commit.changes if not change.version]
    if created and all(record is None for record in created):
        return True
    return any(
        stored[change.key][0] == change.version or _lacks_request(stored[change.key][1], change)
        for change in commit.changes
        if change.version
    )


def _lacks_request(stored: Record | None, change: Change) -> bool:
    """Return whether a record lacks the request that made a change, although it would still remember it."""
    own = None if change.record is None else change.record.last_request
    if stored is None or own is None or own.operation not in NOT_IDEMPOTENT:
        return False
    alike = [
        request.request_id
        for request in (*stored.earlier_requests, stored.last_request)
        if request is not None and request.operation == own.operation
    ]
    return own.request_id not in alike and len(alike) < EARLIER_REQUESTS_MAX
