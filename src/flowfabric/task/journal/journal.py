"""The journal of one handler run.

Every call to a ``Task`` method has the same life cycle, which ``calls/steps.py`` shows in full:

1. ``next_key`` allocates the call's journal key.
2. Inside ``async with journal.call(key)``, ``find`` looks up the call's entry.
3. For a new call, ``begin`` waits until this run has caught up with earlier runs, and then stores the events
that this run has delivered so far.
4. The call's outcome is recorded.
5. Leaving the block returns the outcome to the handler, in the order that the ``Gate`` determines.
"""

import asyncio
import hashlib
import math
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final, Self

from flowfabric import errors
from flowfabric.contracts.ids import plain_text
from flowfabric.contracts.journal import FORMAT_4, FORMAT_5, JournalEntry, JournalKind
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.core.journal.left_steps import LEFT_STEPS_NAME
from flowfabric.core.journal.order import Flag
from flowfabric.core.journal.roles import (
    KINDS,
    WAIT_ORDINAL_STRIDE,
    JournalKey,
    Role,
    escape,
    is_digest,
    shortened,
    split,
    unescape,
)
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import (
    UNORDERED,
    Branch,
    BranchingRun,
    CancelScope,
    Member,
    Try,
    active_branch,
    journal_name,
    recording,
)
from flowfabric.reruns.calls import Call, current_call, engine_code, next_tick
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.reruns.lifetimes.blocks import is_unwinding
from flowfabric.reruns.lifetimes.stopped_members import spared_now, spared_while_blocked
from flowfabric.reruns.lifetimes.unwinding import note_interrupt
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.checks import BackgroundWait, Ending, KeyRequest, Repetition
from flowfabric.task.journal.cleanup import RollbackCleanup
from flowfabric.task.journal.compensations import Compensations, park
from flowfabric.task.journal.endings import store_ending
from flowfabric.task.journal.entries import Entries, attachment_key, label_of
from flowfabric.task.journal.failures import Cleanup, Failure, ReturnedFailures, leaves, reasons_of
from flowfabric.task.journal.fatal_errors import fatal_errors_of, rebuilt, store_fatal_errors
from flowfabric.task.journal.gate_log import GateLog
from flowfabric.task.journal.reserved_blocks import reservations_around
from flowfabric.task.journal.shielded_steps import OpenStep, ShieldedSteps
from flowfabric.task.journal.slips import Lack, Slip, missing_await, still_lacking
from flowfabric.task.journal.stopped_cleanup import StoppedCleanup
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease, Phase, Stop
from flowfabric.task.stored_errors.exceptions import StepFailure, error_of, failure_of
lazy from flowfabric.task.journal.deployment import Deployment

_UNWINDING: Final = (Phase.SUSPENDED, Phase.HELD_BACK)


class Journal(Entries):
    """The journal keys of one handler run, and the order in which their outcomes reach the handler.

    Args:
        leased: the engine, used under the run's lease.
        entries: the entries that earlier runs have recorded.
        run: the handler run.
        root: the run's root branch. The constructor opens its gate.
        code: the deployment that runs the handler.

    Attributes:
        claimed_at: the run's start time by the store's clock. In a rollback, the time of the rollback
            request.
        ordinals: how often this run has used each name.
        valid_names: the names that are known to be within the store's limits.
        release: an id of the code and the handler's version.
        root_log: the stored event order of the handler's code outside steps.
        logs: ``root_log``, and the stored event order of each running step that has made calls of its own.
        retried: the key of the latest failed try of each open step that has one, by the step's key.
        returned_failures: the failures that integrations have passed on, if there are any.
        shielded: the shielded steps, if this run has reached one or an earlier run may have left one.
        background: the wait for other tasks' steps, while a handler that has returned is in it.
        cleanup: the handler's clean-up blocks, while the re-run of a rollback may run them.
        version: the handler's version, if it has one.
        is_strict: whether a broken contract holds the run back.
        holds_slips: whether the checks that a run of an earlier edition is spared do so; see ``slips``.
        lacks: the changes of recorded steps that a strict handler lacks.
        holds_misfits: whether code that does not fit the journal does so.
        checks_submissions: whether a new submission in the place of a recorded one is such a misfit.
        has_read_run_state: whether the handler has read a value that differs between runs by nature, such as
            ``task.attempt``.
    """

    has_read_run_state = False
    lacks: Sequence[Lack] = ()
    returned_failures: ReturnedFailures | None = None
    shielded: ShieldedSteps | None = None
    background: BackgroundWait | None = None
    cleanup: RollbackCleanup | None = None

    def __init__(
        self,
        leased: LeasedEngine,
        entries: Sequence[JournalEntry],
        run: BranchingRun,
        root: Branch,
        code: Deployment,
    ) -> None:
        super().__init__(leased, entries)
        claim = self.claim
        self.run, self.root, self.version = run, root, code.version
        self.is_strict = code.is_strict and not claim.is_strictness_waived
        self.holds_slips = self.is_strict and not claim.has_earlier_rules
        self.checks_submissions = self.is_strict or code.holds_misfits
        self.holds_misfits = bool(code.version) or self.checks_submissions
        self.tracing, self.handler = code.tracing, code.handler
        self.claimed_at = self.now_ms if claim.rollback is None else claim.rollback.requested_at
        self.ordinals: dict[str, int] = {}
        self.valid_names: set[str] = set()
        self.release = f"{code.release}/{code.version}"
        self.compensations = Compensations(entries, claim)
        if claim.lost_steps or (LEFT_STEPS_NAME, 0) in self.recorded:
            self.shielded = ShieldedSteps(self)
        self.logs: dict[Gate, GateLog] = {}
        self.retried: dict[JournalKey | None, JournalKey] = {}
        self._broken_hooks = code.broken_hooks
        self._series = f"{claim.execution_id}/{claim.replay_count}/{claim.retry_count}"
        self._writer = hashlib.blake2b(f"{self.release}/{self._series}".encode(), digest_size=4).hexdigest()
        self._used_once: set[str] = set()
        """The journal names that were used by a call whose order a re-run cannot reproduce.

        A call from a thread pool is an example. Each of these names may be used only once.
        """
        self._origins: dict[int, tuple[BaseException, str, Failure | None]] = {}
        """The exceptions that calls have raised, keyed by ``id()``.

        Each exception is paired with the name of the innermost call that raised it.
        """
        self.root_log = self.log_of(self.root)

    def move_to(self, lease: Lease, new_entries: Sequence[JournalEntry]) -> None:
        """Continue under the execution's next lease, with the entries that were recorded meanwhile."""
        self.leased.lease = lease
        self._adopt_claim()
        self.claimed_at = self.now_ms
        self.recorded.update(((entry.name, entry.ordinal), entry) for entry in new_entries)

    @property
    def is_other_version(self) -> bool:
        """Whether the handler's version differs from the one that began the journal."""
        return (self.version or 1) != self.leased.lease.claim.version

    @property
    def is_unwinding(self) -> bool:
        """Whether the whole handler is cancelled or interrupted, which has its own rules for clean-up."""
        lease, replay = self.leased.lease, self.compensations.replaying()
        return lease.cancellations > 0 or not lease.is_open or (replay is not None and replay.is_stopped)

    @cached_property
    def stopped_cleanup(self) -> StoppedCleanup:
        """The calls of the handler's clean-up blocks, once a wait or a stop unwinds it."""
        return StoppedCleanup(self.leased, self.handler)

    def may_diverge(self) -> bool:
        """Return whether unchanged code may take a different path than in earlier runs."""
        return self.has_read_run_state and not self.is_other_version

    def branch(self) -> Branch:
        """Return the branch that the calling code runs in.

        Code outside this run's branches gets a new branch, whose calls have no reproducible order.
        """
        branch = active_branch.get()
        if branch is not None and branch.run is self.run:
            return branch
        return Branch(self.run, "", UNORDERED, self.root)

    def log_of(self, branch: Branch) -> GateLog:
        """Return the ``GateLog`` that stores the order of a branch's events.

        A step's log is created by the first call inside the step.
        """
        gate = branch.gate
        assert gate is not None
        if isinstance(gate.log, GateLog):
            return gate.log
        tries = [scope for scope in branch.cancel_scopes if isinstance(scope, Try)]
        self.logs[gate] = GateLog(
            self,
            gate,
            path=label_of(tries[-1].journal_key) if tries else "",
            writer=self._writer,
            series="/".join([self._series, *(str(enclosing.index) for enclosing in tries)]),
            may_diverge=self.may_diverge,
        )
        if tries and self.compensations.undoing not in (None, *branch.cancel_scopes):
            self.logs[gate].is_frozen = True  # A rollback has called a waiting step again.
        return self.logs[gate]

    # Journal keys

    def next_key(
        self,
        name: str,
        *,
        alike: str = "",
        fingerprint: Callable[[str, Any], int] | None = None,
        arguments: Any = None,
        repetition: Repetition = Repetition.HARMFUL,
        is_report: bool = False,
        survives_stop: bool = False,
    ) -> JournalKey:
        """Allocate the journal key for the next use of a name in the calling branch.

        Args:
            name: the name that the caller gave.
            alike: a text that is equal for interchangeable uses of the name, such as sleeps of the same
                duration. If the call has no reproducible order, the text is appended to the name to tell
                different uses apart.
            fingerprint: the function that hashes the call's journal name and arguments, unless the name alone
                says what the call does. It is needed only after a failure.
            arguments: the arguments to hash, or a step's function with its arguments.
            repetition: what it means if a retry makes the call once more.
            is_report: whether the call is a note or a tag, which a rollback need not reach.
            survives_stop: whether the call takes effect even in a handler that has been stopped.

        Raises:
            HeldBackInterrupt: it is unknown whether a failed attempt has made this call already.
            JournalMismatch: the name was already used, and a re-run may make those uses in another order.
            InvalidInput: the call is inside the transaction of a database step.
        """
        branch = self.branch()
        if type(name) is not str:
            name = plain_text(name)
        if branch.is_in_step and any(
            isinstance(scope, Try) and scope.in_transaction for scope in branch.cancel_scopes
        ):
            raise errors.InvalidInput(
                f"{name!r} was called inside the transaction of once(...), which may still roll back and "
                "must not stay open during a wait. Make the call before or after that step.",
                field="once",
            )
        lease = self.leased.lease
        if self.returned_failures is not None or lease.phase in _UNWINDING or lease.stop_reason:
            self._note_handled_error(
                name, sys.exception() or branch.exception, is_report=is_report, survives_stop=survives_stop
            )
        is_in_order = branch.is_calling
        if alike and not is_in_order:
            name = f"{name} {alike}"
        stored, full_name = _stored_name(branch.path, name, self.claim.journal_format)
        if full_name:
            self.full_names[stored] = full_name
        ordinal = self.ordinals.get(stored, 0)
        is_ambiguous = ordinal and not alike and (not is_in_order or stored in self._used_once)
        if is_ambiguous and lease.is_open:  # Otherwise the lease refuses the call.
            raise errors.JournalMismatch(
                f"{name!r} is used in several threads or callbacks, and the next re-run of the handler may "
                "reach them in a different order. Give each use a name of its own, or use task.map.",
                name=name,
            )
        if not is_in_order:
            self._used_once.add(stored)
        journal_key, count = (stored, ordinal), ordinal + 1
        if fingerprint is not None:
            error = sys.exception() or branch.exception
            if error is not None or self.checks.follows_failure:
                request = KeyRequest(journal_key, branch, error, fingerprint, arguments, repetition)
                journal_key, count = self.checks.choose_key(request)
        self.ordinals[stored] = count
        for scope in branch.cancel_scopes:
            if isinstance(scope, Try):
                scope.names |= {stored, journal_key[0]}
        return journal_key

    def _note_handled_error(
        self, name: str, handled: BaseException | None, *, is_report: bool, survives_stop: bool
    ) -> None:
        """Take note of the exception that the caller of a call is handling, such as a cancellation."""
        if self.returned_failures is not None:
            self.returned_failures.note_call(handled)
        if is_unwinding(handled):
            self.stopped_cleanup.note_call(
                name, self.branch(), survives_stop=survives_stop, is_minor=survives_stop or is_report
            )

    def first_key(self, path: str, name: str) -> JournalKey:
        """Return the key for the first use of a name in the branch with this path, without allocating it."""
        stored, full_name = _stored_name(path, name, self.claim.journal_format)
        if full_name:
            self.full_names[stored] = full_name
        return stored, 0

    def peek_key(self, name: str) -> JournalKey:
        """Return the key for the next use of a name in the calling branch, without allocating it."""
        stored, _ = _stored_name(self.branch().path, name, self.claim.journal_format)
        return stored, self.ordinals.get(stored, 0)

    def rewind(self, names: set[str]) -> None:
        """Reset the use counts of these names, so that a step's next try gets the same journal keys."""
        for name in names:
            self.ordinals.pop(name, None)
            self._used_once.discard(name)
        self.checks.rewind(names)

    def find(self, journal_key: JournalKey, role: Role) -> JournalEntry | None:
        """Return the current call's journal entry, or None if the call is new.

        For a new call, ``begin`` later checks that no recorded step was skipped.
        """
        entry = self.get(journal_key, role)
        if isinstance(call := current_call.get(), JournalCall):
            if entry is None:
                call.new = journal_key, role
            if call.may_spend and KINDS[role] is JournalKind.STEP:
                for reservation in reservations_around():
                    reservation.note_step(has_result=entry is not None)
        return entry

    # Calls

    def shielded_steps(self) -> ShieldedSteps:
        """Return ``shielded``, and build it if this is its first use."""
        self.shielded = self.shielded or ShieldedSteps(self)
        return self.shielded

    def call(self, journal_key: JournalKey, *, is_optional: bool = False) -> JournalCall:
        """Return the context manager for a journalled call.

        If ``is_optional`` is true, a later version of the handler may omit the call.
        """
        return JournalCall(self, journal_key, label_of(journal_key), is_optional=is_optional)

    def addable(self, journal_key: JournalKey, *, is_report: bool = False) -> JournalCall:
        """Return the context manager for a journalled call that a deployment may add anywhere."""
        call = AddableCall(self, journal_key, label_of(journal_key), is_optional=True)
        call.is_report = is_report
        return call

    def unjournalled(self, kind: str) -> JournalCall:
        """Return the context manager for a call without a journal key, such as ``emit``.

        Only the call's position in the event order is stored.
        """
        return AddableCall(self, None, kind, is_optional=True)

    def minor_call(self, kind: str) -> JournalCall:
        """Do the same for a call that the handler itself makes, which may begin a clean-up block."""
        if self.leased.lease.phase in _UNWINDING:
            handled = sys.exception() or self.branch().exception
            self._note_handled_error(kind, handled, is_report=True, survives_stop=False)
        return self.unjournalled(kind)

    async def begin(self, *, is_wait: bool = False) -> None:
        """Wait until the current call is allowed to perform its side effect or to start waiting.

        When this method returns, all events of earlier runs have been delivered, and all events of this run
        have been stored.

        Raises:
            LeaseLostInterrupt: the lease admits no new call; see ``Lease.require_call``.
            HeldBackInterrupt: the code does not match the journal.
            CancelledError: this branch has lost a race, or the execution is being rolled back.
        """
        call = current_call.get()
        assert isinstance(call, JournalCall)
        branch, log = call.branch, call.log
        if self.leased.lease.stop_reason is not None:
            await self.stopped_cleanup.require_own(call, branch)
        self.require_unstopped(branch)
        if log is not None:
            await log.gate.begin(call.gated, is_wait=is_wait)
        has_slip = self.run.dropped or self.lacks
        if has_slip or branch.cancel_scopes or self.compensations.replay or self.leased.lease.is_rehearsal:
            await self._block_if_repeating(call)
            self.require_no_slip()
        if log is not None and (self.checks.is_rerun or self._broken_hooks):
            await self._require_fit(call, log.gate, is_wait=is_wait)
        if self.checks.drift is not None:
            await self.checks.drift.report()
        call.new = None
        if self.has_read_run_state and call.is_journalled and not branch.is_in_step:
            await self.checks.mark_caught_up()
        if not call.is_optional:
            self.compensations.is_caught_up = True
            if self.compensations.before_new_call is not None:
                await self._register_first(call, self.compensations.before_new_call)
        await self.save(log)
        if self.run.awaiting_others or self.run.has_lent:
            await self.run.keep_slot()
        lease = self.leased.lease
        if lease.pending_stop or lease.stop_reason:
            await self._await_stop(call)
        self.require_unstopped(branch)
        lease.require_call()
        lease.has_begun_calls |= not call.is_optional
        if self.shielded is not None and not call.is_optional:
            self.shielded.go_on(branch, call.follows)

    async def _await_stop(self, call: JournalCall) -> None:
        """Block a call while a stop waits for running steps, and apply a stop that came during ``begin``."""
        lease = self.leased.lease
        # A note may lie between a step and its registration if the stop has found it, or a running thread.
        may_follow_step = not call.follows_stop or call.branch.calling_thread is not None
        is_report = (call.is_addable and call.branch.is_in_step) or (call.is_report and may_follow_step)
        if (pending := lease.pending_stop) and not (is_report or pending.admits(call.branch)):
            call.stop_looking()
            await pending.block()
        if lease.stop_reason is not None:
            await self.stopped_cleanup.require_own(call, call.branch)

    def require_no_slip(self) -> None:
        """Hold a strict handler back if it has dropped a coroutine, or lacks a step's change.

        A rollback goes on, so that such a run can be cancelled, unless a compensation may need that change.
        """
        is_forward, self.lacks = self.claim.rollback is None, still_lacking(self.lacks)
        slip = next((lack.slip for lack in self.lacks if is_forward or lack.concerns_rollback()), None)
        if self.run.dropped and self.holds_slips and is_forward:
            slip = missing_await(self.run.dropped)
        if slip is not None and not self.leased.lease.is_interrupted:
            self.leased.lease.hold_back(slip.reason, if_waived=slip.if_waived)

    def refuse_call(self, slip: Slip) -> None:
        """Hold any handler back before a call that would go wrong, unless an earlier run has got past it."""
        claim, lease = self.claim, self.leased.lease
        is_exempt = claim.has_earlier_rules or claim.is_strictness_waived or claim.rollback
        if not (
            is_exempt or lease.is_rehearsal or lease.is_interrupted or self.checks.has_unreached_since(0)
        ):
            lease.hold_back(slip.reason, if_waived=slip.if_waived)

    async def _block_if_repeating(self, call: JournalCall) -> None:
        """Stop a new call of code that may only repeat recorded calls."""
        branch = call.branch
        if self.cleanup is not None:
            await self.cleanup.until_admitted(call)
        replay = self.compensations.replaying()
        if replay or branch.has_lost:
            call.stop_looking()
            # Block until this branch is cancelled by the rollback, or by the race or other group that it
            # belongs to.
            await (park(replay, Join()) if replay else Join())
        if self.leased.lease.is_rehearsal:
            self.leased.lease.require_call()

    @staticmethod
    async def _register_first(call: JournalCall, register: Callable[[], Awaitable[None]]) -> None:
        await register()
        if call.is_cancel_requested:
            raise asyncio.CancelledError

    async def pass_over(self, replay: Member, *, at_once: bool = False) -> None:
        """Replace ``begin`` in a rollback's re-run, for a new call that a deployment may add anywhere.

        It returns ``at_once``, or if the re-run must get further. The caller then leaves the effect out.
        """
        call = current_call.get()
        assert isinstance(call, JournalCall)
        self.require_unstopped(call.branch)
        if call.log is not None:
            await call.log.gate.begin(call.gated, is_wait=False)
        if not at_once:
            self.compensations.passable[passed := Join()] = call.branch.path, call.position
            await park(replay, passed)

    def require_unstopped(self, branch: Branch) -> None:
        """Raise if the lease is gone or the branch was stopped, for example because it lost a race."""
        self.leased.lease.require_write()
        if branch.cancel_scopes and branch.is_stopped:
            branch.note_cancelled_call()
            raise asyncio.CancelledError

    async def save(self, log: GateLog | None) -> None:
        """Store the events delivered so far in the journal. Raise if the lease is released meanwhile."""
        while True:
            if self.leased.lease.phase is Phase.RELEASING:
                await self.leased.lease.until_release_is_answered()
                self.leased.lease.require_write()
            if log is not None and not (log.is_saved or self.leased.lease.is_rehearsal):
                await log.save()
            if self.shielded is not None:
                await self.shielded.save_changes()
            if self.leased.lease.phase is not Phase.RELEASING:
                return

    async def _require_fit(self, call: JournalCall, gate: Gate, *, is_wait: bool) -> None:
        """Hold the execution back if the code does not match the journal or needs a broken asyncio hook."""
        new = call.new
        # If the handler has run steps in its own threads, the check for skipped steps needs the stored event
        # order. Nothing else distinguishes those steps from the steps of ordinary branches.
        is_checked = call.branch.is_calling and not call.branch.is_in_step
        is_checked = is_checked and (not self._used_once or bool(gate.order.optional))
        if self.claim.rollback is not None and self.compensations.inherited:
            is_checked = False  # The rollback reports the compensations that a corrected input has changed.
        if self.cleanup is not None:
            is_checked = False  # A cancellation skips the rest of the handler, whatever it has recorded.
        is_caught_up = call.is_added or not gate.has_history_ready
        if new is not None and self.checks.is_rerun and is_checked and is_caught_up:
            await self.checks.verify(*new, call.branch, is_wait=is_wait)
        # A changed question is asked before the recorded calls that follow it, and has no effect to undo.
        if self.compensations.inherited and new and is_checked and not (is_wait or call.is_optional):
            self.checks.require_inherited_compensations()
        if not self._broken_hooks:
            return
        is_concurrent = (
            gate.code.branches or gate.timers.has_missed_one or gate.order.delivered or gate.order.ahead
        )
        needed = [
            name
            for name in self._broken_hooks
            if (self.leased.lease.has_compensations if name == "threads" else is_concurrent)
        ]
        if needed:
            self.leased.hold_back(
                "the handler needs hooks into asyncio that do not work with this worker's Python or event "
                f"loop: {', '.join(needed)}. Run the worker on a supported Python version, with asyncio's "
                "event loop or uvloop"
            )

    # Failures

    @cached_property
    def fatal_errors(self) -> dict[JournalKey, tuple[StepFailure, int]]:
        """In a rollback, the errors that have ended the last attempt, with their times."""
        return fatal_errors_of(self)

    def note_origin(self, error: BaseException, name: str, failure: Failure | None) -> None:
        """Remember which call raised an exception."""
        self._origins.setdefault(id(error), (error, name, failure))
        self.checks.follows_failure = True

    def reasons_of(self, error: BaseException) -> list[BaseException]:
        """Return an exception, and the exceptions and returned failures that have led to it."""
        reasons = reasons_of(error, self._origins)
        return reasons if self.returned_failures is None else reasons + self.returned_failures.behind(reasons)

    def origin_of(self, error: BaseException) -> tuple[str, Failure | None]:
        """Return the name and the failure of the call that raised an exception, its cause or a member."""
        for leaf in leaves(error):
            for raised in (leaf, leaf.__cause__):
                if id(raised) in self._origins:
                    _, name, failure = self._origins[id(raised)]
                    return unescape(name), failure
        return "", None

    async def end_attempt(self, log: GateLog, error: BaseException, path: str = "") -> None:
        """Record which calls a retry must execute again.

        This method is called after the handler, or a try of a step, has raised an exception. ``path``
        is the prefix of the names inside that step.
        """
        lease, reasons = self.leased.lease, self.reasons_of(error)
        with engine_code():
            if not lease.is_interrupted:
                if self.checks.drift is not None:
                    await self.checks.drift.report()
                retried, claim = log.retried_failures(reasons), self.claim
                if self.checks.follows_failure:
                    # This comes first, because the retry markers let a re-run get further.
                    failed_at = min((failure.tick for failure in retried), default=None)
                    ids = set(map(id, reasons))
                    timed_out = [one for one in log.timed_out if id(one.error) in ids]
                    repeated = sorted(retried + timed_out, key=lambda one: one.tick) if timed_out else retried
                    await self.checks.end_attempt(Ending(log.gate, path, reasons, repeated, failed_at))
                    if not path:
                        await self._store_cause(error)
                await log.end_attempt(reasons)
                if (
                    lease.has_compensations
                    and claim.journal_format >= FORMAT_5
                    and not (path or claim.rollback)
                ):
                    await store_fatal_errors(self, retried)
            elif self.checks.follows_failure and lease.stop_reason is Stop.ATTEMPT_TIMEOUT:
                with suppress(Interrupt):  # The store may have ended the attempt already.
                    await self.checks.end_attempt(Ending(log.gate, path, reasons, (), lease.interrupted_at))

    def end_shielded_steps(self, error: BaseException | None) -> None:
        """Hand the shielded steps to the lease, which stores those that the ended handler has left."""
        lease = self.leased.lease
        if self.shielded is None or self.claim.rollback is not None:
            return
        if error is None and not lease.is_interrupted:
            return
        if lease.phase in (Phase.SUSPENDED, Phase.HELD_BACK) or lease.stop_reason is Stop.CRASH:
            return
        # A handler that returns, or raises an exception of its own, was not stopped on its way.
        stopped_at = 0 if error is None else lease.interrupted_at
        if error is not None and not stopped_at:
            name, failure = self.origin_of(error)
            stopped_at = ((failure and failure.tick) or next_tick()) if name else 0
        self.shielded.end_run(stopped_at)
        lease.left_steps, lease.has_registered = self.shielded, bool(self.compensations.registered)

    async def _store_cause(self, error: BaseException) -> None:
        """Store the attempt's last events, unless the failed step's name identifies the call."""
        (name, failure), log = self.origin_of(error), self.root_log
        if not name:
            await store_ending(self, log)
        elif failure and log.gate.order.delivered and self.ordinals.get(failure.journal_key[0], 0) > 1:
            await store_ending(self, log, failure.journal_key)

    async def end_run(self, *, stores_order: bool) -> None:
        """Close the waits of failed calls and cancel their children, once the handler has returned.

        Once the handler returns, all of its failures are considered handled. ``stores_order`` also stores
        the last events, which only a re-run of the finished handler needs.
        """
        if self.root_log.gate.code.branches:
            await self.run.deliver_cancellations(self.root_log.gate)
        if self.checks.drift is not None:
            with engine_code():
                await self.checks.drift.report()
        if stores_order or self.root_log.has_cleanups:
            self.root.continued_at = next_tick()
            with engine_code():
                await self.root_log.save()
        elif self.checks.follows_failure:
            with engine_code():
                await store_ending(self, self.root_log)


class JournalCall(Call):
    """One ``Task`` call, used as an ``async with`` block.

    Leaving the block waits until the ``Gate`` lets the call return to the handler. A call that is made
    internally by another call, such as a step of ``map``, is part of that outer call.

    Attributes:
        log: the log that stores the call's event, or None for an unjournalled call that is not included in
            the event order.
        gated: the call that appears in the event order: this call, or the outer call that it is part of.
        new: the call's journal key and role, if the call has no entry yet. It is reset to None when ``begin``
            checks for skipped steps.
        failure: the call's failure, if a retry would execute the call again.
        may_spend: whether an enclosing ``task.reserve`` block pays for the call, unlike for a note.
        position: the value of ``Compensations.position`` when the call was made.
        follows: the shielded steps that were open when the call was made.
        shielded_at: the value of ``next_tick`` when the call was made, if it is a shielded step.
        has_undo: whether it is a step that registers its own compensation.
        precedes_registration: whether this run has recorded the call, a shielded step or a note after one.
        is_step: whether the call is a step, or a ``map`` of steps.
        follows_stop: whether it was made while, or after, a stop waited for running steps.
        is_brief: whether it is a group's own call, which never waits.
        is_spared: whether it has ended as a clean-up call of a group's member.
    """

    branch: Branch
    log: GateLog | None = None
    new: tuple[JournalKey, Role] | None = None
    failure: Failure | None = None
    on_handled: Cleanup | None = None
    ran: tuple[float, float] | None = None
    """See ``Failure.ran``."""
    arguments: Any = None
    """The call's arguments as ``next_key`` was given them, if the call may fail."""
    function: partial[Any] | None = None
    """A step's function with its arguments, if the step has no result yet."""
    follows: Sequence[OpenStep] = ()
    shielded_at = 0
    has_undo = precedes_registration = is_step = is_brief = is_spared = False
    _stored_at: JournalKey | None = None
    _is_concurrent = False
    _members: Sequence[Member] = ()
    """The members in whose ``calls`` the call is."""
    _spared_before: tuple[CancelScope, ...] | None = None
    """The value of ``Branch.spared`` to restore, if the call has changed it."""

    def __init__(
        self, journal: Journal, journal_key: JournalKey | None, key: str, *, is_optional: bool
    ) -> None:
        super().__init__(
            key, journal.branch(), is_journalled=journal_key is not None, is_optional=is_optional
        )
        self._journal = journal
        self._journal_key = journal_key
        self.may_spend, self.follows_stop = not is_optional, journal.leased.lease.pending_stop is not None
        self.position = journal.compensations.position
        journal.compensations.is_past_opening |= not is_optional
        if journal.shielded is not None:
            self.follows = journal.shielded.open_before(self.branch, is_optional=is_optional)

    def shield(self, *, has_undo: bool) -> None:
        """Mark the call as a shielded step."""
        shielded, self.shielded_at, self.has_undo = self._journal.shielded_steps(), next_tick(), has_undo
        if has_undo:
            assert self._journal_key is not None
            shielded.begin_with_undo(self._journal_key, self.branch, self, self.gated)

    def shown(self) -> str:
        """Return the call's name as messages quote it."""
        return self.key if self._journal_key is None else self._journal.shown(self._journal_key)

    @property
    def gated(self) -> JournalCall:
        """The call that is listed in the event order: either this call, or the outer call that made it."""
        return self._outer or self

    async def __aenter__(self) -> Self:
        journal, branch, outer = self._journal, self.branch, current_call.get()
        gate = branch.gate
        assert gate is not None
        if journal.leased.lease.is_rehearsal:
            journal.leased.lease.require_write()  # After its end, a cleanup is at another call's position.
        if branch.calling_thread is not None and not self.is_journalled:
            journal.leased.lease.cancel_call(branch)  # Nothing else can interrupt a thread that streams.
        if journal.cleanup is not None:
            await journal.cleanup.enter(self)
        self._outer = outer.gated if isinstance(outer, JournalCall) and outer.log else None
        self._token = current_call.set(self)
        if journal.leased.lease.observer is not None:
            journal.leased.lease.observer.enter(self)
        if self.is_journalled:
            journal.run.enter_step(self.task)
        if self._outer is not None:
            self.log = self._outer.log
            return self
        is_ordered = branch.is_calling
        if branch.cancel_scopes:
            self._enter_members()
        if (logs := journal.leased.lease.logs) and self._journal_key in journal.recorded:
            logs.discard_repeats(gate, may_diverge=journal.has_read_run_state)
        if self.is_journalled:
            branch.note_progress()
        elif gate.log is None or not is_ordered or not gate.code.line(branch.path).count_call(self.key):
            return self
        else:
            self.key = gate.code.line(branch.path).next_key(self.key)
        self.log = journal.log_of(branch)
        if not is_ordered:
            # The call comes from a thread pool or a callback. Other code may run concurrently with the call,
            # and a re-run may omit it.
            self.is_optional = self._is_concurrent = True
            self.is_addable = False
            gate.code.add_branch(branch.path, branch.path)
        gate.enter(self)
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        journal, log = self._journal, self.log
        is_gated = log is not None and self._outer is None
        journal.leased.unshield(self._journal_key)
        journal.retried.pop(self._journal_key, None)
        # Reset `current_call` before the outcome is delivered. Event loop callbacks then count as handler
        # code again, so that the `Gate` can detect a cancellation that is about to arrive.
        try:  # noqa: SIM105 - every call passes here, and `suppress` builds an object
            current_call.reset(self._token)
        except ValueError:  # the garbage collector may close a coroutine in another context
            pass
        try:
            if error is not None and not self._note_error(error):
                return
            if log is not None and is_gated:
                await (self._deliver_in_group(log) if self.precedes_registration else log.gate.deliver(self))
        finally:
            if self.error is not None or self._members or journal.cleanup is not None:
                self._tell_scopes()
            self.on_cancel = None  # The callback refers to this call, which would form a reference cycle.
            if self.is_journalled:
                journal.run.leave_step(self.task)
            if log is not None and is_gated:
                log.gate.leave(self)
                if self._is_concurrent:
                    log.gate.code.remove_branch(self.branch.path, self.branch.path)
        self._move_position()
        raised, self.error = self.error, None
        if raised is not None and self._journal_key is not None:
            journal.note_origin(raised, self._journal_key[0], self.failure)
            self._note_timeout(raised, self._journal_key)
        if raised is not error:
            assert raised is not None
            self._note_unwinding(raised)
            raise raised
        if not self.is_delivered:
            self._report_failure()
        if log is not None and is_gated and self.is_journalled and error is None:
            log.returned += 1

    def _enter_members(self) -> None:
        """Add the call to the groups' members around it, and admit it if it cleans up in a stopped one."""
        branch, is_stopped = self.branch, False
        self._members = [one for one in branch.cancel_scopes if type(one) is Member and one.runs_cleanup]
        for member in self._members:
            member.calls[self] = None
            is_stopped |= member.is_stopped
        if (is_stopped or branch.spared) and not self._journal.is_unwinding:
            self._spare(spared_now(branch))

    def spare_if_cleanup(self) -> None:
        """Let this open call go on if it cleans up, although a group has just stopped its branch."""
        self._spare(spared_while_blocked(self.branch, self.task))

    def _spare(self, spared: tuple[CancelScope, ...]) -> None:
        branch = self.branch
        if self.is_journalled and branch.has_lost:
            # The race has ended after its losers' clean-up, so a call that was not part of that is new.
            event = self._journal.log_of(branch).gate.order.listed.get(self.key)
            flags = Flag.CANCELLED if event is None else event.flags
            if flags & Flag.HINT or (flags & Flag.CANCELLED and not flags & Flag.SPARED):
                spared = ()
        if spared != branch.spared:
            self._spared_before = branch.spared if self._spared_before is None else self._spared_before
            branch.spared = spared

    def _tell_scopes(self) -> None:
        """Tell the scopes around a call that it ends, and whether a stop has cancelled it."""
        journal = self._journal
        if isinstance(self.error, asyncio.CancelledError) and not self.is_cancel_requested:
            self.branch.note_cancelled_call()
            journal.compensations.note_cancelled_call(self.branch)
        if isinstance(self.error, asyncio.CancelledError) and journal.leased.lease.stop_reason is not None:
            journal.stopped_cleanup.note_cancelled_call(self.branch)
        if journal.cleanup is not None:
            journal.cleanup.leave(self, self._journal_key)
        for member in self._members:
            del member.calls[self]
            if member.on_return is not None:
                member.on_return(self)
        self.is_spared = self.branch.spared != ()
        if self._spared_before is not None:
            self.branch.spared = self._spared_before

    def stop_looking(self) -> None:
        """Let the gate deliver other events, because this call is about to block."""
        if self.log is not None:
            self.log.gate.stop_looking(self.gated)

    def is_misfit(self) -> bool:
        """Return whether the run will be held back when this new call begins."""
        if self.new is None or self.log is None or self.listed or self._is_concurrent:
            return False
        return self._journal.checks.is_misfit(*self.new, self.log.gate)

    def has_returned_before(self) -> bool:
        """Return whether this is a rollback's re-run, and the branch has a stored registration ahead.

        The stored order lacks the calls that returned while the handler was failing.
        """
        journal = self._journal
        if not (journal.repeats_failures and self.listed is None and self._journal_key in journal.recorded):
            return False
        ahead = (journal.recorded.get(key) for key in journal.compensations.unreached)
        return any(one and split(one.full_name or one.name)[0] == self.branch.path for one in ahead)

    async def _deliver_in_group(self, log: GateLog) -> None:
        """Keep a group that has ended from cancelling the branch, so that it reaches its registration."""
        with recording():
            await log.gate.deliver(self)

    def _tell_shielded(self, shielded: ShieldedSteps, error: BaseException | None) -> None:
        compensations = self._journal.compensations
        if self._journal_key in compensations.found or self._journal_key in compensations.unstored:
            shielded.register(self.branch)
        elif error is not None and not isinstance(error, Exception):
            shielded.stop(self.follows)
        elif not self.is_optional:
            shielded.go_on(self.branch, self.follows)
        if self.shielded_at and self._journal_key is not None:
            shielded.end_step(self._journal_key, self.branch, self.shielded_at, error)
            if self.is_spared and error is None:
                shielded.withheld.pop(self._journal_key, None)

    def _move_position(self) -> None:
        """Tell a rollback, shielded steps, inherited compensations and a debugger where the caller is."""
        journal, pending = self._journal, self._journal.leased.lease.pending_stop
        if pending is not None and self.is_step and self.error is None and not self.branch.is_in_step:
            pending.note_returned_step()
            if not self.shielded_at:
                self.shield(
                    has_undo=False
                )  # The notes before its registration pass as after a shielded step.
        if journal.shielded is not None:
            self._tell_shielded(journal.shielded, self.error)
        if journal.leased.lease.observer is not None:
            journal.leased.lease.observer.leave(self)
        if journal.compensations.inherited_work and not self.is_optional:
            journal.compensations.last_calls[self.branch.path] = self._journal_key
        if journal.compensations.replay is None:
            return
        journal_key = (self.failure and self.failure.stored_at) or self._journal_key
        entry = None if journal_key is None else journal.recorded.get(journal_key)
        if entry is not None:
            journal.compensations.move_to(entry, self.position)
        elif self.is_optional:
            journal.compensations.position = self.position

    def _note_error(self, error: BaseException) -> bool:
        """Keep the error that ends the call, and return whether it is an event to deliver."""
        if isinstance(error, (Interrupt, asyncio.CancelledError)):
            self._note_unwinding(error)
        if isinstance(error, Interrupt) and self.is_journalled and self.may_spend:
            self.branch.note_interrupted_call()
        if isinstance(error, (Interrupt, GeneratorExit)):
            if self._journal.shielded is not None:
                self._tell_shielded(self._journal.shielded, error)
            return False
        self.error = error
        if self._stored_at is not None and not self.is_cancelled:
            self.fails_with(error)
        if self.failure is not None:
            self._journal.checks.note_failure(self.failure, self.arguments)
        return True

    def _note_timeout(self, error: BaseException, journal_key: JournalKey) -> None:
        """Describe a call that an asyncio timeout may have cancelled. A retry may make it again."""
        log, journal = self.log, self._journal
        is_cancelled = isinstance(error, asyncio.CancelledError) and self.failure is None
        if (
            is_cancelled
            and log is not None
            and log.gate.timers.fired
            and journal.claim.journal_format >= FORMAT_5
        ):
            marker = attachment_key(journal_key, Role.RETRY, journal.count(journal_key, Role.RETRY))
            log.timed_out.append(
                Failure(journal_key=journal_key, error=error, branch=self.branch, marker=marker)
            )
            journal.checks.note_failure(log.timed_out[-1], self.arguments)

    def _note_unwinding(self, error: BaseException) -> None:
        if isinstance(error, Interrupt) or self._journal.leased.lease.is_continued_later:
            note_interrupt(self.branch, error)
            self._journal.compensations.after_finished_step.discard(self.branch.path)

    def deliver(self) -> None:
        """Let the call return to its caller.

        If the call has failed, its failure and its position in the event order are stored together.
        """
        if self._journal.lacks:
            self._journal.lacks = still_lacking(self._journal.lacks)
        super().deliver()
        if not (self.is_cancelled or isinstance(self.error, Interrupt)):
            self._report_failure()

    def _report_failure(self) -> None:
        if self.failure is not None:
            self.failure.key, self.failure.tick = self.gated.key, next_tick()
            if self.log is not None and self._outer is None:
                self.log.add_failure(self.failure)

    def was_acted_on(self, entry: JournalEntry) -> bool:
        """Return whether an earlier run accepted the answer in a wait's journal entry and continued."""
        journal = self._journal
        if (entry.name, entry.ordinal + WAIT_ORDINAL_STRIDE) in journal.recorded:
            return False
        if self.listed is not None:
            return not self.listed.flags & Flag.CANCELLED
        return self.is_alone and journal.checks.has_unreached_since(entry.recorded_at)

    def remembered(self, value: Any) -> Any:
        """Return the result that this unjournalled call had in an earlier run.

        If there is no such result, return ``value`` and store it for later runs.
        """
        if self.log is None or self.branch.is_in_step:
            return value
        self.value = value if self.listed is None or self.listed.value is None else self.listed.value
        return self.value

    async def raise_stored_failure(self, function: Any = None) -> None:
        """Raise the failure that an earlier run stored for this call, or prepare to store a new failure.

        Args:
            function: the step's function, whose variables and imports are searched for the exception's class.
        """
        journal, journal_key = self._journal, self._journal_key
        assert journal_key is not None
        count = journal.count(journal_key, Role.RETRY) if journal.recorded else 0
        self._stored_at = attachment_key(journal_key, Role.FAILURE, count)
        entry = journal.recorded.get(self._stored_at)
        fatal = journal.fatal_errors.get(journal_key) if entry is None and journal.repeats_failures else None
        if entry is None and journal.repeats_failures and function is not None:
            entry = journal.recorded.get(attachment_key(journal_key, Role.FAILURE, count - 1))
        if fatal is not None:
            stored, failed_at = fatal
            # If compensations lie beyond the error, the rollback must wait for code that can rebuild it.
            is_needed = entry is not None and journal.compensations.has_unreached
            error = (
                error_of(stored, function, journal.hold_back_for(journal_key))
                if is_needed
                else rebuilt(stored, function)
            )
        elif entry is not None:
            stored, failed_at = journal.value_of(entry, StepFailure), entry.recorded_at
            if stored.cancelled_after_ms is not None:
                await self.expect_cancellation(stored.cancelled_after_ms)
                return
            error = error_of(stored, function, journal.hold_back_for(journal_key))
        else:
            return
        self.ended_at(failed_at, math.inf, is_wait=False)
        self.fails_again(error, attachment_key(journal_key, Role.RETRY, count), failed_at, stored.inner)
        raise error

    async def expect_cancellation(self, after_ms: int) -> None:
        """Sleep, so that the handler has time to cancel this call as it did in an earlier run.

        The sleep is needed for old journals (store format 2), which do not record the order of events.
        """
        assert self.log is not None
        self.log.gate.stop_looking(self.gated)
        await asyncio.sleep(1.0 + 2 * after_ms / 1_000)

    def fails_with(self, error: BaseException) -> None:
        """Mark an exception as this call's failure, to be stored for re-runs.

        ``raise_stored_failure`` must have been called first.
        """
        assert self._journal_key is not None
        assert self._stored_at is not None
        self.failure = Failure(
            journal_key=self._journal_key,
            error=error,
            branch=self.branch,
            marker=attachment_key(self._journal_key, Role.RETRY, self._stored_at[1]),
            stored=failure_of(error),
            stored_at=self._stored_at,
            ran=self.ran,
            on_handled=self.on_handled,
        )

    def fails_again(
        self,
        error: BaseException,
        marker: JournalKey,
        recorded_at: int,
        inner_markers: Sequence[JournalKey] = (),
        role: Role = Role.RETRY,
    ) -> None:
        """Fail the call with an exception that re-runs reproduce from the journal.

        Re-runs keep raising the exception until a retry writes the entry ``marker``, which has this role.
        """
        assert self._journal_key is not None
        stored_at, self._stored_at = self._stored_at, None
        self.failure = Failure(
            journal_key=self._journal_key,
            error=error,
            branch=self.branch,
            marker=marker,
            marker_role=role,
            stored_at=stored_at if stored_at in self._journal.recorded else None,
            recorded_at=recorded_at,
            inner_markers=inner_markers,
            on_handled=self.on_handled,
        )


class AddableCall(JournalCall):
    """A call that a deployment may add anywhere, such as a note."""

    is_addable = True

    def pass_over(self) -> bool:
        """Ask a rollback, which has blocked this new call, to go on. Return whether it does."""
        pass_added = self._journal.compensations.pass_added
        return pass_added is not None and pass_added()


def waits_label(journal_key: JournalKey) -> str:
    """Return the label that groups the waits inside a step, so that they are closed when the step ends."""
    return shortened(label_of(journal_key))


@lru_cache(maxsize=4_096, typed=True)
def _stored_name(path: str, name: Any, journal_format: int) -> tuple[str, str]:
    """Return the name of a call's entry and, if that has the form of a digest, its full name.

    A name that is too long by itself, or is no text, is returned as it is, and refused later.
    """
    if not isinstance(name, str):
        return journal_name(path, name), ""
    own = escape(name) if journal_format >= FORMAT_4 else name
    is_valid_and_escaped = own != name and len(name) <= NAME_CHARS_MAX
    stored = shortened(path + own) if path or is_valid_and_escaped else name
    return stored, path + own if is_digest(stored) else ""
