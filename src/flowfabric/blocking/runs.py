"""Runs, flows, budgets and quota policies for code that blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from flowfabric.blocking.portal import Each
from flowfabric.contracts.flows import FlowCancellationPolicy
from flowfabric.following import Update

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import timedelta

    from flowfabric.blocking.portal import Portal
    from flowfabric.budgeting import Amounts
    from flowfabric.budgeting import Budget as AsyncBudget
    from flowfabric.budgeting import Quota as AsyncQuota
    from flowfabric.contracts.budgets import BudgetStatus, ReportUsageResult
    from flowfabric.contracts.flows import CancelFlowResult, FlowMemberInfo, FlowSnapshot
    from flowfabric.contracts.quotas import QuotaKeyUsage, QuotaPolicyLimits
    from flowfabric.contracts.runs import RunView
    from flowfabric.contracts.signals import DeliverSignalResult
    from flowfabric.contracts.states import PublicState
    from flowfabric.contracts.streams import StreamFrame
    from flowfabric.flows import FlowRun as AsyncFlowRun
    from flowfabric.flows import Member
    from flowfabric.following import Updates as AsyncUpdates
    from flowfabric.run import Run as AsyncRun
    from flowfabric.runs import Runs as AsyncRuns

T = TypeVar("T")
R = TypeVar("R")


class Run(Generic[T]):
    """One execution, by its id; see ``flowfabric.Run``."""

    def __init__(self, portal: Portal, run: AsyncRun[T]) -> None:
        self._portal = portal
        self._run = run
        self.duplicate = run.duplicate

    def __repr__(self) -> str:
        return repr(self._run)

    @property
    def execution_id(self) -> str:
        """The id of the execution. A run that was named by its key has it after its first call."""
        return self._run.execution_id

    def view(self) -> RunView:
        """How the execution stands."""
        return self._portal.call(self._run.view)

    def state(self) -> PublicState:
        """The execution's public state."""
        return self._portal.call(self._run.state)

    def result(self, timeout: timedelta | float | None = None) -> T:
        """Wait for the end and return the handler's result.

        Raises:
            TimeoutError: the time was over first.
            RunFailed, RunCancelled, RunExpired, RunSkipped: it ended otherwise.
        """
        return self._portal.call(lambda: self._run.result(timeout))

    def result_of(self, view: RunView) -> T:
        """The handler's result, once the execution has ended."""
        return self._run.result_of(view)

    def wait(self) -> RunView:
        """Wait for the end, whatever it is."""
        return self._portal.call(self._run.wait)

    def cancel(self, reason: str = "cancelled by its submitter", *, rollback: bool = True) -> None:
        """Cancel the execution."""
        self._portal.call(lambda: self._run.cancel(reason, rollback=rollback))

    def replay(self, *, keep_journal: bool = False, limits: Amounts | None = None) -> None:
        """Run the execution again after its end; see ``flowfabric.Run.replay``."""
        self._portal.call(lambda: self._run.replay(keep_journal=keep_journal, limits=limits))

    def fork(self, step: str, *, input: Any = None) -> Run[T]:  # noqa: A002 - as in submit
        """Submit another run that goes on from a step; see ``flowfabric.Run.fork``."""
        return Run(self._portal, self._portal.call(lambda: self._run.fork(step, input=input)))

    def signal(
        self,
        name: str,
        payload: Any = None,
        *,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> DeliverSignalResult:
        """Send a signal, whether or not the handler waits for it yet; see ``flowfabric.Run.signal``."""
        return self._portal.call(
            lambda: self._run.signal(
                name, payload, source_identity=source_identity, idempotency_key=idempotency_key
            )
        )

    def approve(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Approve in a person's name; see ``flowfabric.Run.approve``."""
        return self._portal.call(lambda: self._run.approve(name, by=by, **fields))

    def refuse(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Refuse in a person's name, which decides the approval."""
        return self._portal.call(lambda: self._run.refuse(name, by=by, **fields))

    def revoke(self, name: str, person: str) -> None:
        """Take a person out of an open approval, with their answer and their link."""
        self._portal.call(lambda: self._run.revoke(name, person))

    def waitpoint_link(
        self,
        name: str,
        *,
        question: str = "",
        choices: Mapping[str, Any] | None = None,
        public_url: str | None = None,
        person: str | None = None,
    ) -> str:
        """The link with which somebody outside sends this signal in a browser, once."""
        return self._portal.call(
            lambda: self._run.waitpoint_link(
                name, question=question, choices=choices, public_url=public_url, person=person
            )
        )

    def notes(self) -> dict[str, Any]:
        """What the handler has said with ``task.note``, as it is now."""
        return self._portal.call(self._run.notes)

    def summary(self, attempt: int | None = None) -> dict[str, Any] | None:
        """The document that an attempt's frames in ``SummaryMode`` have built; None if there were none."""
        return self._portal.call(lambda: self._run.summary(attempt))

    def follow(self, after: str | None = None) -> Updates:
        """State, progress, notes and frames until the run has ended; see ``flowfabric.Run.follow``."""
        return Updates(self._portal, self._run.follow(after))

    def stream(self, attempt: int | None = None) -> Each[StreamFrame]:
        """Frames as they are written; ends by itself when the stream is closed."""
        return Each(self._portal, self._run.stream(attempt))


class Runs:
    """The runs that fit a filter; see ``flowfabric.Runs``."""

    def __init__(self, portal: Portal, runs: AsyncRuns) -> None:
        self._portal = portal
        self._runs = runs

    def __repr__(self) -> str:
        return repr(self._runs)

    def __iter__(self) -> Iterator[Run[Any]]:
        with Each(self._portal, aiter(self._runs)) as runs:
            for run in runs:
                yield Run(self._portal, run)

    def count(self) -> int:
        """How many there are."""
        return self._portal.call(self._runs.count)

    def replay(self, *, keep_journal: bool = False) -> int:
        """Run those that have ended again, and return how many were replayed."""
        return self._portal.call(lambda: self._runs.replay(keep_journal=keep_journal))

    def cancel(self, reason: str = "cancelled by its submitter") -> int:
        """Cancel those that have not ended, and return how many were cancelled."""
        return self._portal.call(lambda: self._runs.cancel(reason))


class Updates(Each[Update]):
    """What ``Run.follow`` returns: an iterator of ``Update``, which ends with the run."""

    def __init__(self, portal: Portal, updates: AsyncUpdates) -> None:
        super().__init__(portal, updates)
        self._updates = updates

    def as_sse(self) -> Each[str]:
        """The same as server-sent events, for a streaming response."""
        return Each(self._portal, self._updates.as_sse())


class FlowRun:
    """One submitted flow, by its id; see ``flowfabric.FlowRun``."""

    def __init__(self, portal: Portal, run: AsyncFlowRun) -> None:
        self._portal = portal
        self._run = run
        self.flow_id = run.flow_id
        self.duplicate = run.duplicate

    def __repr__(self) -> str:
        return repr(self._run)

    @overload
    def member(self, member: Member[R]) -> Run[R]: ...

    @overload
    def member(self, member: str) -> Run[Any]: ...

    def member(self, member: Member[Any] | str) -> Run[Any]:
        """The run of a member, by its name.

        Raises:
            LookupError: the flow has no such member, or was submitted elsewhere.
        """
        return Run(self._portal, self._run.member(member))

    def members(self) -> Each[FlowMemberInfo]:
        """The members with their states and joins, in the order in which they were added."""
        return Each(self._portal, self._run.members())

    def view(self) -> FlowSnapshot:
        """How the flow stands."""
        return self._portal.call(self._run.view)

    def state(self) -> str:
        """``running``, ``completed``, ``failed`` or ``cancelled``; ``open`` while members may be added."""
        return self._portal.call(self._run.state)

    def wait(self) -> FlowSnapshot:
        """Wait for the end, whatever it is."""
        return self._portal.call(self._run.wait)

    def result(self, timeout: timedelta | float | None = None) -> dict[str, Any]:
        """Wait for the end and return the results of the members that nobody comes after, by name.

        Raises:
            TimeoutError: the time was over first.
            FlowRunFailed, FlowRunCancelled: it ended otherwise.
        """
        return self._portal.call(lambda: self._run.result(timeout))

    def cancel(
        self,
        reason: str = "cancelled by its submitter",
        *,
        policy: FlowCancellationPolicy | str = FlowCancellationPolicy.CANCEL_ALL,
        wait: bool = False,
    ) -> CancelFlowResult:
        """Cancel the flow. One that has ended stays as it is."""
        return self._portal.call(lambda: self._run.cancel(reason, policy=policy, wait=wait))


class Budget:
    """A budget of the app's namespace, by its name."""

    def __init__(self, portal: Portal, budget: AsyncBudget) -> None:
        self._portal = portal
        self._budget = budget
        self.name = budget.name
        self.budget_id = budget.budget_id

    def __repr__(self) -> str:
        return repr(self._budget)

    def status(self) -> BudgetStatus:
        """Its limits, and what has been spent."""
        return self._portal.call(self._budget.status)

    def report(self, amounts: Amounts, *, key: str | None = None) -> ReportUsageResult:
        """Report usage; see ``flowfabric.budgeting.Budget.report``."""
        return self._portal.call(lambda: self._budget.report(amounts, key=key))

    def release(self, execution_id: str) -> dict[str, int]:
        """Give back what an execution has spent in this period."""
        return self._portal.call(lambda: self._budget.release(execution_id))

    def reset(self) -> None:
        """Begin a new period: what was spent no longer counts."""
        self._portal.call(self._budget.reset)

    def change_limits(
        self, *, hard: Amounts | None = None, soft: Amounts | None = None, reason: str = ""
    ) -> None:
        """Set limits; dimensions that are not named keep theirs."""
        self._portal.call(lambda: self._budget.change_limits(hard=hard, soft=soft, reason=reason))


class Quota:
    """A quota policy of the app's namespace, by its name."""

    def __init__(self, portal: Portal, quota: AsyncQuota) -> None:
        self._portal = portal
        self._quota = quota
        self.name = quota.name
        self.quota_policy_id = quota.quota_policy_id

    def __repr__(self) -> str:
        return repr(self._quota)

    def limits(self) -> QuotaPolicyLimits:
        """What it allows."""
        return self._portal.call(self._quota.limits)

    def busiest_keys(self, limit: int = 10) -> tuple[QuotaKeyUsage, ...]:
        """Keys that are in use, with how much of their work runs and waits."""
        return self._portal.call(lambda: self._quota.busiest_keys(limit))
