"""Building and submitting flows, and ``FlowRun``, the client's handle to a submitted flow.

    flow = ff.flow("nightly")
    left = flow.add(fetch, "a")
    right = flow.add(fetch, "b", name="right")
    report = flow.add(write_report, after=[left, right])
    run = await ff.submit_flow(flow)

A member can only depend on members that were added before it, so a flow built here has no cycle.
"""

import asyncio
import copy
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, MappingView
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final, Never, Unpack, cast, overload

import msgspec

from flowfabric.client.run_calls import (
    Awaited,
    Ended,
    Open,
    Sender,
    handler_calls,
    journalled,
    timeout_ms_of,
)
from flowfabric.client.runs import ENDED as RUN_ENDED
from flowfabric.client.runs import SAFETY_POLL_MS, Run, result_of
from flowfabric.client.submissions import Submissions, SubmitOptions, named_tenant, require_options
from flowfabric.client.timeouts import result_timeout
from flowfabric.contracts.flows import (
    AllOfEdges,
    AnyOfEdges,
    CancelFlowArgs,
    CancelFlowResult,
    DescribeFlowArgs,
    EdgeDependencyPolicy,
    FlowCancellationPolicy,
    FlowExists,
    FlowGraph,
    FlowMemberInfo,
    FlowSnapshot,
    FlowSubmitted,
    GroupPolicy,
    ListFlowMembersArgs,
    ListFlowMembersPage,
    NewEdge,
    OnSatisfied,
    QuorumOfEdges,
    ReadFlowGraphArgs,
    SubmitFlowArgs,
    SubmitFlowResult,
)
from flowfabric.contracts.ids import IdempotencyKey, Name, plain_text
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.member_errors import name_member
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tenants import tenant_name
from flowfabric.core.flow_failures import failed_members
from flowfabric.core.topics import flow_topic
from flowfabric.engine.ids import deterministic_execution_id, new_execution_id, new_flow_id, new_uuid4
from flowfabric.engine.outages import reading_values
from flowfabric.errors import FlowNotFound, FlowRunCancelled, FlowRunFailed, IdempotencyConflict, InvalidInput
from flowfabric.handlers import BoundCall, Handler, Target, require_handler, unbound
from flowfabric.handlers.overlap import require_queued
from flowfabric.handlers.set_order import with_input_digest
from flowfabric.reruns.branches import waiting_for_others
from flowfabric.util.arguments import refusal, require, require_one_input
lazy from flowfabric._typing import Arguments, Input, NeedsNoInput, TakesInput, TakesTaskAndInput
lazy from flowfabric.engine.interface import AnyEngine, Clock

ENDED: Final = frozenset({"completed", "failed", "cancelled"})
"""The terminal states of a flow."""

PAGE: Final = 200
"""The number of flow members to read per page."""
FAILURES_SHOWN: Final = 3
"""The maximum number of failed members to name in an error message."""


class Member[R]:
    """One run in a flow that is being built, as returned by ``Flow.add``.

    Attributes:
        name: the member's unique name in its flow. Downstream members find its result under this key in
            ``task.inputs()``.
    """

    def __init__(self, flow: Flow, name: str, handler: Handler[..., R] | str) -> None:
        self.flow = flow
        self.name = name
        self.handler = handler

    def __repr__(self) -> str:
        return f"<Member {self.name!r} of flow {self.flow.kind!r}>"


class Join(msgspec.Struct, frozen=True):
    """The condition on upstream members that lets a member run; see ``all_of``, ``any_of`` and ``quorum``."""

    upstreams: tuple[Member[Any], ...]
    policy: EdgeDependencyPolicy


type After = Member[Any] | Iterable[Member[Any]] | Join
"""The dependencies of a flow member.

The value is one member, several members that must all succeed, or a join such as ``any_of(...)``.
"""


def all_of(*upstreams: Member[Any] | Iterable[Member[Any]]) -> Join:
    """Return a join that requires all the given members to succeed, as a plain list of members does."""
    return Join(_members_in(upstreams), AllOfEdges())


def any_of(*upstreams: Member[Any] | Iterable[Member[Any]], cancel_remaining: bool = True) -> Join:
    """Return a join that requires at least one of the given members to succeed.

    Args:
        upstreams: the members, as separate arguments or in a list.
        cancel_remaining: whether to cancel the upstream members that are unfinished when the join is decided,
            unless another join still waits for them.

    Raises:
        InvalidInput: no members were given.
    """
    policy = AnyOfEdges(on_satisfied=_on_satisfied(cancel_remaining=cancel_remaining))
    return Join(_required(_members_in(upstreams), 1), policy)


def quorum(k: int, upstreams: Iterable[Member[Any]] | Member[Any], *, cancel_remaining: bool = True) -> Join:
    """Return a join that requires at least ``k`` of the given members to succeed; see ``any_of``."""
    members = _members_in((upstreams,))
    if type(k) is not int or k < 1:
        raise refusal("k", k, "the number of members that must succeed, 1 or more")
    policy = QuorumOfEdges(k=k, on_satisfied=_on_satisfied(cancel_remaining=cancel_remaining))
    return Join(_required(members, k), policy)


def _members_in(arguments: Iterable[Any]) -> tuple[Member[Any], ...]:
    """Flatten members and iterables of members into a tuple."""
    members: list[Member[Any]] = []
    for argument in arguments:
        inner = (
            argument
            if isinstance(argument, Iterable) and not isinstance(argument, (str, bytes))
            else (argument,)
        )
        for member in inner:
            if not isinstance(member, Member):
                raise TypeError(f"{member!r} is not a flow member; pass a value returned by `flow.add`")
            members.append(member)
    return tuple(members)


def _required(members: tuple[Member[Any], ...], least: int) -> tuple[Member[Any], ...]:
    if len(members) < least:
        raise refusal("upstreams", members, f"at least {least} member(s), or the join can never be satisfied")
    return members


def _on_satisfied(*, cancel_remaining: bool) -> OnSatisfied:
    return OnSatisfied.CANCEL_REMAINING if cancel_remaining else OnSatisfied.LET_RUN


class _MemberSpec(msgspec.Struct, frozen=True):
    """The arguments that ``Flow.add`` received for one member."""

    member: Member[Any]
    value: Any
    """A copy of the input, taken when the member was added."""
    given: Any
    """The caller's own object. Journals identify a flow's submission by these."""
    join: Join
    options: SubmitOptions


def _snapshot(value: Any) -> Any:
    """Return a copy of an input or an option that later changes to the original do not reach."""
    if isinstance(value, BoundCall):
        call = copy.copy(value)
        call.arguments = _snapshot(value.arguments)
        return call
    if isinstance(value, Iterator):
        return iter([_snapshot(item) for item in value])
    with suppress(TypeError, RecursionError, copy.Error):
        return copy.deepcopy(value)
    if isinstance(value, memoryview):
        return value.tobytes()
    with suppress(RecursionError):
        if isinstance(value, Mapping):
            return {key: _snapshot(item) for key, item in value.items()}
        if isinstance(value, (list, MappingView)):
            return [_snapshot(item) for item in cast("Iterable[Any]", value)]
        if type(value) is tuple:
            return tuple(map(_snapshot, value))
    # Python cannot copy this object. The submission refuses it, unless its type has its own encoding.
    return value


class Flow:
    """A flow that is being built: a graph of runs with dependencies between them.

    Attributes:
        kind: a descriptive label for the flow, shown when flows are listed.
        members: the members added so far, keyed by name.
    """

    def __init__(self, kind: str) -> None:
        require(kind, Name, "kind", f"1 to {NAME_CHARS_MAX} characters without control characters")
        self.kind = kind
        self.members: dict[str, Member[Any]] = {}
        self._parts: list[_MemberSpec] = []
        self._name_counts: Counter[str] = Counter()
        """How many default member names have been generated for each kind."""

    @overload
    def add[R](
        self,
        handler: NeedsNoInput[R],
        input: None = None,
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[R]: ...

    @overload
    def add[In, R](
        self,
        handler: TakesTaskAndInput[In, R],
        input: Input[In],
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[R]: ...

    @overload
    def add[In, R](
        self,
        handler: TakesInput[In, R],
        input: Input[In],
        *,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[R]: ...

    @overload
    def add[R](
        self,
        handler: Handler[..., R],
        input: Arguments,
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

    def add(  # type: ignore[misc]
        self,
        handler: Target[Any] | str,
        input: Any = None,  # noqa: A002 - the natural name for users
        *extra: Never,
        after: After = (),
        name: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> Member[Any]:
        """Add a member to the flow, and return it.

        Args:
            handler: a registered handler, a bound call, or the name of a worker's handler.
            input: the handler's input: any JSON-serialisable value, or bytes. It is copied at once.
            *extra: refused; pass several arguments with ``handler.bind(...)``.
            after: the members that must succeed first. ``task.inputs()`` returns their results.
            name: the member's name in this flow. Defaults to its handler name, with a number appended if
                another member already has that name.
            **options: see ``SubmitOptions``. ``idempotency_key``, ``key_window``, ``execution_id`` and an
                ``overlap`` other than ``queue`` are not allowed.

        Raises:
            TypeError: an option is unknown or not allowed, ``handler`` is not a handler, or ``after``
                contains a value that is not a member.
            InvalidInput: the value of an option is invalid.
            ValueError: the name is taken or empty, or ``after`` contains a member of another flow.
        """
        require_one_input(extra)
        handler, value = unbound(handler, input)
        require_handler(handler)
        require_options(options)
        require_queued(options.get("overlap"), "for a member of a flow")
        if {"idempotency_key", "execution_id"} & options.keys():
            raise TypeError(
                "a flow member cannot have an idempotency_key or an execution_id; give the flow a key instead"
            )
        join = after if isinstance(after, Join) else all_of(after)
        if len({upstream.name for upstream in join.upstreams}) < len(join.upstreams):
            raise ValueError("an upstream member can be listed in `after` only once")
        for upstream in join.upstreams:
            if self.members.get(upstream.name) is not upstream:
                raise ValueError(f"{upstream!r} is not a member of this flow")
        copied = _snapshot(value)
        for option in ("tags", "policy", "budgets", "limits"):
            if option in options:
                options[option] = _snapshot(options[option])
        member: Member[Any] = Member(self, self._name(handler, name), handler)
        self.members[member.name] = member
        self._parts.append(_MemberSpec(member, copied, value, join, options))
        return member

    def _name(self, handler: Handler[..., Any] | str, requested: str | None) -> str:
        if requested is not None:
            if not isinstance(requested, str) or not requested:
                raise ValueError(f"a member needs a name that is a non-empty string, not {requested!r}")
            if requested in self.members:
                raise ValueError(f"there is already a member named {requested!r}")
            return requested
        kind = handler if isinstance(handler, str) else handler.kind
        while True:
            self._name_counts[kind] += 1
            number = self._name_counts[kind]
            name = kind if number == 1 else f"{plain_text(kind)}-{number}"
            if name not in self.members:
                return name

    async def submit(
        self,
        engine: Callable[[], AnyEngine],
        submissions: Submissions,
        idempotency_key: str | None,
        tenant: object = None,
    ) -> FlowRun:
        """Submit this flow; see ``FlowFabric.submit_flow``."""
        tenant = tenant_name(tenant)
        if (calls := handler_calls()) is None:
            command, ids = await self.command(engine(), submissions, idempotency_key, tenant=tenant)
            return self.run(engine, submissions, await engine().execute(command), ids)

        async def create(sender: Sender) -> SubmitFlowResult:
            own_id = None if idempotency_key else sender.uuid()
            command, ids = await self.command(
                sender, submissions, idempotency_key, flow_id=own_id, tenant=tenant
            )
            members = (
                msgspec.structs.replace(
                    with_input_digest(member, part.value), origin=_member_id(sender.uuid(), name)
                )
                for member, part, name in zip(command.executions, self._parts, ids, strict=True)
            )
            command = msgspec.structs.replace(command, executions=tuple(members))
            if own_id is None:
                return await sender.execute(command)
            # A conflict can be ignored: it means that this same call submitted the flow before a crash,
            # although with different inputs.
            with suppress(IdempotencyConflict):
                await sender.execute(command)
            return FlowSubmitted(flow_id=own_id, execution_ids=())

        sender, inputs = Sender(engine, submissions.namespace), tuple(part.given for part in self._parts)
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
        tenant: object = None,
    ) -> tuple[SubmitFlowArgs, dict[str, str]]:
        """Return the command that submits this flow, and the members' run ids by name.

        ``tenant`` applies to the members that name none.

        Raises:
            InvalidInput: the flow has no members, or too many members or edges.
            Unencodable: an input cannot be serialised.
        """
        if idempotency_key is not None:
            require(idempotency_key, IdempotencyKey, "idempotency_key", "a str of 256 characters at most")
        of_flow = tenant_name(tenant)
        needs_stable_ids = bool(idempotency_key or flow_id)
        flow_id = flow_id or _flow_id(submissions.namespace, idempotency_key)
        clock = _FrozenClock(clock)
        ids = {
            name: _member_id(flow_id, name) if needs_stable_ids else new_execution_id(flow_id=flow_id)
            for name in self.members
        }
        executions = []
        for part in self._parts:
            options = SubmitOptions(
                **{**part.options, "execution_id": ids[part.member.name], "overlap": "queue"}
            )
            options["tenant"] = named_tenant(options) or of_flow
            try:
                executions += await submissions.creations(clock, part.member.handler, [part.value], options)
            except InvalidInput as error:
                name_member(error, part.member.name)
                raise
        joins = [(ids[part.member.name], part.join) for part in self._parts if part.join.upstreams]
        command = SubmitFlowArgs(
            flow_id=flow_id,
            flow_kind=self.kind,
            namespace=submissions.namespace,
            executions=tuple(executions),
            has_generated_id=not idempotency_key,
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
        """Return a handle to the submitted flow, whether it was newly created or already existed."""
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
        """The names of the final members, on which no other member depends."""
        waited_for = {upstream.name for part in self._parts for upstream in part.join.upstreams}
        return tuple(name for name in self.members if name not in waited_for)


def require_flow(flow: Any) -> None:
    """Raise ``TypeError`` unless the value is a ``Flow``."""
    if not isinstance(flow, Flow):
        raise TypeError(f"{flow!r} is not a flow; create one with `ff.flow(kind)` and add members to it")


class _FrozenClock:
    """A clock that is read only once, so that the delays of all members of a flow start at the same time."""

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
    return str(uuid.uuid5(_KEYED_FLOWS, f"{len(namespace)}:{plain_text(namespace)}{idempotency_key}"))


_KEYED_FLOWS: Final = uuid.UUID("5f0c2c51-6a0e-4f6f-9a52-0d0d3e1f7a44")
"""The UUID namespace of flow ids that are derived from idempotency keys."""


def _member_id(flow_id: str, name: str) -> str:
    """Derive a member's execution id from the flow's id and the member's name.

    The id is the same when a handler re-runs, or when the flow is resubmitted with the same idempotency key.
    """
    return deterministic_execution_id(str(uuid.uuid5(uuid.UUID(flow_id), name)), flow_id=flow_id)


class FlowRun:
    """A handle to a submitted flow. In a handler, its calls are journalled, like the calls of a ``Run``.

    Args:
        engine: a function that returns the current engine; it is called on every use.
        namespace: the flow's namespace.
        flow_id: the flow's id.
        members: the members' runs, keyed by name, if the names are known.
        last: the names of the final members, on which no other member depends.
        duplicate: whether the submission found an existing flow instead of creating a new flow.

    Attributes:
        flow_id: the flow's id.
        duplicate: whether the submission found an existing flow instead of creating a new flow.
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
    def member[R](self, member: Member[R]) -> Run[R]: ...

    @overload
    def member(self, member: str) -> Run[Any]: ...

    def member(self, member: Member[Any] | str) -> Run[Any]:
        """Return a member's run, given the member or its name.

        Raises:
            LookupError: the flow has no such member, or this handle does not know the members' names because
                it did not come from ``submit_flow``. ``members`` works in either case.
        """
        name = member.name if isinstance(member, Member) else member
        runs = self._members or {}
        if name not in runs:
            known = (
                ", ".join(sorted(runs))
                or "none, because this handle did not come from submit_flow; use members()"
            )
            raise LookupError(f"flow {self.flow_id} has no member named {name!r}; known: {known}")
        return runs[name]

    async def members(self) -> AsyncIterator[FlowMemberInfo]:
        """Yield the members with their states and joins, in the order in which they were added.

        Raises:
            FlowNotFound: the flow does not exist.
        """
        name, cursor = ("flow.members", self.flow_id), None
        while True:
            read = partial(self._read_members, cursor=cursor)
            page = await journalled(self._sender, name, read, ListFlowMembersPage)
            for member in page.members:
                yield member
            if (cursor := page.next_cursor) is None:
                return

    async def _read_members(
        self, sender: Sender, cursor: int | None, limit: int = PAGE
    ) -> ListFlowMembersPage:
        page = await sender.execute(ListFlowMembersArgs(flow_id=self.flow_id, cursor=cursor, limit=limit))
        if page is None:
            raise FlowNotFound(flow_id=self.flow_id)
        return page

    async def _read_graph(self, sender: Sender) -> FlowGraph:
        graph = await sender.execute(ReadFlowGraphArgs(flow_id=self.flow_id))
        if graph is None:
            raise FlowNotFound(flow_id=self.flow_id)
        return graph

    async def view(self) -> FlowSnapshot:
        """Return a snapshot of the flow's current state.

        Raises:
            FlowNotFound: the flow does not exist.
        """
        return await journalled(self._sender, ("flow.view", self.flow_id), self._read_view, FlowSnapshot)

    async def _read_view(self, sender: Sender, *, with_joins: bool = True) -> FlowSnapshot:
        snapshot = await sender.execute(DescribeFlowArgs(flow_id=self.flow_id, with_joins=with_joins))
        if snapshot is None:
            raise FlowNotFound(flow_id=self.flow_id)
        return snapshot

    async def _read_progress(self, sender: Sender) -> FlowSnapshot:
        """Return a snapshot for a waiter. The joins, one for each member, are read only at the flow's end."""
        view = await self._read_view(sender, with_joins=False)
        return await self._read_view(sender) if view.public_flow_state in ENDED and view.edge_count else view

    async def state(self) -> str:
        """Return the flow's state: ``running``, ``completed``, ``failed`` or ``cancelled``.

        The state is ``open`` while members may still be added.
        """

        async def read(sender: Sender) -> str:
            return (await self._read_view(sender, with_joins=False)).public_flow_state

        return await journalled(self._sender, ("flow.state", self.flow_id), read, str)

    async def wait(self, timeout: timedelta | float | None = None) -> FlowSnapshot:
        """Wait for the flow to end, successfully or not.

        If the flow was cancelled, some of its members may still be running when this method returns.

        Raises:
            TimeoutError: ``timeout``, which is as for ``result``, expired before the flow ended.
        """
        if (calls := handler_calls()) is None:
            async with result_timeout(timeout, lambda: f"The flow {self.flow_id}"):
                return await self._wait_here()
        awaited = Awaited(f"the flow {self.flow_id}", self._look, FlowSnapshot, self._wait_here)
        name = "flow.wait", self.flow_id
        view: FlowSnapshot = await calls.wait(self._sender, name, awaited, timeout_ms_of(timeout))
        return view

    async def _look(self, sender: Sender) -> Ended | Open:
        """Return the flow's outcome if it has ended, or else the member that a waiting handler should watch.

        The end of a flow does not wake a suspended handler, so the handler waits for a member instead. The
        unfinished member that was added last is chosen, because no other unfinished member can depend on it.
        """
        view = await self._read_progress(sender)
        if view.public_flow_state in ENDED:
            return Ended(view, view.cancelled_at)
        # The flow can end before its last unfinished member, because cancelling a flow may leave its members
        # running.
        return Open(await self._last_open_member(sender, view.node_count), may_end_earlier=True)

    async def _last_open_member(self, sender: Sender, count: int) -> str | None:
        """Return the id of the unfinished member that was added last, reading growing pages from the end."""
        end, size = count, 1
        while end:
            start = max(end - size, 0)
            page = await self._read_members(sender, start - 1 if start else None, end - start)
            for member in reversed(page.members):
                if member.public_state not in RUN_ENDED:
                    return member.execution_id
            end, size = start, min(size * 4, PAGE)
        return None

    async def _wait_here(self) -> FlowSnapshot:
        with self._engine().notifier.subscribe(flow_topic(self.flow_id)) as changes:
            view = await self._read_progress(self._sender)
            if view.public_flow_state not in ENDED:
                async with waiting_for_others():
                    while view.public_flow_state not in ENDED:
                        await changes.wait_or_poll(SAFETY_POLL_MS)
                        view = await self._read_progress(self._sender)
            return view

    async def result(self, timeout: timedelta | float | None = None) -> dict[str, Any]:
        """Wait for the flow to end, and return the results of its final members, keyed by name.

        A member is final if no other member depends on it. A member that was cancelled because its join no
        longer needed it is omitted. A handle from ``ff.flow_run`` decodes without a type, and uses the run
        id for a member that has no name of its own.

        Args:
            timeout: how long to wait, in seconds or as a timedelta; None waits for ever. A timeout does not
                cancel the flow.

        Raises:
            TimeoutError: the timeout expired before the flow ended.
            FlowRunFailed, FlowRunCancelled: the flow ended without completing.
        """

        async def look(sender: Sender) -> Ended | Open:
            status = await self._look(sender)
            return status if isinstance(status, Open) else await self._outcome(sender, status.value)

        views: dict[str, RunView]
        if (calls := handler_calls()) is None:
            async with result_timeout(timeout, lambda: f"The flow {self.flow_id}"):
                views = (await self._outcome(self._sender, await self.wait())).unwrap()
        else:
            awaited = Awaited(f"the flow {self.flow_id}", look, dict[str, RunView], self._wait_here)
            name = "flow.result", self.flow_id
            views = await calls.wait(self._sender, name, awaited, timeout_ms_of(timeout))
        if self._members is None:
            return {name: result_of(view, Any) for name, view in views.items()}
        return {name: self.member(name).result_of(views[name]) for name in self._last if name in views}

    async def _outcome(self, sender: Sender, view: FlowSnapshot) -> Ended:
        """Return the views of the flow's completed final members, keyed by name.

        If the flow did not succeed, return the error to raise instead.
        """
        if view.public_flow_state == "cancelled":
            cancelled = FlowRunCancelled(flow_id=self.flow_id, reason=view.cancel_reason)
            return Ended(None, view.cancelled_at, cancelled)
        if view.public_flow_state == "failed":
            failed = FlowRunFailed(await self._failures(sender, view), flow_id=self.flow_id, **view.outcomes)
            return Ended(None, None, failed)
        final = await self._final_members(sender)
        reads = [ReadRunArgs(execution_id=execution_id) for execution_id in final.values()]
        with reading_values():
            views = dict(zip(final, await asyncio.gather(*map(sender.execute, reads)), strict=True))
        completed = {
            name: member for name, member in views.items() if member.public_state is PublicState.COMPLETED
        }
        return Ended(completed, max((member.completed_at or 0 for member in views.values()), default=None))

    async def _final_members(self, sender: Sender) -> dict[str, str]:
        """Return the execution ids of the members on which no other member depends, keyed by name."""
        if self._members is not None:
            return {name: self._members[name].execution_id for name in self._last}
        graph = await self._read_graph(sender)
        upstreams = {edge.upstream for edge in graph.edges}
        final = [member for member in graph.members if member.execution_id not in upstreams]
        # Stored names are optional, and long ones are truncated, so they need not be unique.
        uses = Counter(member.name for member in final)
        return {
            member.name
            if member.name and uses[member.name] == 1
            else member.execution_id: member.execution_id
            for member in final
        }

    async def _failures(self, sender: Sender, view: FlowSnapshot) -> str:
        """Describe why a flow failed by listing the first of its ``failed_members``."""
        names = {run.execution_id: name for name, run in (self._members or {}).items()}
        failed = failed_members(await self._read_graph(sender))
        reasons = [
            f"{names.get(member.execution_id, member.name or member.execution_kind)!r} "
            f"{member.public_state}: {member.failure_reason}"
            for member in failed[:FAILURES_SHOWN]
        ]
        rest = f"; and {len(failed) - len(reasons)} more" if len(failed) > len(reasons) else ""
        return f"Flow {self.flow_id} failed. Of its {view.node_count} members, {'; '.join(reasons)}{rest}"

    async def cancel(
        self,
        reason: str = "cancelled by its submitter",
        *,
        policy: FlowCancellationPolicy | str = FlowCancellationPolicy.CANCEL_ALL,
        wait: bool = False,
    ) -> CancelFlowResult:
        """Cancel the flow. A flow that has completed or failed is not changed.

        Cancelling again with a policy that selects more members cancels those too.

        Args:
            reason: the reason to record with the cancellation.
            policy: which members to cancel: ``cancel_all`` for all unfinished members, ``cancel_pending`` for
                members that have not started, or ``cancel_flow_only`` for no members.
            wait: whether to try cancelling every member before returning, instead of in the background.

        Raises:
            FlowNotFound: the flow does not exist.
            InvalidInput: the policy is unknown.
        """
        try:
            chosen = FlowCancellationPolicy(policy)
        except ValueError as error:
            known = ", ".join(FlowCancellationPolicy)
            raise InvalidInput(field="policy", value=repr(policy), rule=f"one of {known}") from error
        cancel = CancelFlowArgs(
            flow_id=self.flow_id, reason=reason, cancellation_policy=chosen, wait=wait, escalate=True
        )
        return await journalled(
            self._sender,
            ("flow.cancel", self.flow_id),
            lambda sender: sender.execute(cancel),
            CancelFlowResult,
            (_Cancellation(self.flow_id, reason, chosen, wait),),
        )


class _Cancellation(msgspec.Struct, frozen=True):
    """The fields by which journals identify a call of ``FlowRun.cancel``. They must never change."""

    flow_id: str
    reason: str
    cancellation_policy: FlowCancellationPolicy
    wait: bool
    now: None = None
