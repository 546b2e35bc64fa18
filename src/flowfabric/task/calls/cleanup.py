"""Running a handler's clean-up blocks in the rollback of a run that was cancelled or has expired.

Once the re-run has reached the end of its journal:

1. The blocks that the handler is already in run to their ends.
2. The handler function is cancelled. As in any asyncio program, that reaches the branches that it awaits.
3. The other blocked branches are cancelled, outermost first, so that none is cancelled twice.

``journal.cleanup`` decides which calls are admitted meanwhile. They are recorded like any others, so a later
lease of the rollback repeats none of them.

If a worker has seen a clean-up call, the re-run gets time to reach its block, and has to make such a call.
"""

import asyncio
import time
from typing import Any, Final, cast

from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import Role, role_of
from flowfabric.reruns.awaits import Join, State
from flowfabric.reruns.branches import Branch
from flowfabric.reruns.lifetimes.cleanups import cleanup_place
lazy from flowfabric.task.journal.cleanup import RollbackCleanup
lazy from flowfabric.task.runtime import Runtime

PATIENCE_S: Final = 30.0
"""How long a cancelled handler with clean-up blocks may work between two calls, or to reach its block."""
GRACE_S: Final = 1.0
"""The same limit for any other handler, which may hang at the point where it was originally cancelled."""
BLOCK: Final = "finally"
"""The name under which a missed block is listed among the failed compensations."""
POLL_S: Final = 0.002
POLL_S_MAX: Final = 0.05


def is_on_its_way(runtime: Runtime, handler: asyncio.Task[None]) -> bool:
    """Return whether the re-run of a handler has yet to reach a recorded call, or a block that was seen."""
    cleanup, last = runtime.journal.cleanup, runtime.matcher.last_unreached(None)
    if cleanup is None:
        return False
    # The failure of a call that the stop has cancelled may be stored without its place in the order.
    if (last is not None and role_of(last) is not Role.FAILURE) or cleanup.unreached:
        return True
    return runtime.claim.has_seen_cleanup and not (
        handler.done() or (cleanup.has_arrived and cleanup_place(runtime.run))
    )


def _falls_short(runtime: Runtime, handler: asyncio.Task[None], raised: BaseException | None) -> bool:
    """Return whether a re-run has left out a recorded call, has failed by itself, or has run out of time."""
    return (
        runtime.matcher.last_unreached(None) is not None
        or (raised is not None and not runtime.journal.origin_of(raised)[0])
        or (is_on_its_way(runtime, handler) and runtime.run.has_busy_branches(at_locks=True))
    )


def _require_block(runtime: Runtime, raised: BaseException | None) -> Exception:
    """Hold back a strict or versioned rollback that has missed a clean-up block, or else return its error."""
    problem = (
        "the rollback has not reached a call that the handler makes in a finally block or a context manager"
    )
    if raised is not None:
        problem += f", because its re-run has raised {type(raised).__name__}"
    remedy = (
        "Restore the code, and let its path depend only on its input and the results of calls. "
        "Otherwise clean up by hand, and cancel the run without a rollback"
    )
    reason, journal = Rule.DETERMINISM.cited(problem, remedy), runtime.journal
    if journal.holds_misfits:
        otherwise = "the compensations run, the block does not, and the run ends as rollback_failed"
        runtime.leased.lease.hold_back(reason, if_waived="" if journal.version else otherwise)
    return LookupError(reason)


async def clean_up(runtime: Runtime, handler: asyncio.Task[None], raised: BaseException | None) -> None:
    """Cancel the re-run of a handler, which runs in the given task, and wait for its clean-up blocks.

    ``raised`` is the exception that has ended the re-run, if any.
    """
    journal, compensations = runtime.journal, runtime.journal.compensations
    cleanup, replay = journal.cleanup, compensations.replay
    assert cleanup is not None
    assert replay is not None
    compensations.pass_added, journal.repeats_failures = None, False
    journal.root_log.gate.close()
    # A re-run that gets further than the handler did may rightly leave the block without a call.
    is_owed = runtime.claim.has_seen_cleanup and _falls_short(runtime, handler, raised)
    if cleanup.begin():
        await _until_at_rest(runtime, cleanup, [handler], has_blocks=True)
    has_blocks = bool(cleanup_place(runtime.run))
    replay.is_stopped = True
    # A sync handler's task only waits for its thread, whose current call has a task of its own.
    is_sync = journal.handler is not None and not journal.handler.is_async
    done_with: set[asyncio.Task[Any]] = {handler} if is_sync else set()
    cancelled = [handler]
    while True:
        branches = cast("dict[asyncio.Task[Any], Branch]", runtime.run.own_branches())
        depths = {
            task: len(list(branches[task].lineage()))
            for task in replay.tasks.keys() - done_with
            if task in branches and not task.cancelling() and task not in cleanup.abandoned
        }
        outermost = min(depths.values(), default=0)
        for task in filter(depths.__contains__, list(replay.tasks)):
            if depths[task] == outermost:
                task.cancel()
                done_with.add(task)
                cancelled.append(task)
        await _until_at_rest(runtime, cleanup, cancelled, has_blocks=has_blocks)
        if not depths:
            break
    for task in cleanup.abandoned:
        replay.tasks.pop(task, None)
    cleanup.end()
    if not cleanup.abandoned:
        journal.cleanup = None
    compensations.cleanup_failures = [(name, one) for name, one in cleanup.errors if _is_uncaught(one)]
    if is_owed and not cleanup.has_calls:
        compensations.cleanup_failures = [(BLOCK, _require_block(runtime, raised))]


async def _until_at_rest(
    runtime: Runtime, cleanup: RollbackCleanup, tasks: list[asyncio.Task[Any]], *, has_blocks: bool
) -> None:
    """Wait until no clean-up call is open, and the handler has ended, is blocked or has taken too long."""
    run, since, pause_s, rests = runtime.run, time.monotonic(), POLL_S, 0
    # A single look may fall between the end of a branch and the wake-up of its group.
    while rests < 2:  # noqa: PLR2004
        # A wait in a block suspends the run only while this task is idle too.
        pause = Join()
        run.loop.call_later(pause_s, pause.wake)
        await pause
        if cleanup.open_calls:
            since, rests, pause_s = time.monotonic(), 0, min(2 * pause_s, POLL_S_MAX)
            continue
        is_late = time.monotonic() - since > (PATIENCE_S if cleanup.has_calls or has_blocks else GRACE_S)
        is_busy = run.has_busy_steps() or any(
            run.state_of(task) not in (State.IDLE, State.LOCK)
            for task in run.own_branches()
            if task in tasks or task.cancelling() or cleanup.is_begun_in_block(task)
        )
        rests, pause_s = 0 if is_busy and not is_late else rests + 1, POLL_S


def _is_uncaught(error: Exception) -> bool:
    """Return whether an error has ended its branch, which may be a member of a group that ignores it."""
    traceback = error.__traceback__
    return traceback is None or str(traceback.tb_frame.f_globals.get("__name__")).startswith("flowfabric.")
