"""Records written by handlers: journal entries, notes, replies, and the count of a lease's writes."""

from flowfabric.contracts.journal import CompensationState, FailedTry, ProcessUsage
from flowfabric.core.records.base import Record
from flowfabric.core.records.rounds import RoundRecord


class JournalRecord(Record):
    """One recorded step, wait or sleep of an execution. Entries are stored per replay generation."""

    KIND = "journal"
    LARGE = True

    execution_id: str
    generation: int
    name: str
    ordinal: int
    kind: str
    recorded_at: int
    value: bytes | None = None
    wake_at: int | None = None
    timed_out: bool = False
    position: int = 0
    """The entry's position among those that a fork copied from the original execution. Used only in forks."""
    is_checked: bool = False
    expiry_count: int = 0
    failed_try: FailedTry | None = None
    compensation: CompensationState | None = None
    started_at: int | None = None
    process: ProcessUsage | None = None
    fingerprint: int = 0
    basis: int = 0
    role: str = ""
    """The value of a ``core.journal.roles.Role``.

    Empty in the entries that releases before format 4 have written.
    """
    full_name: str = ""
    input_revision: int = 0
    follows_state: bool = False
    """Whether the handler had read its lock's state before it recorded the entry."""
    ended_at: int | None = None
    """The time at which a step failed or a sleep began, if that was before ``recorded_at``."""
    is_on_end: bool = False
    sequence: tuple[int, int] | None = None
    attempt_index: int | None = None
    changed_arguments: tuple[int, ...] = ()
    is_optional: bool = False

    @property
    def identity(self) -> str:
        return journal_identity(self.execution_id, self.generation, self.name, self.ordinal)


def journal_identity(execution_id: str, generation: int, name: str, ordinal: int) -> str:
    return f"{execution_id}/{generation}/{ordinal}/{name}"


class Notes(Record):
    """The notes that a handler has written about its execution, as a JSON object."""

    KIND = "notes"
    LARGE = True

    execution_id: str
    document: bytes
    position: tuple[int, ...] = ()
    """The position of the latest write among the frames; see ``position_among_frames``."""
    waiters_due_at: int | None = None
    """The time of a write whose waiters still have to be woken; see ``core.rules.waiters``."""

    @property
    def identity(self) -> str:
        return self.execution_id


class Reply(RoundRecord):
    """The answer to a request. It is empty from the request's arrival until the handler gives one."""

    KIND = "reply"
    LARGE = True

    execution_id: str
    signal_id: str
    generation: int
    """The generation of the mailbox that the request belongs to."""
    answered_at: int | None = None
    payload: bytes | None = None
    payload_encoding: str | None = None
    is_declined: bool = False
    waiters_due_at: int | None = None
    """As for ``Notes``."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.signal_id}"


class LeaseWrites(Record):
    """The numbers of the writes that were committed under one lease; see ``core.lease_writes``.

    It is not part of the execution, because every step would then conflict with signals and cancellations.
    """

    KIND = "lease_writes"

    execution_id: str
    lease_id: str
    committed: tuple[tuple[int, int], ...]

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.lease_id}"
