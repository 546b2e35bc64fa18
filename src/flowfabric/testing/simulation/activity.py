"""Tracking of a simulated engine's activity: the calls in progress, and the test's waits for runs."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from flowfabric.contracts.base import Command
from flowfabric.contracts.reads import ReadExecCoreFieldsArgs, ServerTimeArgs
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.core.topics import ended_topic, execution_topic, flow_topic
from flowfabric.testing.simulation.crashes import SimulatedWorker, current_worker, freeze_if_dead
lazy from flowfabric.engine.layers import EntryPoint
lazy from flowfabric.engine.notifications.notifier import Notifier, Subscription, Waker

_RUN_TOPICS: Final = (ended_topic(""), execution_topic(""), flow_topic(""))


@dataclass(eq=False)
class Call:
    """An engine call made by a worker or by the test."""

    worker: SimulatedWorker | None
    error: Exception | None = None
    """An error to raise to the caller instead of returning the result."""


@dataclass(eq=False)
class Waiter:
    """A record of the test waiting for a notification about an execution or a flow."""

    topic: str
    subscription: Subscription
    is_timed_out: bool = False
    error: Exception | None = None

    def time_out(self, error: Exception | None = None) -> None:
        """End the wait as a timeout, or with the given error."""
        self.is_timed_out, self.error = True, error
        self.subscription.waker.set()

    @property
    def is_over(self) -> bool:
        """Whether the wait has ended, even if the waiting code has yet to notice."""
        waker = self.subscription.waker
        is_sent = isinstance(waker, _ThreadWaker) and waker.is_sent
        return self.is_timed_out or is_sent or self.subscription.event.is_set()


class _ThreadWaker:
    """The waker of a subscriber in another thread, whose event is set only when that thread gets to it."""

    is_sent = False

    def __init__(self, inner: Waker) -> None:
        self._inner = inner

    def set(self) -> None:
        self.is_sent = True
        self._inner.set()


_current_call: Final[ContextVar[Call | None]] = ContextVar("flowfabric_call", default=None)


class Activity:
    """The calls and waits in progress on an engine.

    Attributes:
        calls: the calls in progress, except those that are only waiting for a notification.
        moves: a counter that increases whenever a call ends that may have changed state.
        has_waiters: an event that is set when the test starts waiting.
        before_test_call: a callback that is awaited before each call not made by a worker.
        on_worker_command: a callback that receives each worker command twice: with False before the
            command is executed, and with True afterwards unless it has failed.
    """

    def __init__(self, before_test_call: Callable[[], Awaitable[None]]) -> None:
        self.calls: set[Call] = set()
        self.moves = 0
        self.has_waiters = asyncio.Event()
        self.before_test_call = before_test_call
        self.on_worker_command: Callable[[Command[Any], bool], None] = lambda _command, _is_done: None
        self._waiters: list[Waiter] = []
        self._awake: dict[Subscription, SimulatedWorker] = {}
        """The workers' subscriptions that no task is currently waiting on, each mapped to its worker."""

    @property
    def waiters(self) -> list[Waiter]:
        """The test's pending waits for runs: those that have neither been notified nor timed out."""
        return [waiter for waiter in self._waiters if not waiter.is_over]

    def is_looking(self, worker: SimulatedWorker) -> bool:
        """Return whether a waiting handler of this worker is awake and checking whether it can continue.

        A handler gives up its worker slot while it waits for other executions, so it can be active without
        holding a slot.
        """
        own = {execution_topic(lease.claim.execution_id) for lease in worker.worker.leases}
        return any(
            owner is worker and own.intersection(subscription.topics)
            for subscription, owner in list(self._awake.items())
        )

    def layer(self, inner: EntryPoint) -> EntryPoint:
        """Wrap an engine's entry point, so that the calls made through it are tracked."""
        return _ActivityLayer(inner, self)

    @contextmanager
    def calling(self) -> Iterator[Call]:
        """Track the block as a single engine call, even if it makes nested calls.

        The block runs to its end even if the calling worker is killed.
        """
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
        """Intercept every wait on the notifier, so that the simulation can track waits in unmodified code."""
        subscribe, unsubscribe, loop = notifier.subscribe, notifier.unsubscribe, asyncio.get_running_loop()

        def subscribe_watched(*topics: str, **options: Any) -> Subscription:
            subscription = subscribe(*topics, **options)
            subscription.wait = partial(self._wait, loop, subscription)  # type: ignore[method-assign]
            if subscription.waker is not subscription.event:
                subscription.waker = _ThreadWaker(subscription.waker)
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
                notified = await wait(timeout_ms)
            finally:
                self._waiters.remove(waiter)
            if notified and isinstance(subscription.waker, _ThreadWaker):
                subscription.waker.is_sent = False
        finally:
            self.calls |= paused
            if sleeper is not None:
                self._awake[subscription] = sleeper
        if waiter.error is not None:
            if call is None:
                raise waiter.error
            # Defer the error until the call returns. If it were raised here, the engine's middleware would
            # treat it as an engine failure.
            call.error = waiter.error
        return notified and not waiter.is_timed_out


class _ActivityLayer:
    def __init__(self, inner: EntryPoint, activity: Activity) -> None:
        self._inner = inner
        self._activity = activity

    async def execute[R](self, command: Command[R], **options: Any) -> R:
        async def send() -> list[R]:
            return [await self._inner.execute(command, **options)]

        [result] = await self._call([command], send)
        return result

    async def execute_many[R](self, commands: Sequence[Command[R]], **options: Any) -> list[R | Exception]:
        return await self._call(commands, lambda: self._inner.execute_many(commands, **options))

    async def _call[R](
        self, commands: Sequence[Command[Any]], send: Callable[[], Awaitable[list[R]]]
    ) -> list[R]:
        if _current_call.get() is not None:
            return await send()
        activity, worker = self._activity, current_worker.get()
        if worker is None:
            await activity.before_test_call()
        self._notify(worker, commands, is_done=False)
        await freeze_if_dead()
        try:
            with activity.calling() as call:
                results = await send()
            # A batch returns the errors of its commands instead of raising them.
            pairs = zip(commands, results, strict=True)
            done = [command for command, result in pairs if not isinstance(result, Exception)]
            self._notify(worker, done, is_done=True)
        finally:
            activity.moves += not all(map(_is_poll, commands))
            await freeze_if_dead()
        if call.error is not None:
            raise call.error
        return results

    def _notify(
        self, worker: SimulatedWorker | None, commands: Sequence[Command[Any]], *, is_done: bool
    ) -> None:
        if worker is not None:
            for command in commands:
                if is_done and isinstance(command, RegisterWorkerArgs):
                    worker.registration = command
                    worker.registered.set()
                self._activity.on_worker_command(command, is_done)


def _is_poll(command: Command[Any]) -> bool:
    """Return whether the command is a poll, which a handler repeats while it waits without suspending."""
    return isinstance(command, (ServerTimeArgs, ReadExecCoreFieldsArgs)) or getattr(
        command, "keep_lease", False
    )
