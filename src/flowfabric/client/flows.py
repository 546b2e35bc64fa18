"""Flows as users build and hold them: members with their joins, submitted as a whole.

    flow = ff.flow("nightly")
    left = flow.add(fetch, "a")
    right = flow.add(fetch, "b", name="right")
    report = flow.add(write_report, after=[left, right])
    run = await ff.submit_flow(flow)

The rule this module keeps: a member comes after members that were added before it, so what is
built here has no cycle.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Container, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeAlias, TypeVar, Unpack, overload

import msgspec

from flowfabric.client.run_calls import (
    Awaited,
    Ended,
    Open,
    Sender,
    handler_calls,
    journalled,
    send,
    timeout_ms_of,
)
from flowfabric.client.runs import ENDED as RUN_ENDED
from flowfabric.client.runs import SAFETY_POLL_MS, Run
from flowfabric.client.submissions import Submissions, SubmitOptions, require_options
from flowfabric.contracts.flows import (
    AllOfEdges,
    AnyOfEdges,
    CancelFlowArgs,
    CancelFlowResult,
    DescribeFlowArgs,
    EdgeDependencyPolicy,
    FlowCancellationPolicy,
    FlowExists,
    FlowMemberInfo,
    FlowSnapshot,
    FlowSubmitted,
    GroupPolicy,
    ListFlowMembersArgs,
    ListFlowMembersPage,
    NewEdge,
    OnSatisfied,
    QuorumOfEdges,
    SubmitFlowArgs,
    SubmitFlowResult,
)
from flowfabric.contracts.ids import IdempotencyKey, Name
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import PublicState
from flowfabric.engine.ids import deterministic_execution_id, new_execution_id, new_flow_id, new_uuid4
from flowfabric.engine.notifications.topics import flow_topic
from flowfabric.errors import FlowNotFound, FlowRunCancelled, FlowRunFailed, IdempotencyConflict, InvalidInput
from flowfabric.handlers import require_handler
from flowfabric.handlers.branches import waiting_for_others
from flowfabric.util.arguments import refusal, require, seconds

if TYPE_CHECKING:
    from flowfabric.engine.interface import AnyEngine, Clock
    from flowfabric.handlers import Handler

R = TypeVar("R")

ENDED: Final = frozenset({"completed", "failed", "cancelled"})
"""The states that a flow does not leave by itself."""

PAGE: Final = 200
"""How many members are read at once."""
FAILURES_TOLD: Final = 3
"""How many of the members that failed an error names."""


class Member(Generic[R]):
    """One execution of a flow that is being built; ``Flow.add`` makes it.

    Attributes:
        name: unique in its flow; ``task.inputs()`` of the members after it has its result under it.
    """

    def __init__(self, flow: Flow, name: str, handler: Handler[..., R] | str) -> None:
        self.flow = flow
        self.name = name
        self.handler = handler

    def __repr__(self) -> str:
        return f"<Member {self.name!r} of flow {self.flow.kind!r}>"


class Join(msgspec.Struct, frozen=True):
    """Which members have to succeed before another one may run; see ``all_of`` and its siblings."""

    upstreams: tuple[Member[Any], ...]
    policy: EdgeDependencyPolicy


After: TypeAlias = "Member[Any] | Iterable[Member[Any]] | Join"
"""One member, several of which all have to succeed, or a join."""


def all_of(*upstreams: Member[Any] | Iterable[Member[Any]]) -> Join:
    """Every one of these has to succeed; a list of members means the same."""
    return Join(_members_in(upstreams), AllOfEdges())


def any_of(*upstreams: Member[Any] | Iterable[Member[Any]], cancel_remaining: bool = True) -> Join:
    """One of these has to succeed.

    Args:
        upstreams: the members, one by one or in a list.
        cancel_remaining: cancel those that are still at work when the join is decided, unless
            another join waits for them.

    Raises:
        InvalidInput: there are none.
    """
    policy = AnyOfEdges(on_satisfied=_on_satisfied(cancel_remaining=cancel_remaining))
    return Join(_required(_members_in(upstreams), 1), policy)


def quorum(k: int, upstreams: Iterable[Member[Any]] | Member[Any], *, cancel_remaining: bool = True) -> Join:
    """So many of these have to succeed; see ``any_of``."""
    members = _members_in((upstreams,))
    if type(k) is not int or k < 1:
        raise refusal("k", k, "how many have to succeed, 1 or more")
    policy = QuorumOfEdges(k=k, on_satisfied=_on_satisfied(cancel_remaining=cancel_remaining))
    return Join(_required(members, k), policy)


def _members_in(given: Iterable[Any]) -> tuple[Member[Any], ...]:
    """The members that were given, one by one or in lists."""
    found: list[Member[Any]] = []
    for one in given:
        inner = one if isinstance(one, Iterable) and not isinstance(one, (str, bytes)) else (one,)
        for member in inner:
            if not isinstance(member, Member):
                raise TypeError(f"{member!r} is no member of a flow; give what `flow.add` has returned")
            found.append(member)
    return tuple(found)


def _required(members: tuple[Member[Any], ...], least: int) -> tuple[Member[Any], ...]:
    if len(members) < least:
        raise refusal("upstreams", members, f"at least {least} of them, or the join can never be satisfied")
    return members


def _on_satisfied(*, cancel_remaining: bool) -> OnSatisfied:
    return OnSatisfied.CANCEL_REMAINING if cancel_remaining else OnSatisfied.LET_RUN


class _Part(msgspec.Struct, frozen=True):
    """What was said about one member."""

    member: Member[Any]
    value: Any
    join: Join
    options: SubmitOptions


class Flow:
    """A flow that is being built.

    Attributes:
        kind: what kind of flow it is, for whoever looks at it.
        members: what was added, by name.
    """

    def __init__(self, kind: str) -> None:
        require(kind, Name, "kind", f"1 to {NAME_CHARS_MAX} characters without control characters")
        self.kind = kind
        self.members: dict[str, Member[Any]] = {}
        self._parts: list[_Part] = []
        self._names_made: Counter[str] = Counter()
        """How many names of each kind have been tried."""

    @overload
    def add(
        self,
        handler: Handler[..., R],
        input: Any = None,
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[R]: ...

    @overload
    def add(
        self,
        handler: str,
        input: Any = None,
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[Any]: ...

    def add(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[Any]:
        """Add a member.

        Args:
            handler: a registered handler, or the name of a kind that some worker handles.
            input: what the handler gets; anything with a JSON form, or bytes.
            after: the members that have to succeed first; ``task.inputs()`` gives their results.
            name: its name in this flow; that of the kind, with a number if there are several.
            **options: see ``SubmitOptions``; a member has no idempotency key and no id of its own.

        Raises:
            TypeError: there is no such option, or it names one execution; or this is no handler or no member.
            InvalidInput: an option has a wrong value.
            ValueError: the name is taken or empty, or a member of another flow is to come first.
        """
        require_handler(handler)
        require_options(options)
        if {"idempotency_key", "execution_id"} & options.keys():
            raise TypeError("a member has no idempotency key and no id of its own; give the flow a key")
        join = after if isinstance(after, Join) else all_of(after)
        if len({upstream.name for upstream in join.upstreams}) < len(join.upstreams):
            raise ValueError("a member can come after another one only once")
        for upstream in join.upstreams:
            if self.members.get(upstream.name) is not upstream:
                raise ValueError(f"{upstream!r} is not a member of this flow")
        member: Member[Any] = Member(self, self._name(handler, name), handler)
        self.members[member.name] = member
        self._parts.append(_Part(member, input, join, options))
        return member

    def _name(self, handler: Handler[..., Any] | str, wanted: str | None) -> str:
        if wanted is not None:
            if not isinstance(wanted, str) or not wanted:
                raise ValueError(
                    f"a member needs a name, under which its result is handed down, not {wanted!r}"
                )
            if wanted in self.members:
                raise ValueError(f"there is already a member named {wanted!r}")
            return wanted
        kind = handler if isinstance(handler, str) else handler.kind
        while True:
            self._names_made[kind] += 1
            number = self._names_made[kind]
            name = kind if number == 1 else f"{kind}-{number}"
            if name not in self.members:
                return name

    async def submit(
        self, engine: Callable[[], AnyEngine], submissions: Submissions, idempotency_key: str | None
    ) -> FlowRun:
        """See ``FlowFabric.submit_flow``."""
        if (calls := handler_calls()) is None:
            command, ids = await self.command(engine(), submissions, idempotency_key)
            return self.run(engine, submissions, await engine().execute(command), ids)

        async def create(sender: Sender) -> SubmitFlowResult:
            own_id = None if idempotency_key else sender.uuid()
            command, _ = await self.command(sender, submissions, idempotency_key, flow_id=own_id)
            if own_id is None:
                return await sender.execute(command)
            with suppress(IdempotencyConflict):  # it was submitted before a crash, with the inputs of then
                await sender.execute(command)
            return FlowSubmitted(flow_id=own_id, execution_ids=())

        sender, inputs = Sender(engine, submissions.namespace), tuple(part.value for part in self._parts)
        outcome = await calls.call(sender, ("submit_flow", self.kind), create, SubmitFlowResult, inputs)
        ids = {name: _member_id(outcome.flow_id, name) for name in self.members}
        return self.run(engine, submissions, outcome, ids)

    async def command(
        self,
        clock: Clock,
        submissions: Submissions,
        idempotency_key: str | None = None,
        *,
        flow_id: str | None = None,
    ) -> tuple[SubmitFlowArgs, dict[str, str]]:
        """The command that submits this flow as it is now, and the ids of its members by name.

        Raises:
            InvalidInput: there are too many members or edges, or none.
            Unencodable: an input cannot be stored.
        """
        if idempotency_key is not None:
            require(idempotency_key, IdempotencyKey, "idempotency_key", "a str of 256 characters at most")
        is_found_again = bool(idempotency_key or flow_id)
        flow_id = flow_id or _flow_id(submissions.namespace, idempotency_key)
        clock = _OneInstant(clock)
        ids = {
            name: _member_id(flow_id, name) if is_found_again else new_execution_id(flow_id=flow_id)
            for name in self.members
        }
        executions = []
        for part in self._parts:
            options = SubmitOptions(**{**part.options, "execution_id": ids[part.member.name]})
            executions += await submissions.creations(clock, part.member.handler, [part.value], options)
        joins = [(ids[part.member.name], part.join) for part in self._parts if part.join.upstreams]
        command = SubmitFlowArgs(
            flow_id=flow_id,
            flow_kind=self.kind,
            namespace=submissions.namespace,
            executions=tuple(executions),
            member_names=tuple("".join(filter(str.isprintable, name))[:NAME_CHARS_MAX] for name in ids),
            edges=tuple(
                NewEdge(
                    edge_id=new_uuid4(),
                    upstream_execution_id=ids[upstream.name],
                    downstream_execution_id=downstream,
                    data_passing_ref=upstream.name,
                )
                for downstream, join in joins
                for upstream in join.upstreams
            ),
            groups=tuple(
                GroupPolicy(downstream_execution_id=downstream, policy=join.policy)
                for downstream, join in joins
            ),
        )
        return command, ids

    def run(
        self,
        engine: Callable[[], AnyEngine],
        submissions: Submissions,
        outcome: SubmitFlowResult,
        ids: dict[str, str],
    ) -> FlowRun:
        """The run that a submission of this flow has made or found."""
        return FlowRun(
            engine,
            submissions.namespace,
            outcome.flow_id,
            members={
                name: submissions.run_of(engine, member.handler, ids[name])
                for name, member in self.members.items()
            },
            last=self.last,
            duplicate=isinstance(outcome, FlowExists),
        )

    @property
    def last(self) -> tuple[str, ...]:
        """The names of the members that nobody comes after."""
        waited_for = {up.name for part in self._parts for up in part.join.upstreams}
        return tuple(name for name in self.members if name not in waited_for)


def require_flow(flow: Any) -> None:
    """Refuse what is no flow."""
    if not isinstance(flow, Flow):
        raise TypeError(f"{flow!r} is no flow; begin one with `ff.flow(kind)` and add members to it")


class _OneInstant:
    """A clock that is asked once, so that all members of a flow count their delays from the same instant."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._now: int | None = None

    async def now(self) -> int:
        if self._now is None:
            self._now = await self._clock.now()
        return self._now


def _flow_id(namespace: str, idempotency_key: str | None) -> str:
    if not idempotency_key:
        return new_flow_id()
    return str(uuid.uuid5(_KEYED_FLOWS, f"{len(namespace)}:{namespace}{idempotency_key}"))


_KEYED_FLOWS: Final = uuid.UUID("5f0c2c51-6a0e-4f6f-9a52-0d0d3e1f7a44")
"""The root of the ids of flows that are named by a key."""


def _member_id(flow_id: str, name: str) -> str:
    """The id by which whoever builds a flow again finds its member: with the same key, or in a later run."""
    return deterministic_execution_id(str(uuid.uuid5(uuid.UUID(flow_id), name)), flow_id=flow_id)


class FlowRun:
    """One submitted flow, by its id. In a handler its calls are journalled, like those of a ``Run``.

    Args:
        engine: gives the engine to ask; called whenever the run is used.
        namespace: the one it belongs to.
        flow_id: the flow.
        members: the runs of its members by name, where they are known.
        last: the names of those that nobody comes after.
        duplicate: True if submitting found that it existed already.

    Attributes:
        flow_id: the flow.
        duplicate: True if submitting found that it existed already.
    """

    def __init__(
        self,
        engine: Callable[[], AnyEngine],
        namespace: str,
        flow_id: str,
        *,
        members: dict[str, Run[Any]] | None = None,
        last: tuple[str, ...] = (),
        duplicate: bool = False,
    ) -> None:
        self.flow_id = flow_id
        self.duplicate = duplicate
        self._engine = engine
        self._namespace = namespace
        self._members = members
        self._last = last

    def __repr__(self) -> str:
        return f"<FlowRun {self.flow_id}>"

    @property
    def _sender(self) -> Sender:
        return Sender(self._engine, self._namespace)

    @overload
    def member(self, member: Member[R]) -> Run[R]: ...

    @overload
    def member(self, member: str) -> Run[Any]: ...

    def member(self, member: Member[Any] | str) -> Run[Any]:
        """The run of a member, by its name.

        Raises:
            LookupError: the flow has no such member, or was submitted elsewhere, so that names are
                not known here; ``members`` lists them in any case.
        """
        name = member.name if isinstance(member, Member) else member
        runs = self._members or {}
        if name not in runs:
            known = ", ".join(sorted(runs)) or "none here; use members()"
            raise LookupError(f"flow {self.flow_id} has no member named {name!r}; known: {known}")
        return runs[name]

    async def members(self) -> AsyncIterator[FlowMemberInfo]:
        """The members with their states and joins, in the order in which they were added.

        Raises:
            FlowNotFound: there is no such flow.
        """
        name, cursor = ("flow.members", self.flow_id), None
        while True:
            read = partial(self._read_members, cursor=cursor)
            page = await journalled(self._sender, name, read, ListFlowMembersPage)
            for member in page.members:
                yield member
            if (cursor := page.next_cursor) is None:
                return

    async def _read_members(self, sender: Sender, cursor: int | None) -> ListFlowMembersPage:
        page = await sender.execute(ListFlowMembersArgs(flow_id=self.flow_id, cursor=cursor, limit=PAGE))
        if page is None:
            raise FlowNotFound(flow_id=self.flow_id)
        return page

    async def _members_in(self, sender: Sender, states: Container[PublicState]) -> list[FlowMemberInfo]:
        pages = [await self._read_members(sender, None)]
        while pages[-1].next_cursor is not None:
            pages.append(await self._read_members(sender, pages[-1].next_cursor))
        return [member for page in pages for member in page.members if member.public_state in states]

    async def view(self) -> FlowSnapshot:
        """How the flow stands.

        Raises:
            FlowNotFound: there is no such flow.
        """
        return await journalled(self._sender, ("flow.view", self.flow_id), self._read_view, FlowSnapshot)

    async def _read_view(self, sender: Sender) -> FlowSnapshot:
        found = await sender.execute(DescribeFlowArgs(flow_id=self.flow_id))
        if found is None:
            raise FlowNotFound(flow_id=self.flow_id)
        return found

    async def state(self) -> str:
        """``running``, ``completed``, ``failed`` or ``cancelled``; ``open`` while members may be added."""

        async def read(sender: Sender) -> str:
            return (await self._read_view(sender)).public_flow_state

        return await journalled(self._sender, ("flow.state", self.flow_id), read, str)

    async def wait(self) -> FlowSnapshot:
        """Wait for the end, whatever it is. Members of a cancelled flow may still be at work."""
        if (calls := handler_calls()) is None:
            return await self._wait_here()
        awaited = Awaited(f"the flow {self.flow_id}", self._look, FlowSnapshot, self._wait_here)
        view: FlowSnapshot = await calls.wait(self._sender, ("flow.wait", self.flow_id), awaited, None)
        return view

    async def _look(self, sender: Sender) -> Ended | Open:
        """A flow wakes nobody, so a handler waits for its last open member: none comes after that one."""
        view = await self._read_view(sender)
        if view.public_flow_state in ENDED:
            return Ended(view, view.cancelled_at)
        open_members = await self._members_in(sender, set(PublicState) - RUN_ENDED)
        # Cancelling a flow may spare its members.
        return Open(open_members[-1].execution_id if open_members else None, may_end_earlier=True)

    async def _wait_here(self) -> FlowSnapshot:
        with self._engine().notifier.subscribe(flow_topic(self.flow_id)) as changes:
            view = await self.view()
            if view.public_flow_state not in ENDED:
                async with waiting_for_others():
                    while view.public_flow_state not in ENDED:
                        await changes.wait(SAFETY_POLL_MS)
                        view = await self.view()
            return view

    async def result(self, timeout: timedelta | float | None = None) -> dict[str, Any]:
        """Wait for the end and return the results of the members that nobody comes after, by name.

        A member that was cancelled because its join did not need it any more is left out.

        Args:
            timeout: seconds or a timedelta to wait; None waits for ever. The flow goes on in any case.

        Raises:
            TimeoutError: the time was over first.
            FlowRunFailed, FlowRunCancelled: it ended otherwise.
            LookupError: the flow was submitted elsewhere, so that names are not known here.
        """
        if self._members is None:
            raise LookupError(f"flow {self.flow_id} was submitted elsewhere; read its members one by one")

        async def look(sender: Sender) -> Ended | Open:
            found = await self._look(sender)
            return found if isinstance(found, Open) else await self._outcome(sender, found.value)

        views: dict[str, RunView]
        if (calls := handler_calls()) is None:
            async with asyncio.timeout(seconds(timeout, "timeout")):
                views = (await self._outcome(self._sender, await self.wait())).unwrap()
        else:
            awaited = Awaited(f"the flow {self.flow_id}", look, dict[str, RunView], self._wait_here)
            name = "flow.result", self.flow_id
            views = await calls.wait(self._sender, name, awaited, timeout_ms_of(timeout))
        return {name: self.member(name).result_of(views[name]) for name in self._last if name in views}

    async def _outcome(self, sender: Sender, view: FlowSnapshot) -> Ended:
        """The last members that have succeeded, by name, or the error of a flow that has not."""
        if view.public_flow_state == "cancelled":
            cancelled = FlowRunCancelled(flow_id=self.flow_id, reason=view.cancel_reason)
            return Ended(None, view.cancelled_at, cancelled)
        if view.public_flow_state == "failed":
            failed = FlowRunFailed(await self._failures(sender, view), flow_id=self.flow_id, **view.outcomes)
            return Ended(None, None, failed)
        reads = [ReadRunArgs(execution_id=self.member(name).execution_id) for name in self._last]
        views = dict(zip(self._last, await asyncio.gather(*map(sender.execute, reads)), strict=True))
        completed = {name: one for name, one in views.items() if one.public_state is PublicState.COMPLETED}
        return Ended(completed, max((one.completed_at or 0 for one in views.values()), default=None))

    async def _failures(self, sender: Sender, view: FlowSnapshot) -> str:
        """Which members have failed, and why. Or else which were cancelled, or are still skipped."""
        names = {run.execution_id: name for name, run in (self._members or {}).items()}
        wanted = [state for state in (PublicState.FAILED, PublicState.EXPIRED) if view.outcomes.get(state)]
        wanted = wanted or [PublicState.CANCELLED if view.outcomes.get("cancelled") else PublicState.SKIPPED]
        count = sum(view.outcomes.get(state, 0) for state in wanted)
        told = [
            f"{names.get(one.execution_id, one.execution_kind)!r} {one.public_state}: {one.failure_reason}"
            for one in (await self._members_in(sender, wanted))[: min(count, FAILURES_TOLD)]
        ]
        rest = f"; and {count - len(told)} more" if count > len(told) else ""
        return f"Flow {self.flow_id} failed. Of its {view.node_count} members, {'; '.join(told)}{rest}"

    async def cancel(
        self,
        reason: str = "cancelled by its submitter",
        *,
        policy: FlowCancellationPolicy | str = FlowCancellationPolicy.CANCEL_ALL,
        wait: bool = False,
    ) -> CancelFlowResult:
        """Cancel the flow. One that has ended stays as it is.

        Args:
            reason: why, for the record.
            policy: ``cancel_all`` cancels all members that have not ended, ``cancel_pending`` those
                that have not begun, ``cancel_flow_only`` none.
            wait: try every member before answering; else that is done soon.

        Raises:
            FlowNotFound: there is no such flow.
            InvalidInput: there is no such policy.
        """
        try:
            chosen = FlowCancellationPolicy(policy)
        except ValueError as error:
            known = ", ".join(FlowCancellationPolicy)
            raise InvalidInput(field="policy", value=repr(policy), rule=f"one of {known}") from error
        cancel = CancelFlowArgs(flow_id=self.flow_id, reason=reason, cancellation_policy=chosen, wait=wait)
        return await send(self._sender, ("flow.cancel", self.flow_id), cancel)
