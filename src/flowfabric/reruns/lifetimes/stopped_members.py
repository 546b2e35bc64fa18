"""Telling the clean-up code of a group's member from the code that the group's stop ends.

Code cleans up if it is in a ``finally`` block or the exit of a context manager, if it handles a cancellation,
or if such code has started its branch. It is then *spared* the stop of the members around that block, but
not that of a group which it starts itself. A call's stack is read only once its member is stopped.
"""

import asyncio
import sys
from collections.abc import Generator
from typing import Any

from flowfabric.reruns.branches import Branch, CancelScope
from flowfabric.reruns.lifetimes.blocks import (
    frames_by_step,
    frames_of_thread,
    is_in_block,
    is_unwinding,
    own_frames,
)
from flowfabric.reruns.lifetimes.cleanups import has_block_ahead
from flowfabric.util.blocks import transparent_context


def spared_now(branch: Branch) -> tuple[CancelScope, ...]:
    """Return the value of ``Branch.spared`` for a call or a branch that this branch is starting."""
    members = [scope for scope in branch.cancel_scopes if scope.runs_cleanup]
    if not members:
        return ()
    if branch.calling_thread is not None:
        handled, frames = branch.exception, frames_of_thread(branch.calling_thread)
    else:
        handled, frames = sys.exception(), own_frames(sys._getframe())  # noqa: SLF001 - it is documented
        if handled is branch.exception:
            handled = None  # A task that starts eagerly sees the exception of its parent.
    return tuple(members) if is_unwinding(handled) or is_in_block(frames) else branch.spared


def spared_while_blocked(branch: Branch, task: asyncio.Task[Any]) -> tuple[CancelScope, ...]:
    """Return the same for the branch's open call, which runs in this asyncio task."""
    thread = branch.calling_thread
    # The stack may begin outside the steps around the call, and go on into the call's own step.
    nested = sum(one.calling_thread == thread if thread else one.caller is task for one in branch.lineage())
    frames = (frame for part in frames_by_step(thread or task)[: nested or 1] for frame in part)
    if is_in_block(frames) or (thread and is_unwinding(branch.exception)):
        return tuple(scope for scope in branch.cancel_scopes if scope.runs_cleanup)
    return branch.spared


def may_clean_up(branch: Branch) -> bool:
    """Return whether the thread of a stopped branch, or of a member inside it, has a block ahead.

    A step that is at work is not searched, because the libraries that it calls are always in some block.
    """
    run = branch.run
    is_awaited = any(scope.is_awaited and scope not in branch.spared for scope in branch.cancel_scopes)
    if not (is_awaited and branch in run.threads):
        return False
    for inner in [one for one in run.threads if isinstance(one, Branch) and branch in one.lineage()]:
        parts = frames_by_step(inner.caller) if isinstance(inner.caller, int) else []
        for part in parts if run.waiting[inner.caller] else parts[: inner.is_member]:
            if any(map(has_block_ahead, part)):
                return True
    return False


@transparent_context
def shielded_from_anyio() -> Generator[None]:
    """Keep a cancelled AnyIO scope from cancelling the block again in every iteration of the event loop."""
    if "anyio._backends._asyncio" not in sys.modules:
        yield
        return
    with sys.modules["anyio"].CancelScope(shield=True):
        yield
