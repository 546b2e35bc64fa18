"""The input and the output of an explanation, and the phrases that all explanations share."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.contracts.flows import EdgeSnapshot
from flowfabric.contracts.quotas import QuotaPolicyLimits
from flowfabric.core.instants import relative_words
from flowfabric.core.journal.left_steps import LeftStep
from flowfabric.core.journal.roles import step_title
from flowfabric.core.records import (
    Budget,
    BudgetUsage,
    ChildGroup,
    CompensatingChildren,
    Execution,
    Flow,
    JournalRecord,
    Lane,
    Lock,
    Suspension,
    Waitpoint,
    WorkerRegistration,
)
from flowfabric.core.vocabulary import BlockerKind

NAMES_SHOWN_MAX: Final = 20
"""The maximum number of signals, executions or capabilities that an explanation lists."""
RUNS_NAMED_MAX: Final = 3
"""The maximum number of executions that a sentence names."""


class KindSince(NamedTuple):
    """The kind of an execution, and since when it has been running or queued."""

    kind: str
    since: int


class WorkerLoad(NamedTuple):
    """A worker, the number of its live leases, and their executions up to a limit."""

    worker: WorkerRegistration
    leases: int
    runs: tuple[KindSince, ...]

    @property
    def slots(self) -> int:
        """The number of the worker's slots."""
        return self.worker.concurrency or 0

    @property
    def stuck(self) -> int:
        """The number of slots that stopped runs hold without a lease."""
        return sum(self.worker.stuck_slots.values())

    @property
    def is_full(self) -> bool:
        """Whether the worker has a lease or a stopped run for each of its slots."""
        return self.leases + self.stuck >= self.slots

    def is_at_limit(self, kind: str) -> bool:
        """Return whether the worker has as many runs of a kind as its ``per_worker`` allows."""
        limit, stuck = self.worker.per_worker.get(kind), self.worker.stuck_slots.get(kind, 0)
        return limit is not None and sum(run.kind == kind for run in self.runs) + stuck >= limit


class Position(NamedTuple):
    """An execution's place in the queue of a lane, a quota, a budget or a lock."""

    line: BlockerKind
    ahead: int
    """The number of executions before it, up to a limit. With a tenant, only that tenant's count."""
    is_all: bool = True
    """False if ``ahead`` is only a lower bound."""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """An execution and the related records that are needed to explain its state."""

    execution: Execution
    now: int
    flow: Flow | None = None
    lane: Lane | None = None
    open_edges: tuple[EdgeSnapshot, ...] = ()
    """The incoming flow edges whose upstream execution has not ended."""
    cause: Execution | None = None
    """The failed or cancelled execution that caused this execution to be skipped, if any."""
    child_groups: tuple[ChildGroup, ...] = ()
    """The child groups that the execution waits for."""
    compensating_children: CompensatingChildren | None = None
    """The children that must roll back before the execution's own rollback can start."""
    suspension: Suspension | None = None
    mailbox: Waitpoint | None = None
    """The waitpoint that buffers incoming signals until a wait consumes them."""
    waitpoints: tuple[Waitpoint, ...] = ()
    """The execution's open waitpoints."""
    next_try: JournalRecord | None = None
    """The journal entry of a step's failed try, if the execution is waiting to retry that step."""
    pause_ends_at: int | None = None
    """The end of the pause after a provider's refusal, if the execution is waiting for that."""
    left_steps: tuple[LeftStep, ...] = ()
    """The steps that were interrupted, or are shielded and not undone, if the execution has ended."""
    workers: tuple[WorkerRegistration, ...] = ()
    """The live registered workers that claim from the execution's lane, up to a limit."""
    quota: QuotaPolicyLimits | None = None
    """The limits and usage of the execution's quota key, if it is waiting for that quota."""
    budget: tuple[Budget, BudgetUsage] | None = None
    """The budget that the execution waits for, and its usage."""
    lock: Lock | None = None
    deadlock: tuple[str, ...] = ()
    """The ids of the executions through which this execution waits for itself."""
    lost_wait: str = ""
    """The kind of wait whose wake-up was lost, or an empty string."""
    position: Position | None = None
    loads: tuple[WorkerLoad, ...] = ()
    """The load of every worker that can run this queued execution, or of none if one has room for it."""
    heads: tuple[KindSince, ...] = ()
    """With ``loads``, this execution and the first of each queue that those workers serve in its lane."""
    kinds: dict[str, str] = {}
    """The kinds of the other executions that the explanation may name, by id."""

    @property
    def retried_step(self) -> str:
        """The name of the step of ``next_try``, without its branch."""
        failed = None if self.next_try is None else self.next_try.failed_try
        return "" if failed is None else step_title(failed.step)

    def when(self, at: int) -> str:
        """Describe a time relative to now, such as ``in 14 days`` or ``5 minutes ago``."""
        return relative_words(at, self.now)

    def soon(self, at: int) -> str:
        """Describe a time that is yet to come, even if a duty is late in acting on it."""
        return self.when(max(at, self.now + 1))

    def run(self, execution_id: str) -> str:
        """Name another execution by its kind, if that is known, and its id."""
        kind = self.kinds.get(execution_id)
        return execution_id if kind is None else f"{kind!r} ({execution_id})"

    def runs(self, execution_ids: Sequence[str], total: int | None = None) -> str:
        """Name the first few of some executions, and count the others."""
        named = [self.run(execution_id) for execution_id in execution_ids[:RUNS_NAMED_MAX]]
        return listing(named, total or len(execution_ids))


class Reason(msgspec.Struct, frozen=True):
    """A reason code with its human-readable explanation."""

    code: WaitingReason
    sentence: str
    advice: str
    """What the reader can do, in the imperative."""
    details: dict[str, Detail] = {}
    names: tuple[str, ...] = ()
    """The user's names that the sentence is about."""
    command: str = ""
    """The command that does what the advice says, if that needs a shell or the API."""


def listing(phrases: Sequence[str], total: int = 0) -> str:
    """Join phrases with commas and "and". If ``total`` is larger than their number, count the rest.

    >>> listing(["a"]), listing(["a", "b", "c"]), listing(["a", "b"], 1_002)
    ('a', 'a, b and c', 'a, b and 1,000 more')
    """
    shown = list(phrases[:NAMES_SHOWN_MAX])
    if rest := max(total, len(phrases)) - len(shown):
        shown.append(f"{rest:,} more")
    return f"{', '.join(shown[:-1])} and {shown[-1]}" if shown[1:] else "".join(shown)


def counted(count: int, noun: str) -> str:
    """Return a number with a noun whose plural is regular."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def ending(text: str) -> str:
    """Return the end of a sentence: a colon and a stored text, if there is one, and one full stop.

    >>> ending(""), ending("no stock"), ending("No stock.")
    ('.', ': no stock.', ': No stock.')
    """
    text = text.strip()
    return f": {text}{'' if text[-1] in '.!?' else '.'}" if text else "."
