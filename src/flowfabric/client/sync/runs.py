"""Synchronous wrappers of runs, flows, budgets and quota policies."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, overload
from uuid import UUID

from flowfabric.client.budgets import Budget as AsyncBudget
from flowfabric.client.budgets import Quota as AsyncQuota
from flowfabric.client.bulk import Runs as AsyncRuns
from flowfabric.client.flows import FlowRun as AsyncFlowRun
from flowfabric.client.flows import Member
from flowfabric.client.runs import Run as AsyncRun
from flowfabric.client.sync.portal import Each, Portal, Twin, blocking, journalled
from flowfabric.client.updates import Update
from flowfabric.client.updates import Updates as AsyncUpdates
from flowfabric.contracts.flows import FlowMemberInfo
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.streams import StreamFrame
from flowfabric.handlers.templates import Template


class Run[T](Twin[AsyncRun[T]]):
    """A synchronous handle to one execution; see ``flowfabric.Run``."""

    def __init__(self, portal: Portal, run: AsyncRun[T]) -> None:
        super().__init__(portal, run)
        self.duplicate = run.duplicate

    view = journalled(AsyncRun.view)
    """Return a snapshot of the run's current state."""
    state = journalled(AsyncRun.state)
    """Return the run's current state, such as ``completed`` or ``failed``."""
    explain = journalled(AsyncRun.explain)
    """Return the explanation of the run's state, as ``flowfabric explain`` does."""
    position = journalled(AsyncRun.position)
    """Estimate how many runs wait before this one for its lane, quota, budget or lock."""
    wait = journalled(AsyncRun.wait)
    """Wait for the run to end, successfully or not, and return a snapshot of its final state."""
    cancel = journalled(AsyncRun.cancel)
    """Cancel the run."""
    replay = journalled(AsyncRun.replay)
    """Replay a run that has ended, with the same id, idempotency key and parent."""
    run_now = journalled(AsyncRun.run_now)
    """End the delay before the run's start or its next try, and return whether there was one."""
    waive = journalled(AsyncRun.waive)
    """Let a run that only strictness holds back continue at once, as with ``strict=False``."""
    delete = journalled(AsyncRun.delete)
    """Delete the run and its attached descendants for good, and free its idempotency key."""
    signal = journalled(AsyncRun.signal)
    """Send a signal to the run, whether or not its handler is already waiting for it."""
    approve = journalled(AsyncRun.approve)
    """Approve on a person's behalf, replacing any earlier answer of theirs."""
    refuse = journalled(AsyncRun.refuse)
    """Refuse on a person's behalf."""
    revoke = journalled(AsyncRun.revoke)
    """Remove a person from an open approval."""
    waitpoint_link = journalled(AsyncRun.waitpoint_link)
    """Return a single-use link that lets a person send the named signal from a browser."""
    notes = journalled(AsyncRun.notes)
    """Return the current values of the notes that the handler has set with ``task.note``."""
    steps = journalled(AsyncRun.steps)
    """Return the steps that have returned, with their durations and results."""
    logs = journalled(AsyncRun.logs)
    """Return the records that the handler has logged with ``logging``, from all attempts."""
    summary = journalled(AsyncRun.summary)
    """Return the summary document built from ``SummaryMode`` frames, or None if there were none."""

    @property
    def execution_id(self) -> str:
        """The run's id.

        If the run was obtained by its idempotency key, the id is available only after one of the run's
        methods, such as ``view``, has been called.
        """
        return self._inner.execution_id

    def result(self, timeout: timedelta | float | None = None) -> T:
        """Wait for the run to end, and return the handler's result.

        Raises:
            TimeoutError: the timeout expired before the run ended.
            RunFailed, RunCancelled, RunExpired, RunSkipped: the run ended without completing.
        """
        return self._portal.call_journalled(lambda: self._inner.result(timeout))

    @overload
    def ask[R](
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: type[R],
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> R: ...

    @overload
    def ask(
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: Any = Any,
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> Any: ...

    def ask(
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: Any = Any,
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> Any:
        """Send a signal, and wait until the handler answers it with ``task.reply``.

        See ``flowfabric.Run.ask``.
        """
        return self._portal.call_journalled(
            lambda: self._inner.ask(
                name,
                payload,
                reply_type=reply_type,
                timeout=timeout,
                source_identity=source_identity,
                idempotency_key=idempotency_key,
            )
        )

    @overload
    def wait_for_note[R](
        self, name: str, *, note_type: type[R], timeout: timedelta | float | None = None
    ) -> R: ...

    @overload
    def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any: ...

    def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any:
        """Wait until the run has the note with this name, and return its value as ``note_type``.

        See ``flowfabric.Run.wait_for_note``.
        """
        return self._portal.call_journalled(
            lambda: self._inner.wait_for_note(name, note_type=note_type, timeout=timeout)
        )

    def result_of(self, view: RunView) -> T:
        """Return the handler's result from the view of a run that has ended."""
        return self._inner.result_of(view)

    def fork(
        self,
        step: str,
        *,
        input: Any = None,  # noqa: A002 - the name that submit uses
        lock: str | Template | Callable[..., str | int | UUID | None] | None = None,
        quota_key: str | None = None,
        tenant: str | int | UUID | None = None,
        trust_journal: bool = False,
    ) -> Run[T]:
        """Submit a copy of this run that continues from a step.

        See ``flowfabric.Run.fork``.
        """
        fork = partial(
            self._inner.fork,
            step,
            input=input,
            lock=lock,
            quota_key=quota_key,
            tenant=tenant,
            trust_journal=trust_journal,
        )
        return Run(self._portal, self._portal.call_journalled(fork))

    def follow(self, after: str | None = None) -> Updates:
        """Follow state, progress, notes, frames and approvals: ``for update in run.follow()``.

        See ``flowfabric.Run.follow``.
        """
        return Updates(self._portal, self._inner.follow(after))

    def stream(self, attempt: int | None = None) -> Each[StreamFrame]:
        """Yield the run's stream frames as they are written, until the stream is closed."""
        return Each(self._portal, self._inner.stream(attempt))


class Runs(Twin[AsyncRuns]):
    """The runs that match a filter, with blocking methods; see ``flowfabric.Runs``."""

    count = journalled(AsyncRuns.count)
    """Return the number of matching runs."""
    cost = journalled(AsyncRuns.cost)
    """Return the amounts that the matching runs have spent or reserved, by tag value and dimension."""
    replay = journalled(AsyncRuns.replay)
    """Replay the matching runs that have ended, and return how many were replayed."""
    cancel = journalled(AsyncRuns.cancel)
    """Cancel the matching runs that have not ended, and return how many were cancelled."""
    run_now = journalled(AsyncRuns.run_now)
    """End the delays of the matching runs, and return how many had one; see ``Run.run_now``."""
    waive = journalled(AsyncRuns.waive)
    """Waive the matching runs that only strictness holds back, and return how many; see ``Run.waive``."""
    delete = journalled(AsyncRuns.delete)
    """Delete the matching runs for good, as ``Run.delete`` does, and return how many were deleted."""

    def __iter__(self) -> Iterator[Run[Any]]:
        with Each(self._portal, aiter(self._inner), is_journalled=True) as runs:
            for run in runs:
                yield Run(self._portal, run)


class Updates(Each[Update]):
    """The iterator of ``Update`` objects that ``Run.follow`` returns. It stops when the run ends."""

    def __init__(self, portal: Portal, updates: AsyncUpdates) -> None:
        super().__init__(portal, updates)
        self._updates = updates

    def as_sse(self) -> Each[str]:
        """Iterate over the updates as server-sent events, for a streaming response."""
        return Each(self._portal, self._updates.as_sse())


class FlowRun(Twin[AsyncFlowRun]):
    """A synchronous handle to a submitted flow; see ``flowfabric.FlowRun``."""

    def __init__(self, portal: Portal, run: AsyncFlowRun) -> None:
        super().__init__(portal, run)
        self.flow_id = run.flow_id
        self.duplicate = run.duplicate

    view = journalled(AsyncFlowRun.view)
    """Return a snapshot of the flow's current state."""
    state = journalled(AsyncFlowRun.state)
    """Return the flow's state: ``running``, ``completed``, ``failed`` or ``cancelled``."""
    wait = journalled(AsyncFlowRun.wait)
    """Wait for the flow to end, successfully or not."""
    result = journalled(AsyncFlowRun.result)
    """Wait for the flow to end, and return the results of its final members, keyed by name."""
    cancel = journalled(AsyncFlowRun.cancel)
    """Cancel the flow."""

    @overload
    def member[R](self, member: Member[R]) -> Run[R]: ...

    @overload
    def member(self, member: str) -> Run[Any]: ...

    def member(self, member: Member[Any] | str) -> Run[Any]:
        """Return a member's run, given the member or its name.

        Raises:
            LookupError: the flow has no such member, or this handle did not come from ``submit_flow``.
        """
        return Run(self._portal, self._inner.member(member))

    def members(self) -> Each[FlowMemberInfo]:
        """Yield the members with their states and joins, in the order in which they were added."""
        return Each(self._portal, self._inner.members(), is_journalled=True)


class Budget(Twin[AsyncBudget]):
    """A synchronous handle to a budget; see ``flowfabric.Budget``."""

    def __init__(self, portal: Portal, budget: AsyncBudget) -> None:
        super().__init__(portal, budget)
        self.name = budget.name
        self.budget_id = budget.budget_id

    status = blocking(AsyncBudget.status)
    """Return the budget's limits, overrides, usage, breach counts and next reset."""
    report = journalled(AsyncBudget.report)
    """Report usage that belongs to no run."""
    release = journalled(AsyncBudget.release)
    """Subtract a run's usage in the current period from the budget, and return the amounts."""
    reset = journalled(AsyncBudget.reset)
    """Reset the budget's usage to zero now."""
    hold = journalled(AsyncBudget.hold)
    """Grant no reservation for a time, for example because the provider has answered 429."""
    change_limits = blocking(AsyncBudget.change_limits)
    """Override the budget's limits for the given dimensions, and log the reason."""
    remove_overrides = blocking(AsyncBudget.remove_overrides)
    """Restore the declared limits, and return the removed overrides."""


class Quota(Twin[AsyncQuota]):
    """A synchronous handle to a quota policy; see ``flowfabric.Quota``."""

    def __init__(self, portal: Portal, quota: AsyncQuota) -> None:
        super().__init__(portal, quota)
        self.name = quota.name
        self.quota_policy_id = quota.quota_policy_id

    limits = blocking(AsyncQuota.limits)
    """Return the policy's current limits, its overrides, and the number of runs that hold a slot."""
    change_limits = blocking(AsyncQuota.change_limits)
    """Override the given limits of the policy, for all its quota keys."""
    remove_overrides = blocking(AsyncQuota.remove_overrides)
    """Restore the declared limits, and return the removed overrides."""
    busiest_keys = blocking(AsyncQuota.busiest_keys)
    """Return the busiest quota keys, each with its numbers of running and waiting runs."""
