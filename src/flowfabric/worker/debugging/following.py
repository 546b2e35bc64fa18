"""Following a recording's latest attempt in a dry run, and judging whether the code fits it.

No step can start, for the reason that ``dry_run`` gives, and nothing here has a store to write to.

A handler is not called if its journal has only notes, tags, usage, races and compensations. Calls inside
steps and ``task.reserve`` blocks without steps are skipped. ``task.state`` is available only if the lock's
state is unchanged, or a compensation has copied it into the journal. A completed run fits only if the handler
starts no new step and returns.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, NoReturn, Protocol, cast

from flowfabric.codec import Undecodable
from flowfabric.codec.untyped import plain_values
from flowfabric.contracts.base import Command
from flowfabric.contracts.branches import BranchesAnswered, SuspendBranchesArgs
from flowfabric.contracts.children import CancelChildrenArgs
from flowfabric.contracts.flows import FixParentResultsArgs
from flowfabric.contracts.journal import JournalEntry, RecordStepArgs
from flowfabric.contracts.leases import RenewLeaseArgs
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.contracts.questions import RequestApprovalArgs
from flowfabric.contracts.replies import WriteReplyArgs
from flowfabric.contracts.spending import ReserveUsageArgs, SettleUsageArgs
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.core.journal import roles
from flowfabric.core.journal.roles import Role, role_of
from flowfabric.engine.codecs import Codecs
from flowfabric.errors import JournalMismatch
from flowfabric.handlers import Handler
from flowfabric.handlers.carried import CarriedVariables
from flowfabric.handlers.dependencies import Dependency
from flowfabric.reruns.activity import THREADS_S
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.calls import SLEEP, Call, current_call
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.journal.step_values import step_value
from flowfabric.task.runtime import Runtime
from flowfabric.worker.debugging.attempts import LatestAttempt, NotRecorded
from flowfabric.worker.debugging.frames import is_at_breakpoint, stack_of, stack_of_error
from flowfabric.worker.debugging.outcomes import CallOutcome, Outcomes, key_of
from flowfabric.worker.debugging.recordings import Recording, codecs_for
from flowfabric.worker.release import source_digest_of
from flowfabric.worker.runs.dry_run import (
    GRACE_S,
    PATIENCE_S,
    POLL_S,
    DryRunner,
    ExpiredLease,
    Finding,
    ReadOnlyEngine,
    as_if_recorded,
    input_misfit,
    reading_from,
    unlogged_outcomes,
    version_misfit,
)
from flowfabric.worker.runs.failures import describe, held_back_reason
from flowfabric.worker.runs.invocation import arguments_of, with_current_binding
from flowfabric.worker.runs.outcomes import Failed
lazy from flowfabric.client.engines import Engines
lazy from flowfabric.engine.interface import AnyEngine

UNREACHED_SHOWN: Final = 10
_WORK: Final = roles.REQUIRED - roles.ADDABLE
_UNDECODED: Final = Finding(
    "some of its values cannot be decoded. Give the app the codecs, keys and blobs that its workers have",
    held_back=False,
)


class App(Protocol):
    """The parts of an app that a dry run uses."""

    @property
    def handlers(self) -> Mapping[str, Handler[..., Any]]:
        """The handlers by name."""

    @property
    def _dependencies(self) -> Sequence[Dependency]: ...

    _carried: CarriedVariables
    _engines: Engines
    _strict: bool | None


@dataclass
class Stop:
    """The place at which a dry run has ended.

    Attributes:
        kind: how it has ended. With ``interrupted``, the finding says why.
        calls: the calls that have not returned. The first is the one that ``kind`` speaks of.
        function: that call's function with its arguments, if it is a step and is known for certain.
        stack: the handler's frames at this place.
        finding: why the code does not fit, or else why the run cannot be followed.
        is_new_error: whether the attempt did not end with an exception of the class of ``error``.
    """

    kind: Literal[
        "returned", "raised", "failed_step", "next_call", "wait", "journal_end", "not_called", "interrupted"
    ]
    value: Any = None
    error: BaseException | None = None
    calls: Sequence[CallOutcome] = ()
    function: partial[Any] | None = None
    stack: TracebackType | None = None
    context: Context | None = None
    finding: Finding | None = None
    is_new_error: bool = False


async def latest_attempt(recording: Recording, app_codecs: Codecs | None) -> LatestAttempt:
    """Decode a recording with an app's codecs, and return its latest attempt."""
    codecs = codecs_for(recording, app_codecs)
    return LatestAttempt(recording if codecs is None else await codecs.decode_result(recording), codecs)


@asynccontextmanager
async def following(
    app: App,
    attempt: LatestAttempt,
    on_call: Callable[[CallOutcome], None] = lambda _: None,
    *,
    patience_s: float = math.inf,
    needs_steps: bool = False,
) -> AsyncIterator[Stop]:
    """Re-run an attempt, and keep its handler where it has stopped until the block ends.

    Args:
        app: the app whose code runs.
        attempt: the attempt.
        on_call: a function that is given each journalled call as it ends.
        patience_s: how long the handler's code may take, not counting its time at breakpoints.
        needs_steps: whether the handler of an ended run is called only if the run has a step or a child.
            Without one, its effects can only be in its own code, which no worker repeats after its last wait.
    """
    with unlogged_outcomes(), reading_from(cast("AnyEngine", attempt), app._engines):  # noqa: SLF001
        if (stop := _stop_before_call(app, attempt, needs_steps=needs_steps)) is not None:
            yield _unless_undecoded(stop, attempt)
            return
        lease = ExpiredLease(attempt.claim, time.monotonic())
        lease.observer = follower = _Follower(attempt, on_call)
        runner = DryRunner(
            cast("AnyEngine", attempt),
            app.handlers,
            attempt.recording.namespace,
            dependencies=app._dependencies,  # noqa: SLF001
            carried=app._carried,  # noqa: SLF001
            source_digest=source_digest_of(app.handlers),
            strict=app._strict,  # noqa: SLF001
        )
        async with runner, runner.running(follower, lease) as running:
            await follower.until_stopped(running, patience_s)
            yield _unless_undecoded(follower.judge(running), attempt)


def _stop_before_call(app: App, attempt: LatestAttempt, *, needs_steps: bool) -> Stop | None:
    """Return the ending of a dry run whose handler cannot be called, or would really do its work."""
    claim = attempt.claim
    if (handler := app.handlers.get(claim.execution_kind)) is None:
        reason = f"this app has no handler named {claim.execution_kind!r}"
        return Stop("interrupted", finding=Finding(reason, held_back=False))
    try:
        journal = attempt.journal
    except Undecodable:
        return Stop("interrupted", finding=_UNDECODED)
    if finding := version_misfit(handler, claim) or input_misfit(handler, claim, journal):
        return Stop("interrupted", finding=finding)
    has_ended = attempt.recording.run.completed_at is not None
    if handler.takes_task and attempt.has_steps(counts_waits=not (needs_steps and has_ended)):
        return None
    if not handler.takes_task and _WORK.intersection(map(role_of, journal.entries)):
        reason = "the journal has steps, but the handler takes no Task"
        return Stop("interrupted", finding=Finding(reason, held_back=True))
    has_begun = bool(journal.entries or claim.retry_count)
    with plain_values(is_wanted=claim.has_earlier_rules):
        given = arguments_of(handler, with_current_binding(handler, claim), has_begun=has_begun)
    if handler.takes_task:
        return Stop("not_called", function=partial(handler.function, **given))
    arguments, named = handler.parameters.arranged(given)
    return Stop("not_called", function=partial(handler.function, *arguments, **named))


def _unless_undecoded(stop: Stop, attempt: LatestAttempt) -> Stop:
    """Do not blame the code for a misfit while a key or a blob is missing."""
    if stop.finding and stop.finding.held_back and not attempt.is_decoded():
        stop.finding = _UNDECODED
    return stop


class _Follower(ReadOnlyEngine):
    """A dry run's engine that is also the handler's ``Observer``.

    Unlike a check, it must get to the attempt's end. So it discards the writes that only keep the books.
    """

    elapsed_s = 0.0
    _runtime: Runtime | None = None
    _ending: Stop | None = None
    _obstacle = ""
    """Why the attempt cannot be followed any further."""
    _passed_failure: Stop | None = None
    """The failed step, if the handler has reached it, and may go on because it never fails here."""

    def __init__(self, attempt: LatestAttempt, on_call: Callable[[CallOutcome], None]) -> None:
        super().__init__(cast("AnyEngine", attempt), attempt.journal)
        self._attempt, self._on_call, self._outcomes = attempt, on_call, Outcomes(attempt.recording)
        self._open: dict[JournalCall, Context] = {}
        self._blocked: list[object] = []
        self._approvals: set[object] = set()
        self._unreached: list[JournalEntry] = []
        self._maps: dict[roles.JournalKey, JournalCall] = {}
        self._failed_maps: set[roles.JournalKey] = set()

    # The engine

    async def execute(self, command: Command[Any], **options: Any) -> Any:
        has_ended = self._attempt.has_returned or self._attempt.has_raised
        try:
            match command:
                case RecordStepArgs(role=role) if (
                    role not in roles.CALLS
                    or role == Role.WINNERS
                    or (role == Role.COMPENSATION and has_ended)
                ):
                    return as_if_recorded(command)
                case WriteNotesArgs() | WriteReplyArgs() | WriteTagsArgs() if has_ended:
                    return None
                case CancelChildrenArgs() | SettleUsageArgs():
                    return None
                case RequestApprovalArgs():
                    self._approvals.add(current_call.get())
                case ReserveUsageArgs() | RenewLeaseArgs() if self._is_entering_paid_block():
                    self._obstacle = "a task.reserve block without steps would make its paid call again"
                case SuspendBranchesArgs(keep_lease=True):
                    return BranchesAnswered()
                case FixParentResultsArgs():
                    return await self._attempt.execute(command)
                case _:
                    return await super().execute(command, **options)
        except NotRecorded as error:
            self._obstacle = str(error)
        return await self._block()

    def _is_entering_paid_block(self) -> bool:
        """Return whether a recorded ``task.reserve`` is the caller. Only it renews a lease between calls."""
        if self._runtime is None:
            return False
        call = current_call.get()
        return call is None or (
            isinstance(call, JournalCall) and key_of(call) in self._runtime.journal.recorded
        )

    async def _block(self) -> NoReturn:
        self._blocked.append(call := current_call.get())
        if isinstance(call, JournalCall):
            call.stop_looking()  # It has no outcome, so the other branches' events must not wait for one.
        if self._runtime is not None and isinstance(call, JournalCall) and self._is_failed_step(call):
            self._runtime.journal.root_log.gate.timers.fires_timeouts = False
            self._cancel_unrecorded_timeouts()
        try:
            await super()._block()
        finally:
            self._blocked.remove(call)

    # The observer

    def begin(self, runtime: Runtime) -> None:
        self._runtime = runtime

    def enter(self, call: Call) -> None:
        self._open[cast("JournalCall", call)] = copy_context()
        if roles.split(key_of(call)[0])[1] == "map":
            self._maps[key_of(call)] = cast("JournalCall", call)
        if self._is_failed_step(call):
            self._cancel_unrecorded_timeouts()
            asyncio.get_running_loop().call_soon(
                self._note_failed_step, cast("JournalCall", call), context=Context()
            )

    def _note_failed_step(self, call: JournalCall) -> None:
        """Keep the place of a step whose failure has no stored event, so that later events overtake it."""
        if call in self._open and call.function and call.gated.listed is None and call.failure is None:
            self._passed_failure = Stop(
                "failed_step",
                calls=[self._outcomes.of_open_call(call)],
                function=cast("partial[Any] | None", call.function),
                stack=stack_of(call.branch),
                context=self._open[call],
            )

    def _is_failed_step(self, call: Call) -> bool:
        assert self._runtime is not None
        key = key_of(call)
        return self._attempt.has_failed_in(*key) and key not in self._runtime.journal.recorded

    def _cancel_unrecorded_timeouts(self) -> None:
        """Keep the dry run's own duration from cancelling the failed step, which never returns here."""
        assert self._runtime is not None
        gate = self._runtime.journal.root_log.gate
        for timer in list(gate.timers.pending.values()):
            if timer.kind != SLEEP and timer.due_at is None and timer.key not in gate.order.listed:
                timer.cancel()

    def leave(self, call: Call) -> None:
        self._open.pop(cast("JournalCall", call), None)
        if call.error is not None and key_of(call) in self._maps:
            self._failed_maps.add(key_of(call))
        if call.is_journalled and not (self._is_closed or self._ending):
            self._on_call(self._outcomes.of_call(call))

    async def end(self, value: Any, error: BaseException | None) -> None:
        assert self._runtime is not None
        if self._is_closed:
            return
        self._unreached = self._unreached_steps()
        if error is None:
            self._ending = Stop("returned", value)
        elif (
            self._runtime.leased.lease.is_interrupted
            or isinstance(error, Interrupt)
            or held_back_reason(error)
        ):
            self._ending = Stop("interrupted", stack=stack_of_error(error))
        else:
            self._ending = Stop("raised", error=error, stack=stack_of_error(error), context=copy_context())
            self._stopped.append(Join())
            await self._stopped[-1]

    # The ending

    async def until_stopped(self, running: asyncio.Task[object], patience_s: float) -> None:
        """Wait until the handler has ended or can get no further.

        Time is counted in polls, so that a breakpoint that pauses the event loop uses none.
        """
        moved_at_s = 0.0
        while not (running.done() or self._obstacle or (self._ending and self._ending.error)):
            await asyncio.wait([running], timeout=POLL_S)
            if is_at_breakpoint():
                continue
            self.elapsed_s += POLL_S
            if self.elapsed_s > patience_s:
                self._obstacle = f"its code outside of steps took more than {patience_s:g} s"
            if (runtime := self._runtime) is None or running.done():
                moved_at_s = self.elapsed_s
                continue
            await runtime.run.settle()
            if runtime.run.has_pool_threads:
                self.elapsed_s += THREADS_S  # That is how long `settle` has slept.
            has_more = runtime.matcher.has_unreached_since(0)
            is_waiting = any(call.is_waiting for call in self._open)
            if not (self._blocked or is_waiting or (self._attempt.was_stopped and not has_more)):
                moved_at_s = self.elapsed_s
                continue
            is_busy = runtime.journal.root_log.gate.is_busy or runtime.run.has_busy_branches(at_locks=False)
            # A branch may poll for ever, or hang at the place where the attempt was stopped.
            must_go_on = self._attempt.has_returned or (
                (has_more or self._attempt.has_raised) and not any(map(self._has_failed, self._open))
            )
            if (self._blocked and not is_busy) or self.elapsed_s - moved_at_s > (
                PATIENCE_S if must_go_on else GRACE_S
            ):
                return

    def judge(self, running: asyncio.Task[object]) -> Stop:
        """Return the place where the handler is, with the verdict. Further writes are refused."""
        self._is_closed, attempt, runtime = True, self._attempt, self._runtime
        stop = self._ending or self._current_stop()
        # A dry run offloads nothing, so it may refuse a result that a worker has stored.
        is_final = stop.kind == "returned" and not attempt.has_raised
        if not is_final and running.done() and isinstance(outcome := running.result(), Failed):
            stop = Stop("raised", error=outcome.error, stack=stack_of_error(outcome.error))
        if self._passed_failure and stop.kind in ("returned", "next_call", "wait", "journal_end"):
            stop = self._passed_failure
        if stop.error is not None:
            stored = attempt.reason.partition(":")[0] if attempt.has_raised else None
            stop.is_new_error = describe(stop.error).partition(":")[0] != stored
            if isinstance(stop.error, NotRecorded):
                self._obstacle = str(stop.error)
            elif runtime is None and stop.is_new_error:
                self._obstacle = f"a dependency has failed to open: {describe(stop.error)}"
        if runtime is not None and self._ending is None:
            runtime.journal.root_log.gate.timers.fires_timeouts = False
            self._unreached = self._unreached_steps()

        if self._obstacle:
            return Stop(
                "interrupted",
                error=stop.error,
                stack=stop.stack,
                finding=Finding(self._obstacle, held_back=False),
            )
        if self.finding and self.finding.held_back:
            stop.finding = self.finding
        elif reason := self._misfit(stop):
            stop.finding = Finding(reason, held_back=True)
        elif stop.kind == "next_call" and self._unreached:
            stop.finding = self.finding
        elif stop.kind == "interrupted":
            stop.finding = Finding("the handler was interrupted outside its calls", held_back=False)
        return stop

    def _current_stop(self) -> Stop:
        """Return the most telling of the calls that have not returned."""
        if self._runtime is None:
            return Stop("interrupted")
        waits = {wait.call for wait in self._runtime.waits.pending()} | self._approvals
        calls = sorted(
            (call for call in self._open if call.is_journalled),
            key=lambda call: (not self._has_failed(call), call not in self._blocked, call not in waits),
        )
        if not calls:
            return Stop("journal_end", stack=stack_of(self._runtime.root))
        first, outcomes = calls[0], self._outcomes
        if (count := sum(map(self._has_failed, calls))) > 1:
            doubt = f"It is one of {count} calls of this name, and the run has not recorded which."
            described = [CallOutcome(self._attempt.failed_step, doubt), *map(outcomes.of_open_call, calls)]
            return Stop("failed_step", calls=described, stack=stack_of(self._runtime.root))
        is_wait = first in waits or (first.new is not None and first.new[1] is Role.SLEEP)
        return Stop(
            "wait" if is_wait else "failed_step" if self._has_failed(first) else "next_call",
            calls=[outcomes.of_open_call(call) for call in calls],
            function=cast("partial[Any] | None", first.function),
            stack=stack_of(first.branch),
            context=self._open[first],
        )

    def _has_failed(self, call: Call) -> bool:
        return call in self._blocked and self._attempt.has_failed_in(*key_of(call))

    def _misfit(self, stop: Stop) -> str:
        """Return how an ending contradicts the attempt, or an empty string."""
        if self._attempt.has_returned and stop.error is not None:
            return f"the run has completed, but the handler now raises {describe(stop.error)}"
        if self._attempt.has_returned and stop.kind != "returned":
            place = repr(stop.calls[0].name) if stop.calls else "a call"
            return (
                f"the run has completed, but the handler now stops at {place}, which has no recorded "
                "outcome. Either the call is new, or the run has not stored its failure"
            )
        if isinstance(stop.error, JournalMismatch):
            return str(stop.error)
        if self._unreached and (stop.kind == "returned" or stop.is_new_error):
            names = self._names(self._unreached)
            ending = "returns" if stop.error is None else f"raises {describe(stop.error)}"
            return f"the handler {ending} before it reaches these recorded steps: {names}"
        if lost := self._lost_steps(stop):
            return (
                f"the handler can no longer reach these recorded steps: {self._names(lost)}. A replay may "
                "repeat their work in another position. Keep each item in its position, and skip it inside "
                "its step"
            )
        return ""

    def _names(self, steps: Sequence[JournalEntry]) -> str:
        return ", ".join(
            repr(self._outcomes.name_of((one.name, one.ordinal))) for one in steps[:UNREACHED_SHOWN]
        )

    def _lost_steps(self, stop: Stop) -> list[JournalEntry]:
        """Return the unreached steps to which none of the open calls can lead."""
        if (runtime := self._runtime) is None:
            return []
        gate = runtime.journal.root_log.gate
        # A failure is stored before any later call starts. If it is not, no recorded step has waited for it.
        is_at_end = stop.kind == "failed_step" and not (
            self._attempt.has_reacted_to_failure()
            or gate.is_busy
            or gate.timers.pending
            or runtime.run.has_busy_branches(at_locks=True)
            or any(call.is_optional for call in self._open)
        )

        def is_lost(step: JournalEntry) -> bool:
            path = roles.split(step.full_name or step.name)[0]
            group = roles.innermost_group(path)
            if (
                group is None
                or (call := self._maps.get(group)) is None
                or not isinstance(call.arguments, partial)
            ):
                return is_at_end
            return _position(path) >= len(call.arguments.args[-1])

        return list(filter(is_lost, self._unreached))

    def _unreached_steps(self) -> list[JournalEntry]:
        """Return the recorded steps on the attempt's path that the handler has not asked for."""
        assert self._runtime is not None
        attempt, journal = self._attempt, self._runtime.journal
        bases = {one.basis for one in attempt.journal.entries if one.basis and attempt.has_written(one)}

        def is_inherited(step: JournalEntry) -> bool:
            if journal.has_read_run_state or step.input_revision != attempt.claim.input_revision:
                return False
            # Other code may have completed the run without the step.
            return step.basis in bases or not attempt.has_returned

        def is_abandoned(step: JournalEntry) -> bool:
            """Return whether a step is in a race's loser, or in a map that has failed or was cancelled."""
            for path in roles.enclosing_paths(step.full_name or step.name):
                race = journal.recorded.get(group) if (group := roles.innermost_group(path)) else None
                if group in self._failed_maps or (
                    race
                    and role_of(race) is Role.WINNERS
                    and _position(path) not in step_value(race, list[int])
                ):
                    return True
            return False

        return [
            entry
            for entry, is_detour in self._runtime.matcher.guard.with_detours()
            if role_of(entry) in _WORK
            and entry.ordinal >= journal.ordinals.get(entry.name, 0)
            and (attempt.has_written(entry) or is_inherited(entry))
            and not (is_detour or roles.is_in_step(entry.full_name or entry.name) or is_abandoned(entry))
        ]


def _position(path: str) -> int:
    """Return a branch's position in its group."""
    return int(path.removesuffix(" > ").rpartition("/")[2])
