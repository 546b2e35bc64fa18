"""The journal of one handler run, which ``Task`` and ``SyncTask`` share.

Every call of ``task`` has the same life, and ``steps.py`` shows it in full:

1. ``next_place`` names it.
2. Inside ``async with journal.call(place)``, ``find`` looks it up.
3. If it is new, ``begin`` waits until earlier runs are caught up with, and stores what this run has seen.
4. Its outcome is recorded.
5. The end of the block delivers the outcome through the gate.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

from flowfabric import errors
from flowfabric.contracts.journal import JournalKind
from flowfabric.core.order import Flag
from flowfabric.handlers.awaits import Join
from flowfabric.handlers.branches import NOBODY, Branch, Member, Try, active_branch, journal_name
from flowfabric.handlers.calls import Call, current_call, engine_code, next_tick, shortened
from flowfabric.handlers.gate import Gate
from flowfabric.handlers.interrupts import Interrupt, LeaseLostInterrupt
from flowfabric.task.compensations import Compensations, park
from flowfabric.task.entries import BEGUN_ANEW, FAILED, Entries, Place, beside, label_of
from flowfabric.task.exceptions import StepFailure, error_of, failure_of
from flowfabric.task.failures import Cleanup, Failure, leaves, reasons_of
from flowfabric.task.gate_log import GateLog
from flowfabric.task.reserved_blocks import reservations_around
from flowfabric.task.signals import PLACES_OF_ONE_WAIT
from flowfabric.task.step_values import step_value
from flowfabric.task.versions import JournalGuard

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.handlers.branches import BranchingRun
    from flowfabric.task.deployment import Deployment
    from flowfabric.task.lease import LeasedEngine


class Journal(Entries):
    """The places of one run of a handler, and the order in which their outcomes reach it.

    Args:
        leased: the engine under the run's lease.
        entries: what earlier runs have recorded.
        run: the run, whose root branch gets a gate.
        code: the deployment that runs the handler.

    Attributes:
        claimed_at: when the run began by the store's clock; in a rollback, when that was asked for.
        release: names the code and its version.
        root_log: stores what passes the handler's own gate.
        logs: that one, and those of the steps that are running and have made calls.
        leaving: held while the lease is given up: whatever a branch began then would not be recorded.
    """

    def __init__(
        self, leased: LeasedEngine, entries: Sequence[JournalEntry], run: BranchingRun, code: Deployment
    ) -> None:
        super().__init__(leased, entries)
        self.claim = claim = leased.lease.claim
        self.run, self.root = run, run.root
        self.tracing = code.tracing
        self.own_names: dict[str, str] = {}
        """With tracing, the caller's name for each place. The journal's name may be a digest."""
        self.claimed_at = self.now_ms if claim.rollback is None else claim.rollback.requested_at
        self.ordinals: dict[str, int] = {}
        self.guard = JournalGuard(self, entries, self.ordinals, version=code.version)
        self.compensations = Compensations(entries, is_rollback=claim.rollback is not None)
        self.leaving = asyncio.Lock()
        self.logs: dict[Gate, GateLog] = {}
        self._broken_hooks = code.broken_hooks
        self._series = f"{claim.execution_id}/{claim.replay_count}/{claim.retry_count}"
        self.release = f"{code.release}/{code.version}"
        self._writer = hashlib.blake2b(f"{self.release}/{self._series}".encode(), digest_size=4).hexdigest()
        self._used_once: set[str] = set()
        """Names that were used by calls in no known order. They must not be used again."""
        self._origins: dict[int, tuple[BaseException, str]] = {}
        """The exceptions that calls have raised, by their ids, each with the name of the innermost call."""
        self.root.gate = Gate(run, run.task if claim.rollback is None else None)
        self.root_log = self.log_of(self.root)

    def branch(self) -> Branch:
        """The branch that is calling. Code that has none of this run calls in no known order."""
        branch = active_branch.get()
        if branch is not None and branch.run is self.run:
            return branch
        return Branch(self.run, "", NOBODY, self.root)

    def log_of(self, branch: Branch) -> GateLog:
        """The log of a branch's gate. That of a step is opened by the first call inside it."""
        gate = branch.gate
        assert gate is not None
        if isinstance(gate.store, GateLog):
            return gate.store
        tries = [scope for scope in branch.scopes if isinstance(scope, Try)]
        self.logs[gate] = GateLog(
            self,
            gate,
            path=label_of(tries[-1].place) if tries else "",
            writer=self._writer,
            series="/".join([self._series, *(str(one.index) for one in tries)]),
            may_diverge=self.guard.may_diverge,
        )
        return self.logs[gate]

    # Places

    def next_place(self, name: str, *, alike: str = "") -> Place:
        """The journal's name and ordinal for the next use of a name in the branch that calls.

        Args:
            name: what the caller says.
            alike: what uses have in common that may take each other's places. They are told apart by it
                where the order of the calls is not known.

        Raises:
            JournalMismatch: the name was used before, and the next run may have another order of its uses.
        """
        branch = self.branch()
        is_in_order = branch.is_calling
        if alike and not is_in_order:
            name = f"{name} {alike}"
        full_name = journal_name(branch.path, name)
        ordinal = self.ordinals.get(full_name, 0)
        if ordinal and not alike and (not is_in_order or full_name in self._used_once):
            raise errors.JournalMismatch(
                f"{name!r} is used in several threads or callbacks, and the next run of the handler may "
                "have another order of them. Give each use a name of its own, or use task.map.",
                name=name,
            )
        if not is_in_order:
            self._used_once.add(full_name)
        self.ordinals[full_name] = ordinal + 1
        if self.tracing is not None:
            self.own_names[full_name] = name
        for scope in branch.scopes:
            if isinstance(scope, Try):
                scope.names.add(full_name)
        return full_name, ordinal

    def rewind(self, names: set[str]) -> None:
        """Let the next try of a step find the places that the last one has used."""
        for name in names:
            self.ordinals.pop(name, None)
            self._used_once.discard(name)

    def find(self, place: Place, kind: JournalKind) -> JournalEntry | None:
        """Look up the entry of the current call. If there is none, ``begin`` compares it with the journal."""
        entry = self.get(place, kind)
        if isinstance(call := current_call.get(), JournalCall):
            if entry is None:
                call.new_place = place
            elif kind is JournalKind.STEP and not call.is_optional:
                for reservation in reservations_around():
                    reservation._note_result()
        return entry

    # Calls

    def call(self, place: Place, *, is_optional: bool = False) -> JournalCall:
        """The ``async with`` block of a call that has a place. A deployment may remove an optional one."""
        return JournalCall(self, place, label_of(place), is_optional=is_optional)

    def unjournalled(self, kind: str) -> JournalCall:
        """The same for a call without a place, such as ``emit``. Only its position in the order is stored."""
        return JournalCall(self, None, kind, is_optional=True)

    async def begin(self, *, is_wait: bool = False) -> None:
        """Return once the current call may have an effect, or may begin to wait.

        All that earlier runs have seen is delivered by then, and all that this run has seen is stored.

        Raises:
            LeaseLostInterrupt: the handler has ended, or another worker runs it now.
            HeldBackInterrupt: the code does not fit the journal.
            CancelledError: this branch has lost, or the execution is rolled back.
        """
        call = current_call.get()
        assert isinstance(call, JournalCall)
        branch, log = call.branch, call.log
        self.require_unstopped(branch)
        if log is not None:
            await log.gate.begin(call.gated, is_wait=is_wait)
        replay = self.compensations.replaying()
        if replay or (
            branch.scopes and any(isinstance(one, Member) and one.has_lost for one in branch.scopes)
        ):
            if log is not None:
                log.gate.stop_looking(call.gated)
            await (park(replay) if replay else Join())  # until the rollback, or its group, cancels it
        if log is not None:
            await self._require_fit(call, log.gate)
        await self.save(log)
        if self.run.awaiting_others or self.run.has_lent:
            await self.run.keep_slot()
        self.require_unstopped(branch)
        if self.leased.lease.must_stop:
            raise asyncio.CancelledError
        if self.run.is_over:
            raise LeaseLostInterrupt("the handler had ended before this call")

    def require_unstopped(self, branch: Branch) -> None:
        """Refuse a branch that has lost, and any branch once the lease is gone."""
        self.leased.require()
        if branch.scopes and branch.is_stopped:
            raise asyncio.CancelledError

    async def save(self, log: GateLog | None) -> None:
        """Store what has passed a gate, and return unless the handler has left meanwhile."""
        while True:
            if self.leaving.locked():
                async with self.leaving:
                    self.leased.require()
            if log is not None and not log.is_saved:
                await log.save()
            if not self.leaving.locked():
                return

    async def _require_fit(self, call: JournalCall, gate: Gate) -> None:
        """Hold the execution back if the code does not fit the journal, or this Python lacks a hook."""
        place, call.new_place = call.new_place, None
        # Only the stored order tells the steps of the handler's own threads from those of its branches.
        is_judged = call.branch.is_calling and not call.branch.is_in_step
        is_judged = is_judged and (not self._used_once or bool(gate.order.optional))
        if place is not None and self.guard.has_records and is_judged and not gate.has_history_ready:
            await self.guard.verify(place, call.branch)
        if not self._broken_hooks:
            return
        is_concurrent = gate.has_branches or gate.has_missed_timer or gate.order.delivered or gate.order.ahead
        needed = [
            name
            for name in self._broken_hooks
            if (self.leased.lease.has_compensations if name == "threads" else is_concurrent)
        ]
        if needed:
            self.leased.hold_back(
                f"it needs hooks into asyncio that do not work with this worker's Python or event loop: "
                f"{', '.join(needed)}. Run it on a supported Python, with asyncio's loop or uvloop"
            )

    # Failures

    def note_origin(self, error: BaseException, name: str) -> None:
        """A call has raised an exception."""
        self._origins.setdefault(id(error), (error, name))

    def step_of(self, error: BaseException) -> str:
        """The name of the call that an exception, its cause, or a member of its group has come from."""
        for leaf in leaves(error):
            for raised in (leaf, leaf.__cause__):
                if id(raised) in self._origins:
                    return self._origins[id(raised)][1]
        return ""

    async def end_attempt(self, log: GateLog, error: BaseException) -> None:
        """Record which calls behind a gate are retried, now that an exception has ended its code."""
        if not self.leased.is_ending():
            with engine_code():
                await log.end_attempt(reasons_of(error, self._origins))

    async def end_run(self) -> None:
        """The handler has returned, so it has handled every failure. Close what those have left open."""
        if self.root_log.has_cleanups:
            self.root.went_on_at = next_tick()
            with engine_code():
                await self.root_log.save()


class JournalCall(Call):
    """One call of ``task``, as an ``async with`` block whose end passes the gate.

    A call that another one makes for itself, as ``map`` does with its steps, is a part of that one.

    Attributes:
        log: that of the gate which it passes; None for an unjournalled call that passes none.
        gated: the call that passes the gate: this one, or the one that it is a part of.
        new_place: its place if the journal has no entry there, until the guard has judged that.
        failure: the exception that it has raised, if a retry would begin the call anew.
    """

    branch: Branch
    log: GateLog | None = None
    new_place: Place | None = None
    failure: Failure | None = None
    on_handled: Cleanup | None = None
    _stored_at: Place | None = None
    _is_beside = False

    def __init__(self, journal: Journal, place: Place | None, key: str, *, is_optional: bool) -> None:
        super().__init__(key, journal.branch(), is_journalled=place is not None, is_optional=is_optional)
        self._journal = journal
        self._place = place

    @property
    def gated(self) -> JournalCall:
        """See the class."""
        return self._outer or self

    async def __aenter__(self) -> Self:
        journal, branch, outer = self._journal, self.branch, current_call.get()
        gate = branch.gate
        assert gate is not None
        self._outer = outer.gated if isinstance(outer, JournalCall) and outer.log else None
        self._token = current_call.set(self)
        if self.is_journalled:
            journal.run.enter_step(self.task)
        if self._outer is not None:
            self.log = self._outer.log
            return self
        is_known = branch.is_calling
        if self.is_journalled:
            branch.go_on()
        elif gate.store is None or not is_known or not gate.line(branch.path).count_call(self.key):
            return self
        else:
            self.key = gate.line(branch.path).next_key(self.key)
        self.log = journal.log_of(branch)
        if not is_known:  # nothing says what else goes on, or whether a later run makes this call
            self.is_optional = self._is_beside = True
            gate.add_branch(branch.path, branch.path)
        gate.enter(self)
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        journal, log = self._journal, self.log
        is_gated = log is not None and self._outer is None
        # From here on it is handler code again, so the gate sees a cancellation that is on its way to it.
        with suppress(ValueError):  # the garbage collector closes a coroutine in any context
            current_call.reset(self._token)
        try:
            if isinstance(error, (Interrupt, GeneratorExit)):
                return
            self.error = error
            if error is not None and self._stored_at is not None and not self.is_cancelled:
                self.fails_with(error)
            if log is not None and is_gated:
                await log.gate.deliver(self)
        finally:
            if self.is_journalled:
                journal.run.leave_step(self.task)
            if log is not None and is_gated:
                log.gate.leave(self)
                if self._is_beside:
                    log.gate.remove_branch(self.branch.path, self.branch.path)
        raised, self.error = self.error, None
        if raised is not None and self._place is not None:
            journal.note_origin(raised, self._place[0])
        if raised is not error:
            assert raised is not None
            raise raised
        if not self.is_delivered:
            self._report_failure()

    def deliver(self) -> None:
        """Its failure is stored with the first order entry that lists it."""
        super().deliver()
        if not (self.is_cancelled or isinstance(self.error, Interrupt)):
            self._report_failure()

    def _report_failure(self) -> None:
        if self.failure is not None:
            self.failure.key, self.failure.tick = self.gated.key, next_tick()
            if self.log is not None and self._outer is None:
                self.log.add_failure(self.failure)

    def was_acted_on(self, entry: JournalEntry) -> bool:
        """Whether an earlier run has gone on with the answer in a wait's entry, and so has accepted it."""
        journal = self._journal
        if (entry.name, entry.ordinal + PLACES_OF_ONE_WAIT) in journal.recorded:
            return False
        if self.listed is not None:
            return not self.listed.flags & Flag.CANCELLED
        return self.is_alone and journal.guard.has_unasked_since(entry.recorded_at)

    def remembered(self, value: Any) -> Any:
        """The value that an earlier run has got from this unjournalled call, or else this one."""
        if self.log is None or self.branch.is_in_step:
            return value
        self.value = value if self.listed is None or self.listed.value is None else self.listed.value
        return self.value

    async def raise_stored_failure(self, function: Any = None) -> None:
        """Raise the failure that an earlier run has stored for this call. If there is none, store the next.

        Args:
            function: that of a step, whose variables and imports lead to the exception's class.
        """
        journal, place = self._journal, self._place
        assert place is not None
        count = journal.count(place, BEGUN_ANEW) if journal.recorded else 0
        self._stored_at = beside(place, FAILED, count)
        entry = journal.recorded.get(self._stored_at)
        if entry is None and journal.repeats_failures and function is not None:
            entry = journal.recorded.get(beside(place, FAILED, count - 1))
        if entry is None:
            return
        stored: StepFailure = step_value(entry, StepFailure)
        if stored.cancelled_after_ms is not None:
            await self.expect_cancellation(stored.cancelled_after_ms)
            return
        error = error_of(stored, function, journal.leased.hold_back)
        self.ended_at(entry.recorded_at, math.inf, is_wait=False)
        self.fails_again(error, beside(place, BEGUN_ANEW, count), entry.recorded_at, stored.inner)
        raise error

    async def expect_cancellation(self, after_ms: int) -> None:
        """Give the code time to cancel this call as it did before. Format 2 did not store the order."""
        assert self.log is not None
        self.log.gate.stop_looking(self.gated)
        await asyncio.sleep(1.0 + 2 * after_ms / 1_000)

    def fails_with(self, error: BaseException) -> None:
        """Have an exception stored for later runs. Call it after ``raise_stored_failure``."""
        assert self._place is not None
        assert self._stored_at is not None
        self.failure = Failure(
            place=self._place,
            error=error,
            branch=self.branch,
            note=beside(self._place, BEGUN_ANEW, self._stored_at[1]),
            stored=failure_of(error),
            stored_at=self._stored_at,
            on_handled=self.on_handled,
        )

    def fails_again(
        self, error: BaseException, note: Place, recorded_at: int, inner_notes: Sequence[Place] = ()
    ) -> None:
        """The call ends with an exception that later runs get too, until a retry records ``note``."""
        assert self._place is not None
        self._stored_at = None
        self.failure = Failure(
            place=self._place,
            error=error,
            branch=self.branch,
            note=note,
            recorded_at=recorded_at,
            inner_notes=inner_notes,
            on_handled=self.on_handled,
        )


def waits_label(place: Place) -> str:
    """The group that the waits inside a step belong to, by which they are closed when the step is over."""
    return shortened(label_of(place))
