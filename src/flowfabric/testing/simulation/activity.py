"""What a simulation sees of its engine from the outside: calls under way, and who waits for a run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.engine.notifications.topics import ended_topic, execution_topic, flow_topic
from flowfabric.testing.simulation.crashes import SimulatedWorker, current_worker, freeze_if_dead

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.engine.layers import EntryPoint
    from flowfabric.engine.notifications.notifier import Notifier, Subscription

R = TypeVar("R")

_RUN_TOPICS: Final = (ended_topic(""), execution_topic(""), flow_topic(""))


@dataclass(eq=False)
class Call:
    """A call of the engine, by a worker or by the test."""

    worker: SimulatedWorker | None
    error: Exception | None = None
    """What the caller gets instead of the answer."""


@dataclass(eq=False)
class Waiter:
    """The test, where it waits for a notification of an execution or a flow."""

    topic: str
    subscription: Subscription
    is_timed_out: bool = False
    error: Exception | None = None

    def time_out(self, error: Exception | None = None) -> None:
        """End the wait without a notification, or with an error."""
        self.is_timed_out, self.error = True, error
        self.subscription.waker.set()


_current_call: Final[ContextVar[Call | None]] = ContextVar("flowfabric_call", default=None)


class Activity:
    """Counts what goes on at an engine.

    Attributes:
        calls: those that are under way, without those that only wait for a notification.
        moves: grows whenever a call ends that may have changed something.
        has_waiters: set when the test begins to wait.
        before_test_call: awaited before each call that no worker makes.
        on_worker_command: is told each command of a worker twice: with False before it is carried out,
            and with True afterwards.
    """

    def __init__(self, before_test_call: Callable[[], Awaitable[None]]) -> None:
        self.calls: set[Call] = set()
        self.moves = 0
        self.has_waiters = asyncio.Event()
        self.before_test_call = before_test_call
        self.on_worker_command: Callable[[Command[Any], bool], None] = lambda _command, _is_done: None
        self._waiters: list[Waiter] = []
        self._awake: dict[Subscription, SimulatedWorker] = {}
        """Subscriptions of workers' code that does not wait for them at the moment."""

    @property
    def waiters(self) -> list[Waiter]:
        """Who waits for a run and has not been woken."""
        return [one for one in self._waiters if not (one.is_timed_out or one.subscription.event.is_set())]

    def is_looking(self, worker: SimulatedWorker) -> bool:
        """Whether a handler that has lent its slot is finding out if one of its other waits is over."""
        own = {execution_topic(lease.claim.execution_id) for lease in worker.worker.leases}
        return any(by is worker and own.intersection(one.topics) for one, by in list(self._awake.items()))

    def layer(self, inner: EntryPoint) -> EntryPoint:
        """The layer that an engine needs to be watched."""
        return _Watched(inner, self)

    @contextmanager
    def calling(self) -> Iterator[Call]:
        """Count the block as one call, whatever it calls itself. No worker's death interrupts it."""
        call = Call(current_worker.get())
        self.calls.add(call)
        in_call, in_worker = _current_call.set(call), current_worker.set(None)
        try:
            yield call
        finally:
            current_worker.reset(in_worker)
            _current_call.reset(in_call)
            self.calls.discard(call)

    def watch(self, notifier: Notifier) -> None:
        """See every wait for this notifier, so that no way to wait for a run has to know of simulations."""
        subscribe, unsubscribe, loop = notifier.subscribe, notifier.unsubscribe, asyncio.get_running_loop()

        def subscribe_watched(*topics: str, **options: Any) -> Subscription:
            subscription = subscribe(*topics, **options)
            subscription.wait = partial(self._wait, loop, subscription)  # type: ignore[method-assign]
            if (worker := current_worker.get()) is not None:
                self._awake[subscription] = worker
            return subscription

        def unsubscribe_watched(subscription: Subscription) -> None:
            self._awake.pop(subscription, None)
            unsubscribe(subscription)

        notifier.unsubscribe = unsubscribe_watched  # type: ignore[method-assign]
        notifier.subscribe = subscribe_watched  # type: ignore[method-assign]

    async def _wait(
        self, loop: asyncio.AbstractEventLoop, subscription: Subscription, timeout_ms: float | None
    ) -> bool:
        wait = partial(type(subscription).wait, subscription)
        call = _current_call.get()
        worker = current_worker.get() if call is None else call.worker
        topic = next((topic for topic in subscription.topics if topic.startswith(_RUN_TOPICS)), None)
        paused = self.calls & {call}
        self.calls -= paused
        sleeper = self._awake.pop(subscription, None)
        try:
            if worker is not None or topic is None:
                return await wait(timeout_ms)
            waiter = Waiter(topic, subscription)
            self._waiters.append(waiter)
            loop.call_soon_threadsafe(self.has_waiters.set)
            try:
                has_news = await wait(timeout_ms)
            finally:
                self._waiters.remove(waiter)
        finally:
            self.calls |= paused
            if sleeper is not None:
                self._awake[subscription] = sleeper
        if waiter.error is not None:
            if call is None:
                raise waiter.error
            call.error = waiter.error  # not through the layers, which would take it for the engine's fault
        return has_news and not waiter.is_timed_out


class _Watched:
    def __init__(self, inner: EntryPoint, activity: Activity) -> None:
        self._inner = inner
        self._activity = activity

    async def execute(self, command: Command[R], **options: Any) -> R:
        return await self._call([command], lambda: self._inner.execute(command, **options))

    async def execute_many(self, commands: Sequence[Command[R]], **options: Any) -> list[R | Exception]:
        return await self._call(commands, lambda: self._inner.execute_many(commands, **options))

    async def _call(self, commands: Sequence[Command[Any]], send: Callable[[], Awaitable[R]]) -> R:
        if _current_call.get() is not None:
            return await send()
        activity, worker = self._activity, current_worker.get()
        if worker is None:
            await activity.before_test_call()
        self._tell(worker, commands, is_done=False)
        await freeze_if_dead()
        try:
            with activity.calling() as call:
                answer = await send()
            self._tell(worker, commands, is_done=True)
        finally:
            activity.moves += not all(map(_only_looks, commands))
            await freeze_if_dead()
        if call.error is not None:
            raise call.error
        return answer

    def _tell(
        self, worker: SimulatedWorker | None, commands: Sequence[Command[Any]], *, is_done: bool
    ) -> None:
        if worker is not None:
            for command in commands:
                if is_done and isinstance(command, RegisterWorkerArgs):
                    worker.registration = command
                    worker.registered.set()
                self._activity.on_worker_command(command, is_done)


def _only_looks(command: Command[Any]) -> bool:
    """Whether it is what a handler that waits in its worker asks again and again."""
    return isinstance(command, ServerTimeArgs) or getattr(command, "keep_lease", False)
