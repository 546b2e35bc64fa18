"""The runtime of one handler run: the state behind ``Task``, on which the modules in ``calls`` work."""

import asyncio
import inspect
import sys
import threading
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, cast

from flowfabric import errors
from flowfabric.client.submissions import Submissions
from flowfabric.contracts.executions import DelayExecutionArgs
from flowfabric.contracts.journal import FORMAT_5, JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import EARLIER_REQUESTS_MAX
from flowfabric.contracts.rounds import NextRound
from flowfabric.core.journal.roles import JournalKey
from flowfabric.core.payloads.merge_patch import EMPTY_DOCUMENT
from flowfabric.engine.event_loop import running_loop
from flowfabric.handlers import Handler
from flowfabric.handlers.dependencies import Dependency
from flowfabric.handlers.failures import Ending
from flowfabric.reruns.branches import Branch, BranchingRun, Try, is_inside_step
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.reruns.sync.crashed_threads import freeze_thread
from flowfabric.reruns.sync.threads import CallingThread
from flowfabric.task.budgets import Spending
from flowfabric.task.child_groups import Children
from flowfabric.task.journal.entries import label_of
from flowfabric.task.journal.journal import Journal
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
from flowfabric.task.journal.waits import Wait, Waits
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import LEASE_HOLDER, Stop
from flowfabric.task.leases.window import Window
from flowfabric.task.listeners import Listeners
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.matching.matcher import Matcher
from flowfabric.task.matching.sources import Sources
from flowfabric.task.state import RunState
lazy from flowfabric.task.journal.deployment import Deployment
lazy from flowfabric.task.processes import ProcessPool

_STEP_KEYS: Final = uuid.UUID("0d0c7c1e-3f56-4f0b-8a0e-5b1f6f2c9a44")
_building: Final = threading.RLock()


class Part[T]:
    """An attribute that is built on first use, and only once although several threads may use it first."""

    def __init__(self, build: Callable[[Runtime], T]) -> None:
        self._build, self._name, self.__doc__ = build, build.__name__, build.__doc__

    def __get__(self, runtime: Runtime, _owner: object) -> T:
        with _building:
            parts = vars(runtime)
            if self._name not in parts:
                parts[self._name] = self._build(runtime)
            part: T = parts[self._name]
            return part


class Notes:
    """The handler's copy of the execution's notes. Only the lease holder writes notes, so it is current."""

    def __init__(self, document: bytes | None) -> None:
        self.document = document or EMPTY_DOCUMENT
        self.writing = asyncio.Lock()
        """A lock that makes the copy and the store apply concurrent writes in the same order."""


class Runtime:
    """The parts of one handler run. Each is built on first use, so a run without calls pays for none.

    Args:
        leased: the engine, used under the run's lease.
        entries: the journal entries of earlier runs.
        run: the handler's asyncio tasks and threads.
        deployment: the code that runs the handler.
        submissions: the builder of the commands that submit other executions.
        processes: a function that returns the worker's process pool.

    Attributes:
        tags: the execution's tags, including those that this run has set.
        idempotency_key: the prefix of all ids that must be the same in every run.
        has_read_lease: whether code outside steps has read a value that the next lease changes, such as
            ``task.fence``.
        has_varying_result: whether an integration has returned a value that differs in a re-run.
        last_outcome_at: the time of the journal's latest outcome, or 0, as of the first ``task.inputs()``.
        last_signal: the time and the number of the latest signal that code outside steps has read.
        task: a weak reference to the handler's ``Task``, if it takes one.
        ending: the value of ``task.ending``.
        next_round: the value of ``task.restart``, which the handler has to return.
        earlier_attempt: the value of ``task.attempt``, if a rollback re-runs an attempt before the last.
        arguments: the handler's decoded input, by parameter.
        dependencies: the values of its dependencies, by parameter.
        borrow: the worker's ``Providers.borrow``.
    """

    has_read_lease = has_varying_result = False
    ending: Ending | None = None
    handler: Handler[..., Any] | None = None
    next_round: NextRound | None = None
    earlier_attempt: int | None = None
    last_outcome_at: int | None = None
    task: Callable[[], Any]
    arguments: Mapping[str, Any] = frozendict()
    dependencies: Mapping[str, Any] = frozendict()
    borrow: Callable[[Dependency, tuple[type[Exception], ...]], AbstractAsyncContextManager[Any]]

    def __init__(
        self,
        leased: LeasedEngine,
        entries: Sequence[JournalEntry],
        *,
        run: BranchingRun,
        deployment: Deployment,
        submissions: Submissions,
        processes: Callable[[], ProcessPool],
    ) -> None:
        claim = leased.lease.claim
        self.leased, self.run, self.root = leased, run, run.root
        self.submissions, self.processes = submissions, processes
        self.execution_id = claim.execution_id
        self.tags = dict(claim.tags)
        self.idempotency_key, self.last_signal = claim.idempotency_key, claim.last_signal
        self.budget_ids = () if claim.policy is None else claim.policy.budget_ids or ()
        self._entries, self._deployment, self.tracing = entries, deployment, deployment.tracing
        self.root.gate = Gate(run, run.task if claim.rollback is None else None, self._open_journal)
        if entries:
            self._open_journal()

    @Part
    def sources(self) -> Sources:
        """The places from which the handler gets the values that it binds to compensations."""
        return self._current_sources()

    def _current_sources(self) -> Sources:
        """Return the sources without caching them, because the dependencies may not all be open yet."""
        return Sources(self.run.function, self.arguments, self.dependencies)

    @Part
    def journal(self) -> Journal:
        """The journal. Building it opens the handler's gate, so the first asyncio timer builds it too."""
        entries, self._entries = self._entries, ()
        journal = Journal(self.leased, entries, self.run, self.root, self._deployment)
        self.__dict__["matcher"] = Matcher(journal, entries, self._current_sources)
        return journal

    @Part
    def matcher(self) -> Matcher:
        """The comparison of the handler's calls with the journal, which is built with it."""
        return cast("Matcher", self.journal.checks)

    @Part
    def outside_ids(self) -> frozenset[int]:
        """The ids of the dependencies and of the handler's closure cells, which no fingerprint covers."""
        return self._current_sources().outside_ids() if self.claim.journal_format >= FORMAT_5 else frozenset()

    @Part
    def _basis(self) -> int:
        claim, code = self.claim, self._deployment
        if claim.journal_format < FORMAT_5:
            return 0
        facts = (
            code.source_digest,
            code.version,
            claim.execution_id,
            claim.input_revision,
            claim.state_revision,
        )
        return digest_of("basis", facts)

    def has_recorded_with_this_code(self) -> bool:
        """Return whether the journal shows that this code, with this input, has recorded one of its calls."""
        basis = self.leased.stored_fingerprint(self._basis)
        return bool(basis) and any(one.basis == basis for one in self.journal.recorded.values())

    def basis_in(self, branch: Branch) -> int:
        """Return the basis of a call's arguments (see ``matching.drift``), or 0 if they may vary."""
        # A stored exception has another traceback than the original, and handlers pass that on.
        is_handling = sys.exception() is not None or branch.exception is not None
        return 0 if branch.is_in_step or is_handling or self.has_seen_varying else self._basis

    @property
    def has_seen_varying(self) -> bool:
        """Whether the engine has given code outside steps a value that differs between runs."""
        return self.has_read_lease or self.has_varying_result or self.journal.has_read_run_state

    @Part
    def waits(self) -> Waits:
        """The pending waits."""
        return Waits(self.journal)

    @Part
    def spending(self) -> Spending:
        """The paid calls, and the budgets that block the run."""
        return Spending(self.journal, lambda: self.waits)

    @Part
    def children(self) -> Children:
        """The groups of child executions."""
        return Children(self.journal.recorded.values())

    @Part
    def state(self) -> RunState:
        """The state of the run's lock."""
        return RunState(self.journal)

    @Part
    def notes(self) -> Notes:
        """The run's notes."""
        return Notes(self.claim.notes)

    @Part
    def frames(self) -> Window:
        """The limit on concurrent calls of ``emit``."""
        return Window(EARLIER_REQUESTS_MAX)

    @Part
    def reopened(self) -> set[str]:
        """The ids of the published waitpoints that were closed by a discarded signal or timeout."""
        return set()

    @Part
    def listeners(self) -> Listeners:
        """The branches that wait for signals."""
        return Listeners()

    @Part
    def integrations(self) -> dict[type, Any]:
        """The objects that integrations keep for the length of the run, by their classes."""
        return {}

    def has(self, part: str) -> bool:
        """Return whether the named part has been built."""
        return part in vars(self)

    def _open_journal(self) -> None:
        _ = self.journal

    @property
    def claim(self) -> ClaimedWork:
        """The current claim, which changes if the handler stays in memory during a wait."""
        return self.leased.lease.claim

    @property
    def step_key(self) -> str:
        """The idempotency key of the running step; see ``Task.step_key``."""
        tries = [scope for scope in self.journal.branch().cancel_scopes if isinstance(scope, Try)]
        if not tries:
            raise errors.InvalidInput(
                "task.step_key was read outside of a step. Read it inside the step's function, "
                'as in task.step("charge", lambda: charge(key=task.step_key)). '
                "A thread from run_in_executor or a pool has no step context: pass the key to it, "
                "or use asyncio.to_thread.",
                field="step_key",
            )
        return self.key_of(tries[-1].journal_key)

    def key_of(self, journal_key: JournalKey) -> str:
        """Return the idempotency key of the step with this journal key."""
        return str(uuid.uuid5(_STEP_KEYS, f"{self.idempotency_key}/{label_of(journal_key)!a}"))

    def note_reading(self, *, of_run: bool = False, of_lease: bool = False) -> None:
        """Record that the handler has read a value that differs between its runs, or between its leases.

        Code outside steps may then take another path than in earlier runs, or must be re-run after a wait.
        """
        if not is_inside_step():
            self.has_read_lease |= of_lease
            if of_run:
                self.journal.has_read_run_state = True
                self.matcher.guard.varies_in_attempt |= of_lease

    async def begin(self, *, is_wait: bool = False) -> None:
        """Wait until the current call may start; see ``Journal.begin``.

        Unless ``is_wait`` is true, also wait until the execution's budgets allow the call.
        """
        await self.journal.begin(is_wait=is_wait)
        if not is_wait and (self.budget_ids or enclosing_reservations.get()):
            await self.spending.admit()

    async def sleep_until(self, wake_at: int) -> None:
        """Wait until a recorded wake-up time.

        If that time had already passed when the execution was claimed, return without contacting the store.
        """
        if wake_at > self.journal.claimed_at:
            await self.begin(is_wait=True)
            if wake_at > self.journal.now_ms:
                await self.waits.until_over(Wait(wake_at=wake_at))

    async def rerun(self) -> None:
        """Release the lease and end this run. The execution is resumed at once, in the same attempt."""
        delay = DelayExecutionArgs(**self.journal.work, delay_until=0, source=LEASE_HOLDER)
        await self.waits.until_over(Wait(command=delay))

    def call_from_thread[T](self, make: Callable[[CallingThread], Awaitable[T]]) -> T:
        """Make a call in the worker's event loop, and block the calling thread until it returns."""
        if running_loop() is self.run.loop:
            # The caller is an async step function of a sync handler.
            raise RuntimeError(
                "a blocking call would stop the worker here, because this async function runs in the "
                "worker's event loop. Either make this function sync or make the handler async"
            )
        try:
            return CallingThread(self.run, self.root).call(make)
        finally:
            if self.leased.lease.stop_reason is Stop.CRASH:
                freeze_thread()

    def block_on[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine as ``call_from_thread`` does, and close it if it was never started."""
        try:
            return self.call_from_thread(lambda _: coroutine)
        finally:
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
