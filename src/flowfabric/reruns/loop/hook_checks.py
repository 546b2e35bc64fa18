"""The start-up checks of everything that relies on the internals of asyncio and AnyIO.

A hook that fails its check is removed, so that it cannot break other code in the process.
"""

import asyncio
import logging
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from flowfabric.reruns import dropped_coroutines
from flowfabric.reruns.activity import NoSlot
from flowfabric.reruns.awaits import Join, State, awaited_lock, held_locks
from flowfabric.reruns.branches import Branch, BranchingRun
from flowfabric.reruns.calls import ANYIO, SLEEP
from flowfabric.reruns.ordering import permits
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.reruns.loop.hooks import LoopHooks

log = logging.getLogger("flowfabric.worker")

NEWEST_TESTED: Final = (3, 15)
ITERATIONS_MAX: Final = 500
"""The number of event loop iterations after which a check that has not ended has failed."""

_COSTS: Final = {
    "semaphores": "A re-run at a semaphore that it shares with other runs may be held back for a while",
    "shield": "A handler that waits inside asyncio.shield keeps its worker for longer",
    "await": "A call without `await` does not hold its run back",
    "anyio": "A handler that uses AnyIO may keep its worker for longer, or be held back in a re-run",
}
"""The checks whose failure leaves correct handlers correct, so that none needs to be held back in advance."""

_results: Final[dict[tuple[type, str], bool]] = {}


async def verify(hooks: LoopHooks) -> tuple[str, ...]:
    """Remove the hooks that do not work on the running loop, and return those that handlers may need."""
    if sys.version_info[:2] > NEWEST_TESTED:
        problem = "this release of FlowFabric was not tested with this Python version"
        warn(log, Code.PLATFORM_UNSUPPORTED, problem, "Upgrade FlowFabric")
    broken = tuple([name for name in CHECKS if name not in _COSTS and not await _verify(hooks, name)])
    if broken:
        hooks.has_anyio = True  # The remaining checks would fail for the same reason.
        return broken
    await _verify(hooks, "semaphores")
    await _verify(hooks, "shield")
    await _verify(hooks, "await")
    await verify_anyio(hooks)
    return ()


async def verify_anyio(hooks: LoopHooks) -> None:
    """Install and check the AnyIO hook, if the program has imported AnyIO by now."""
    if not hooks.has_anyio and "anyio" in sys.modules:
        hooks.add_anyio()
        await _verify(hooks, "anyio")


async def _verify(hooks: LoopHooks, name: str) -> bool:
    if (key := (type(asyncio.get_running_loop()), name)) not in _results:
        checking = asyncio.create_task(_passes(CHECKS[name]), name="flowfabric check")
        for _ in range(ITERATIONS_MAX):
            await asyncio.sleep(0)
            if checking.done():
                break
        _results[key] = checking.done() and not checking.cancelled() and checking.result()
        checking.cancel()
    if not _results[key]:
        hooks.remove(name)
        permits.is_enabled &= name != "semaphores"
        if name in _COSTS:
            problem = f"the internals of {name} differ from those that FlowFabric knows. {_COSTS[name]}"
            warn(log, Code.PLATFORM_UNSUPPORTED, problem, "Upgrade FlowFabric")
    return _results[key]


async def _passes(check: Callable[[Branch, Gate], Coroutine[Any, Any, bool]]) -> bool:
    with BranchingRun(NoSlot()) as run:
        gate = run.root.gate = Gate(run, None)
        try:
            return await check(run.root, gate)
        except Exception:  # noqa: BLE001 - a change in asyncio may cause any error
            return False


async def _has_tasks(root: Branch, gate: Gate) -> bool:
    """Check that a new task becomes a branch, and that the object it awaits can be detected."""
    event = asyncio.Event()
    waiting = asyncio.create_task(event.wait())
    joining = asyncio.create_task(asyncio.wait([waiting]))
    await asyncio.sleep(0)
    seen = gate.code.branches > 0, root.run.state_of(waiting), root.run.state_of(joining)
    event.set()
    await joining
    return seen == (True, State.LOCK, State.IDLE)


async def _has_callbacks(root: Branch, gate: Gate) -> bool:
    """Check that futures and tasks schedule their callbacks through the hook."""
    future = root.run.loop.create_future()
    future.add_done_callback(id)
    future.set_result(None)
    await asyncio.sleep(0)
    return gate.code.moves == 2  # noqa: PLR2004 - the future and the task each schedule one callback


async def _has_timers(root: Branch, gate: Gate) -> bool:
    loop = root.run.loop
    handles = [loop.call_later(60, int), loop.call_at(loop.time() + 60, int)]
    count = len(gate.timers.pending)
    sleeping = asyncio.sleep(60)
    sleeping.send(None)
    kinds = {timer.kind for timer in gate.timers.pending.values()}
    sleeping.close()
    for handle in handles:
        handle.cancel()
    return count == len(handles) and SLEEP in kinds


async def _has_timeouts(root: Branch, gate: Gate) -> bool:
    async with asyncio.timeout(-1):  # noqa: ASYNC100 - the block ends before the timeout can fire
        # Without the timers hook, this hook still shows which handlers must be held back.
        return bool(gate.timers.pending) or gate.timers.has_missed_one


async def _has_as_completed(root: Branch, gate: Gate) -> bool:
    numbers = range(16)
    coroutines = [asyncio.sleep(0, number) for number in numbers]
    completed = [await future for future in asyncio.as_completed(coroutines)]
    done, _ = await asyncio.wait([asyncio.gather(asyncio.sleep(0, number)) for number in numbers])
    return completed == [future.result()[0] for future in done] == list(numbers)


class _Unstarted(ThreadPoolExecutor):
    """An executor that starts no thread."""

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        return Future()


async def _has_threads(root: Branch, gate: Gate) -> bool:
    future = root.run.loop.run_in_executor(_Unstarted(), int)
    is_noted = bool(root.run.running_threads)
    future.cancel()
    return is_noted


async def _has_semaphores(root: Branch, gate: Gate) -> bool:
    """Check that a semaphore's holder and waiter can be found, and that a permit can be lent."""
    semaphore, may_end = asyncio.Semaphore(), Join()

    async def use() -> None:
        async with semaphore:
            await may_end

    holder, waiter = asyncio.create_task(use()), asyncio.create_task(use())
    try:
        await asyncio.sleep(0)
        is_seen = awaited_lock(waiter) is semaphore and held_locks([holder]) == {id(semaphore)}
        is_lent = permits.advance_permit(waiter)
    finally:
        may_end.wake()
        await asyncio.gather(holder, waiter)
    await semaphore.acquire()
    return is_seen and is_lent and semaphore.locked()


async def _has_shield(root: Branch, gate: Gate) -> bool:
    async def wait() -> None:
        await asyncio.gather(asyncio.shield(may_end))

    may_end = Join()
    waiting = asyncio.create_task(wait())
    try:
        await asyncio.sleep(0)
        return root.run.state_of(waiting) is State.IDLE
    finally:
        may_end.wake()
        await waiting


async def _has_dropped_coroutines(root: Branch, gate: Gate) -> bool:
    dropped_coroutines.probe()  # type: ignore[unused-coroutine]
    return bool(root.run.dropped)


async def _has_anyio(root: Branch, gate: Gate) -> bool:
    """Check that an overdue scope sets a timer that can fire early, and that waits are recognised."""
    anyio: Any = sys.modules["anyio"]
    with anyio.move_on_after(-1) as scope:
        kinds = [timer.kind for timer in gate.timers.pending.values()]
    may_end = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(may_end.wait)
        await asyncio.sleep(0)
        states = [*map(root.run.state_of, getattr(group, "_tasks", ()))]
        may_end.set()
    return kinds == [ANYIO] and hasattr(scope, "_deadline") and states == [State.LOCK]


CHECKS: Final = {
    "tasks": _has_tasks,
    "callbacks": _has_callbacks,
    "timers": _has_timers,
    "timeouts": _has_timeouts,
    "as_completed": _has_as_completed,
    "threads": _has_threads,
    "semaphores": _has_semaphores,
    "shield": _has_shield,
    "await": _has_dropped_coroutines,
    "anyio": _has_anyio,
}
