"""The re-run with which a strict simulation ends each handler.

Most tests never crash a handler, so nothing re-runs its last part. Here the handler is called once more over
its finished journal, in the way of a rehearsal: no step runs, and its log records are dropped. If it then
behaves differently, the run is held back instead of ending.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey
from flowfabric.engine.outages import current_guard
from flowfabric.handlers import Handler
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.calls import current_call
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import Lease
from flowfabric.task.leases.outages import Outage
from flowfabric.util.user_warnings import MUTED, origin
from flowfabric.worker.runs.failures import describe
from flowfabric.worker.runs.invocation import Invocation, WorkerContext, encoded_result
from flowfabric.worker.runs.outcomes import Failed, HeldBack, Outcome
from flowfabric.worker.runs.rehearsal import UNWIND_S, RehearsalEngine
from flowfabric.worker.slots import Slot

PATIENCE_S: Final = 10.0
"""How long the re-run may take. After that, only the calls that it has made are judged."""
_IF_WAIVED: Final = "the handler is re-run as after a crash"
_REMEDY: Final = "Read clocks, random numbers and other changing values in steps"


class FinalReruns:
    """The judge of one worker's runs. A verdict stands, because a later re-run could agree by chance."""

    def __init__(self, handlers: Mapping[str, Handler[..., Any]], outage: Outage) -> None:
        self._handlers, self._outage = handlers, outage
        self._verdicts: dict[tuple[str, int, int, bool], HeldBack] = {}

    @property
    def held_back(self) -> list[str]:
        """The ids of the executions that have a verdict."""
        return list(dict.fromkeys(key[0] for key in self._verdicts))

    async def judge(
        self, run: Callable[[], Awaitable[Outcome]], worker: WorkerContext, leased: LeasedEngine, slot: Slot
    ) -> Outcome:
        """Return the outcome of ``run``, or else the reason for which a re-run holds the execution back."""
        claim = leased.lease.claim
        handler = self._handlers.get(claim.execution_kind)
        if handler is None or handler.strict is False or claim.is_strictness_waived or not handler.takes_task:
            return await run()
        is_forward = claim.rollback is None or claim.has_fixed_result
        key = claim.execution_id, claim.replay_count, claim.generation, is_forward
        outcome = self._verdicts.get(key) or await run()
        if isinstance(outcome, (CompleteExecutionArgs, Failed)) and claim.rollback is None:
            outcome = await self._rerun(worker, handler, leased, slot, outcome) or outcome
        if isinstance(outcome, HeldBack) and outcome.if_waived:
            self._verdicts[key] = outcome
        return outcome

    async def _rerun(
        self,
        worker: WorkerContext,
        handler: Handler[..., Any],
        leased: LeasedEngine,
        slot: Slot,
        first: CompleteExecutionArgs | Failed,
    ) -> HeldBack | None:
        real = leased.lease
        page = await leased.report(ReadJournalArgs(execution_id=real.claim.execution_id, with_order=True))
        if not page.entries:
            return None  # A handler without calls has its effects outside steps.
        lease = _FinalLease(real, await leased.now())
        engine = RehearsalEngine(leased.engine, leased.namespace, lease, self._outage)
        rerun = _FinalInvocation(worker, handler, engine, slot, page.entries)

        async def run() -> Outcome:
            lease.task = asyncio.current_task()
            current_guard.set(engine)
            origin.set(MUTED)
            return await rerun.run()

        running = asyncio.create_task(run(), name=f"flowfabric final re-run {real.claim.execution_id}")
        try:
            await asyncio.wait([running], timeout=PATIENCE_S)
        finally:
            lease.suspend()
            if running.cancel():
                await asyncio.wait([running], timeout=UNWIND_S)
            engine.mutes_logs = False
        if (runtime := rerun.runtime) is None:
            return None
        if (drift := runtime.matcher.drift) is not None and drift.calls:
            runtime.journal.leased = leased  # It reports under the real lease.
            await drift.store()
            return HeldBack(drift.reason, if_waived=drift.if_waived)
        if isinstance(first, Failed) or runtime.has_seen_varying:
            return None  # A failed call has no record, so its re-run takes another path.
        if lease.hold_back_reason:
            return HeldBack(lease.hold_back_reason, if_waived=_IF_WAIVED)
        if problem := rerun.difference(lease, first, real.result):
            reason = Rule.DETERMINISM.cited(f"a re-run of the finished handler {problem}", _REMEDY)
            return HeldBack(reason, if_waived=_IF_WAIVED)
        return None


class _FinalLease(Lease):
    is_rehearsal = True
    new_call: JournalKey | None = None
    """The call without a record that has ended the re-run, if the handler itself was waiting for it."""

    def __init__(self, real: Lease, now_ms: int) -> None:
        super().__init__(
            replace(real.claim, rollback=None, lease_expires_at=now_ms + real.claim.lease_ttl_ms),
            real.asked_at,
        )
        self.threads, self.hides_values = real.threads, real.hides_values

    def require_call(self) -> NoReturn:
        call = current_call.get()
        if self.is_open and isinstance(call, JournalCall) and call.new is not None:
            is_awaited = call.branch.is_calling and all(map(_is_awaited, call.branch.lineage()))
            self.new_call = call.new[0] if is_awaited else None
        self.end_rehearsal()


def _is_awaited(branch: Branch) -> bool:
    """Return whether a branch has ended before the handler did, unlike a background task."""
    return branch.begun_by is None or branch.is_member or bool(branch.group or branch.calling_thread)


class _FinalInvocation(Invocation):
    """A call that keeps the handler's ending to itself, and ends as a suspension for its dependencies."""

    _returned: tuple[Any] | None = None
    _raised: Exception | None = None

    def difference(
        self, lease: _FinalLease, first: CompleteExecutionArgs, result: tuple[object, object]
    ) -> str:
        """Describe how this call differs from the one that has completed, or return an empty string."""
        assert self.runtime is not None
        if lease.new_call is not None:
            return f"makes the new call {self.runtime.journal.shown(lease.new_call)}"
        if self._raised is not None:
            return f"raises {describe(self._raised)}"
        if self._returned is None:
            return ""
        if (unreached := self.runtime.matcher.unreached_steps()) and not first.unreached_steps:
            return f"does not reach {unreached}"
        [value] = self._returned
        again = None if value is None else encoded_result(lease.claim, value, self.handler.result_type)[0]
        if self.runtime.state.new != result[1]:
            return "sets another state"
        return "" if again == result[0] else "returns another result"

    async def _invoke(self, arguments: list[Any], named: dict[str, Any]) -> NoReturn:
        lease = self.leased.lease
        try:
            value = await super()._invoke(arguments, named)
            self._returned = (value,) if lease.is_open else None
        except Exception as error:  # noqa: BLE001 - reported by `difference`
            self._raised = error if lease.is_open else None
        finally:
            lease.end_rehearsal()
