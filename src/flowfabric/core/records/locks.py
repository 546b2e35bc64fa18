"""Records of locks, their queues and their state.

A *ticket* names one request of one execution for a lock. A replay makes a new request, with a new ticket.
"""

import hashlib
from binascii import crc_hqx
from collections.abc import Iterable
from functools import lru_cache

import msgspec

from flowfabric.contracts.limits import PLACES_MAX
from flowfabric.contracts.overlap import OverlapPolicy
from flowfabric.contracts.partitions import FLOW_PARTITIONS
from flowfabric.core.records.base import Record
from flowfabric.core.vocabulary import LockPhase


class StoppingHandler(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A handler that may still be running after the end of its lease."""

    ticket: str
    lease_id: str
    ttl_ms: int
    until: int
    """The time from which the handler counts as stopped, unless its worker reports otherwise."""


class LockUse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The part of an execution's record that describes its request for a lock."""

    name: str
    request_number: int = msgspec.field(name="turn")
    """A number that differs for each request of this execution, and of others that had the same id."""
    phase: LockPhase = LockPhase.NEW
    is_handler_lock: bool = False
    due_since: int | None = None
    """The end of the execution's delay, which may be earlier than the transition that noticed it."""
    revision: str | None = None
    """The revision of the state with which the execution runs, or None if it may run with any."""
    follows_state: bool = False
    """Whether the journal has a result that was recorded after the handler had read the state."""
    stopping: tuple[StoppingHandler, ...] = ()
    has_set_state: bool = False
    """Whether the execution has completed with a new state under this request."""
    check_at: int | None = None
    """When to check that a lock in another partition still has the ticket in its queue."""
    state_set_after: int = 0
    """See ``CompleteExecutionArgs``. A fork that makes this call again has yet to change the state."""
    deferred_order: str = ""
    """A key that sorts the requests of one millisecond, if this one was made in a transaction."""
    has_round_state: bool = False
    """Whether ``revision`` is that of a state from a restart, which is stored under the ticket."""


class OverlapUse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The part of an execution's record through which later submissions overlap with it."""

    newest_id: str
    """The identity of the ``NewestRun`` record that named the execution when it was created, if any."""
    policy: OverlapPolicy
    submissions: int = 1
    items: int = 0
    """The number of items in a batch."""
    not_before: int = 0
    """The earliest start that the submitters of the current input allow."""
    options: str = ""
    """The digest of the options that a submission must have to be merged; see ``options_digest``."""
    due_by: int | None = None
    """The latest start time that a submission may bring along, or None if there is no limit."""
    behind: int = 0
    """The time at which the previous debounced run is due. This one is due later, with its newer input."""
    earlier_ids: tuple[str, ...] = ()
    """The debounced runs with older inputs that had not begun when this one was opened, the newest first."""
    input_order: tuple[int, str] = (0, "")
    """The ``submission_order`` of the submission whose input a debounced run has."""
    merged_tags: tuple[dict[str, str], ...] = ()
    """For each merged submission, the tags in which it differs from the execution. Searches match them."""
    key_windows: dict[str, int] = {}
    """The windows of further idempotency keys, by the key's digest."""
    submitter_ids: tuple[str, ...] = ()
    """The executions whose handlers have submitted this one. Retention keeps it until they have ended."""


class NewestRun(Record):
    """The newest open execution that was submitted with an overlap policy, for one lock and kind.

    Batches with different options have separate records, and so have tenants, except for ``Debounce``.
    Concurrent submissions conflict on this record, so each sees the execution that the previous one created.
    """

    KIND = "newest_run"

    namespace: str
    newest_id: str
    run_id: str

    @property
    def identity(self) -> str:
        return self.newest_id


class LockHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A ticket that holds a lock."""

    ticket: str
    places: int = 1
    granting_at: int | None = None
    """The time at which the holder was chosen, until its execution is known to have been unblocked."""
    check_at: int | None = None
    """When to check that a holder in another partition still wants the lock, if there are waiters."""


class Lock(Record):
    """A lock, with the ends of its queue. It exists only while it has a holder or a state.

    The oldest holder is stored in ``holder``, ``places``, ``granting_at`` and ``check_at``, so a lock with
    one place has the same form in every store format. Only a sole holder can change the state.
    """

    KIND = "lock"

    namespace: str
    name: str
    holder: str = ""
    """The oldest holder's ticket."""
    first: str = ""
    last: str = ""
    waiting: int = 0
    revision: str = ""
    """A digest of the state, or an empty string if there is none."""
    granting_at: int | None = None
    indexed: bool = False
    """Whether the ``locks`` index lists the lock. It is false until a lock of an earlier release is used."""
    check_at: int | None = None
    places: int = 1
    later_holders: tuple[LockHolder, ...] = ()

    @property
    def identity(self) -> str:
        return lock_identity(self.namespace, self.name)

    @property
    def holders(self) -> tuple[LockHolder, ...]:
        """All holders, the oldest first."""
        oldest = LockHolder(self.holder, self.places, self.granting_at, self.check_at)
        return (oldest, *self.later_holders) if self.holder else ()

    @property
    def holder_ids(self) -> tuple[str, ...]:
        """The ids of the holders' executions, the oldest first."""
        return tuple(dict.fromkeys(execution_of_ticket(holder.ticket) for holder in self.holders))

    @property
    def fewest_places(self) -> int:
        """The number of holders that all present holders allow."""
        return min([self.places, *(holder.places for holder in self.later_holders)])

    def set_holders(self, holders: Iterable[LockHolder]) -> None:
        """Replace the holders of an editable copy."""
        oldest, *later = [*holders] or [LockHolder("")]
        self.holder, self.places, self.granting_at, self.check_at = msgspec.structs.astuple(oldest)
        self.later_holders = tuple(later)

    def holding(self, ticket: str) -> LockHolder | None:
        """Return the holder with a ticket, or None."""
        return next((holder for holder in self.holders if holder.ticket == ticket), None)

    def has_room(self, places: int = PLACES_MAX) -> bool:
        """Return whether an execution with this number of places may enter, once it is first in the queue."""
        return not self.holder or 1 + len(self.later_holders) < min(places, self.fewest_places)


class LockWaiter(Record):
    """One entry of a lock's queue, which is a doubly linked list so that any entry can leave it."""

    KIND = "lock_waiter"

    namespace: str
    lock_id: str
    ticket: str
    due_since: int
    input_order: tuple[int, str] = (0, "")
    """The order among the runs that became due together because they queue behind a debounced run."""
    previous: str = ""
    next: str = ""
    places: int = 1

    @property
    def identity(self) -> str:
        return f"{self.lock_id}/{self.ticket}"


class LockState(Record):
    """The state of a lock, or the state that a completed execution has yet to deliver to its lock."""

    KIND = "lock_state"
    LARGE = True

    namespace: str
    owner: str
    """The lock's identity, or the ticket of the execution's ``LockRelease``."""
    data: bytes
    encoding: str | None = None

    @property
    def identity(self) -> str:
        return self.owner


class LockRelease(Record):
    """An outbox entry that withdraws a ticket from its lock, together with any change of the state.

    It is in the execution's partition but does not belong to the execution, so retention cannot delete it.
    """

    KIND = "lock_release"

    namespace: str
    ticket: str
    lock_id: str
    due_at: int
    revision: str | None = None
    """The revision of the new state: empty to delete the state, or None to leave it unchanged."""

    @property
    def identity(self) -> str:
        return self.ticket


@lru_cache(4_096)
def lock_identity(namespace: str, name: str) -> str:
    """Return a lock's identity. It is in the partition that ``new_execution_id`` chooses for its name."""
    encoded = name.encode(errors="replace")
    digest = hashlib.sha256(f"{len(namespace)}/{namespace}/".encode() + encoded).hexdigest()[:32]
    return f"{{fp:{crc_hqx(encoded, 0) % FLOW_PARTITIONS}}}:{digest}"


def execution_of_ticket(ticket: str) -> str:
    """Return the id of the execution that a ticket belongs to."""
    return ticket.partition("~")[0]
