"""Synchronous wrappers of runs, flows, budgets and quota policies."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, overload

from flowfabric.client.budgets import Budget as AsyncBudget
from flowfabric.client.budgets import Quota as AsyncQuota
from flowfabric.client.bulk import Runs as AsyncRuns
from flowfabric.client.flows import FlowRun as AsyncFlowRun
from flowfabric.client.runs import Run as AsyncRun
from flowfabric.client.sync.portal import Each, Twin, blocking, journalled
from flowfabric.client.updates import Update
from flowfabric.handlers.templates import Template

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import timedelta
    from uuid import UUID

    from flowfabric.client.flows import Member
    from flowfabric.client.sync.portal import Portal
    from flowfabric.client.updates import Updates as AsyncUpdates
    from flowfabric.contracts.flows import FlowMemberInfo
    from flowfabric.contracts.runs import RunView
    from flowfabric.contracts.streams import StreamFrame

T = TypeVar("T")
R = TypeVar("R")


class Run(Twin[AsyncRun[T]]):
    """A synchronous handle to one execution; see ``flowfabric.Run``."""

    def __init__(self, portal: Portal, run: AsyncRun[T]) -> None:
        super().__init__(portal, run)
        self.duplicate = run.duplicate

    view = journalled(AsyncRun.view)
    state = journalled(AsyncRun.state)
    wait = journalled(AsyncRun.wait)
    cancel = journalled(AsyncRun.cancel)
    replay = journalled(AsyncRun.replay)
    waive = journalled(AsyncRun.waive)
    delete = journalled(AsyncRun.delete)
    signal = journalled(AsyncRun.signal)
    approve = journalled(AsyncRun.approve)
    refuse = journalled(AsyncRun.refuse)
    revoke = journalled(AsyncRun.revoke)
    waitpoint_link = journalled(AsyncRun.waitpoint_link)
    notes = journalled(AsyncRun.notes)
    steps = journalled(AsyncRun.steps)
    logs = journalled(AsyncRun.logs)
    summary = journalled(AsyncRun.summary)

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
    def ask(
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
        """Send a signal, and wait for the handler's reply; see ``flowfabric.Run.ask``."""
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
    def wait_for_note(
        self, name: str, *, note_type: type[R], timeout: timedelta | float | None = None
    ) -> R: ...

    @overload
    def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any: ...

    def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any:
        """Wait until the execution has a note; see ``flowfabric.Run.wait_for_note``."""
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
        trust_journal: bool = False,
    ) -> Run[T]:
        """Submit a copy of this execution that continues from a step; see ``flowfabric.Run.fork``."""
        fork = partial(
            self._inner.fork, step, input=input, lock=lock, quota_key=quota_key, trust_journal=trust_journal
        )
        return Run(self._portal, self._portal.call_journalled(fork))

    def follow(self, after: str | None = None) -> Updates:
        """Follow the run's state, progress, notes and frames until it ends; see ``flowfabric.Run.follow``."""
        return Updates(self._portal, self._inner.follow(after))

    def stream(self, attempt: int | None = None) -> Each[StreamFrame]:
        """Iterate over the execution's stream frames as they are written, until the stream is closed."""
        return Each(self._portal, self._inner.stream(attempt))


class Runs(Twin[AsyncRuns]):
    """The runs that match a filter, with blocking methods; see ``flowfabric.Runs``."""

    count = journalled(AsyncRuns.count)
    cost = journalled(AsyncRuns.cost)
    replay = journalled(AsyncRuns.replay)
    cancel = journalled(AsyncRuns.cancel)
    waive = journalled(AsyncRuns.waive)
    delete = journalled(AsyncRuns.delete)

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
    state = journalled(AsyncFlowRun.state)
    wait = journalled(AsyncFlowRun.wait)
    result = journalled(AsyncFlowRun.result)
    cancel = journalled(AsyncFlowRun.cancel)

    @overload
    def member(self, member: Member[R]) -> Run[R]: ...

    @overload
    def member(self, member: str) -> Run[Any]: ...

    def member(self, member: Member[Any] | str) -> Run[Any]:
        """Return a member's run, given the member or its name.

        Raises:
            LookupError: the flow has no such member, or this handle did not come from ``submit_flow``.
        """
        return Run(self._portal, self._inner.member(member))

    def members(self) -> Each[FlowMemberInfo]:
        """Iterate over the members with their states and joins, in the order in which they were added."""
        return Each(self._portal, self._inner.members(), is_journalled=True)


class Budget(Twin[AsyncBudget]):
    """A synchronous handle to a budget; see ``flowfabric.Budget``."""

    def __init__(self, portal: Portal, budget: AsyncBudget) -> None:
        super().__init__(portal, budget)
        self.name = budget.name
        self.budget_id = budget.budget_id

    status = blocking(AsyncBudget.status)
    report = journalled(AsyncBudget.report)
    release = journalled(AsyncBudget.release)
    reset = journalled(AsyncBudget.reset)
    change_limits = blocking(AsyncBudget.change_limits)
    remove_overrides = blocking(AsyncBudget.remove_overrides)


class Quota(Twin[AsyncQuota]):
    """A synchronous handle to a quota policy; see ``flowfabric.Quota``."""

    def __init__(self, portal: Portal, quota: AsyncQuota) -> None:
        super().__init__(portal, quota)
        self.name = quota.name
        self.quota_policy_id = quota.quota_policy_id

    limits = blocking(AsyncQuota.limits)
    change_limits = blocking(AsyncQuota.change_limits)
    remove_overrides = blocking(AsyncQuota.remove_overrides)
    busiest_keys = blocking(AsyncQuota.busiest_keys)
