"""Registering handlers, which an app and its blocking twin do in the same way."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import timedelta
from typing import Any, ParamSpec, Protocol, TypeVar, overload
from uuid import UUID

from flowfabric.client.cron import Cron, Every, timing_of
from flowfabric.client.flows import Flow
from flowfabric.contracts.ids import LaneId, Name, Version
from flowfabric.contracts.limits import LANE_BYTES_MAX, NAME_CHARS_MAX
from flowfabric.contracts.policy import Backoff
from flowfabric.handlers import Handler, handler_policy, retry_conditions
from flowfabric.util.arguments import refusal, require

P = ParamSpec("P")
R = TypeVar("R")


class Registration(Protocol):
    """What ``FlowFabric.handler(...)`` with options gives: the decorator itself."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Handler[P, R]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> Handler[P, R]: ...


class Registering:
    """The handlers of an app, by the kind of executions that each of them runs.

    Attributes:
        handlers: what was registered.
    """

    def __init__(self, handlers: dict[str, Handler[..., Any]] | None = None) -> None:
        self.handlers: dict[str, Handler[..., Any]] = {} if handlers is None else handlers

    @overload
    def handler(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Handler[P, R]: ...

    @overload
    def handler(self, function: Callable[P, R], /) -> Handler[P, R]: ...

    @overload
    def handler(
        self,
        /,
        *,
        name: str | None = None,
        lane: str = "default",
        priority: int = 0,
        retries: int | None = None,
        backoff: Backoff | None = None,
        retry_on: Iterable[str | type[Exception]] = (),
        timeout: timedelta | float | None = None,
        deadline: timedelta | float | None = None,
        capabilities: Iterable[str] = (),
        signals: Mapping[str, Any] | Iterable[str] | None = None,
        budgets: Iterable[str] = (),
        limits: Mapping[str, int] | None = None,
        quota: str | None = None,
        quota_key: Callable[[Any], str | int | UUID | None] | None = None,
        max_frames: int | None = None,
        version: int | None = None,
        schedule: Cron | Every | None = None,
        process: bool = False,
    ) -> Registration: ...

    def handler(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        lane: str = "default",
        priority: int = 0,
        retries: int | None = None,
        backoff: Backoff | None = None,
        retry_on: Iterable[str | type[Exception]] = (),
        timeout: timedelta | float | None = None,
        deadline: timedelta | float | None = None,
        capabilities: Iterable[str] = (),
        signals: Mapping[str, Any] | Iterable[str] | None = None,
        budgets: Iterable[str] = (),
        limits: Mapping[str, int] | None = None,
        quota: str | None = None,
        quota_key: Callable[[Any], str | int | UUID | None] | None = None,
        max_frames: int | None = None,
        version: int | None = None,
        schedule: Cron | Every | None = None,
        process: bool = False,
    ) -> Any:
        """Register a function as the handler of an execution kind.

        Args:
            function: ``async def`` or ``def``; takes a ``Task``, an input, both, or nothing,
                and any number of ``Depends``.
            name: the execution kind; the function's name when absent.
            lane: where its executions wait.
            priority: 0 to 9000; higher is claimed first.
            retries: how often a failed attempt is made again; ``retries=3`` means 4 attempts.
            backoff: how long to wait between attempts.
            retry_on: the exception classes, subclasses included, and the failure categories that are retried;
                empty retries all that may be.
            timeout: seconds or timedelta that one attempt may hold its lease in all.
            deadline: seconds or timedelta from submission to the latest end.
            capabilities: what a worker must offer to run it.
            signals: the signals that it takes, each with the type of its payload. From the submission on,
                senders are refused another type, and another name unless it is being waited for.
            budgets: names of the budgets that must have headroom before it runs.
            limits: how much each run may spend together with its children, by dimension.
            quota: the name of the quota policy that must admit each claim.
            quota_key: gives the key of an input, such as its customer. Each key has the quota's limits for
                itself. Whoever submits calls it.
            max_frames: how many frames of an attempt are kept, the newest; 0 keeps all, and 10,000 are
                kept unless you say so. Readers are told how many were removed.
            version: raise it when you change the handler's steps. ``task.version`` says with which version
                an execution began, and one whose journal does not fit the code is held back.
            schedule: when it is submitted by itself, once a worker with this handler has started.
            process: run it in a process of the worker's pool. It holds no task, and can be imported.

        Raises:
            TypeError: the function cannot be a handler; the message says what to change.
            ValueError: another handler has this name, or a value breaks a rule.
        """
        require(lane, LaneId, "lane", f"a name of 1 to {LANE_BYTES_MAX} printable ASCII characters")
        require(process, bool, "process", "True or False")
        require(priority, int, "priority", "a whole number")
        if version is not None:
            require(version, Version, "version", "a whole number from 1 on")
        if quota_key is not None and not callable(quota_key):
            raise refusal(
                "quota_key", quota_key, "a function of the input, such as lambda order: order.customer"
            )
        timing = None if schedule is None else timing_of(schedule, "schedule")
        retry_on = retry_conditions(retry_on)
        policy = handler_policy(
            retries=retries,
            backoff=backoff,
            retry_on=retry_on,
            timeout=timeout,
            deadline=deadline,
            capabilities=capabilities,
            signals=signals,
            budgets=budgets,
            limits=limits,
            quota=quota,
            max_frames=max_frames,
        )

        def register(target: Callable[..., Any]) -> Handler[..., Any]:
            if isinstance(target, Handler):  # of another app: both run the same function
                target = target.function
            if not callable(target):
                raise TypeError(
                    f"{target!r} is no function; write @ff.handler above the one that does the work"
                )
            kind = name or getattr(target, "__name__", "")
            if not kind:
                raise ValueError(f"{target!r} has no name; give it one with name=")
            require(kind, Name, "name", f"1 to {NAME_CHARS_MAX} characters without control characters")
            if kind in self.handlers:
                raise ValueError(f"there is already a handler named {kind!r}")
            made: Handler[..., Any] = Handler(
                target,
                kind=kind,
                lane=lane,
                priority=priority,
                policy=policy,
                version=version,
                quota_key=quota_key,
                schedule=timing,
                process=process,
                retry_on=retry_on,
            )
            self.handlers[kind] = made
            return made

        return register if function is None else register(function)

    def flow(self, kind: str) -> Flow:
        """Begin to build a flow; ``submit_flow`` submits it.

        Args:
            kind: what kind of flow it is, for whoever looks at it.
        """
        return Flow(kind)
