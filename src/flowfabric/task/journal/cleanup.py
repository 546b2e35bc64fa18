"""The calls that clean-up blocks may make in the re-run of a run that was cancelled or has expired.

That re-run starts no new call, except for a *clean-up call*: one that is made in a ``finally`` block, in the
exit of a context manager or while a cancellation is handled, or in a branch that such code has started. For
its duration, the branch is in the cancel scope of the compensations.

The re-run also calls the functions of the steps that were waiting inside such blocks, and blocks them at the
same waits, even if those have ended since: the code after a wait may have effects.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Iterable
from types import CodeType
from typing import Any, Final, Protocol
from weakref import WeakSet

from flowfabric.contracts.journal import FORMAT_7
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import WAITING_CALLS_MAX
from flowfabric.core.journal.order import key_digest
from flowfabric.core.journal.roles import JournalKey, unescape
from flowfabric.reruns.awaits import Join
from flowfabric.reruns.branches import Branch, BranchingRun, CancelScope, CoroutineWrapper, Try, step_path
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.lifetimes.blocks import is_in_block, is_unwinding, own_frames
from flowfabric.reruns.lifetimes.cleanups import has_cleanup_in_steps
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.task.journal.compensations import Compensations, park
from flowfabric.task.leases.lease import SWALLOWED_MAX

type Site = tuple[tuple[CodeType, int], ...]
"""The lines from which a call is made."""

_abandoned: Final[list[object]] = []
"""The coroutines that swallow every exception. The garbage collector would resume them by closing them."""


class Call(Protocol):
    """The part of ``JournalCall`` that this module uses."""

    branch: Branch
    task: asyncio.Task[Any]
    key: str
    is_optional: bool
    is_step: bool
    error: BaseException | None

    def stop_looking(self) -> None:
        """Let the gate deliver other events, because this call is about to block."""


def waiting_calls(calls: Iterable[Call], claim: ClaimedWork) -> tuple[int, ...]:
    """Return the digests of those waiting calls whose steps may clean up, and of these steps.

    A step that waits for its next try or a budget is left out, because a re-run blocks it anyway.
    """
    digests: dict[int, None] = {}
    for call in calls if claim.journal_format >= FORMAT_7 and claim.rollback is None else ():
        if has_cleanup_in_steps(call.branch):
            # A wait comes before its steps, so that the limit leaves no step without its wait.
            keys = [] if call.is_step else [call.key]
            keys += (step_path(*one.journal_key) for one in call.branch.cancel_scopes if isinstance(one, Try))
            digests |= dict.fromkeys(map(key_digest, keys))
    return tuple(digests)[:WAITING_CALLS_MAX]


class RollbackCleanup:
    """The clean-up calls of one re-run.

    Attributes:
        open_calls: the admitted calls that have not ended, each with its branch's scopes from before.
        errors: the names and the errors of those that have failed.
        has_calls: whether any call has been admitted.
        has_arrived: whether the re-run has made a new call, so that a branch is at the end of its journal.
        abandoned: the asyncio tasks that are blocked for good, because they have swallowed every refusal.
        unreached: the digests in the claim's ``waiting_calls`` that the re-run has yet to reach.
    """

    has_calls = has_arrived = False

    def __init__(self, compensations: Compensations, run: BranchingRun) -> None:
        replay, undoing = compensations.replay, compensations.undoing
        assert replay is not None
        assert undoing is not None
        self._replay, self._undoing, self._run = replay, undoing, run
        self.open_calls: dict[Call, tuple[tuple[CancelScope, ...], int]] = {}
        self.errors: list[tuple[str, Exception]] = []
        self.abandoned: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.unreached = set(compensations.waiting_calls)
        self._gates: list[Gate] = []
        self._has_begun = False
        self._waiting: list[Join] = []
        self._begun_in_blocks: dict[Branch, Site] = {}
        self._refused = Counter[str]()
        """By a branch's path, the number of its other calls since the cancellation."""
        self._refused_before: dict[tuple[str, Site], int] = {}
        """That number at the first clean-up call from each site."""
        run.on_branch = self._note_branch

    def begin(self) -> bool:
        """Admit clean-up calls from now on, and return whether any were blocked until now."""
        self._has_begun = True
        for gate in self._gates:
            gate.close()
        for waiting in self._waiting:
            waiting.wake()
        return bool(self._waiting)

    def reenters(self, call: Call, journal_key: JournalKey) -> bool:
        """Return whether a step without a result was waiting, so that its function is called to clean up.

        A step that is itself clean-up runs to its end instead.
        """
        is_waiting = self._reach(step_path(*journal_key)) and not self._has_begun
        return is_waiting and not call.branch.is_stopped and self._site_of(call.branch) is None

    def add_gate(self, gate: Gate) -> None:
        """Treat the gate of such a step like the handler's: no timeout fires in it until ``begin``."""
        gate.timers.fires_timeouts = False
        self._gates.append(gate)

    def is_cleanup(self, branch: Branch) -> bool:
        """Return whether the calling code, which runs in this branch, is clean-up."""
        return self._site_of(branch) is not None

    def is_begun_in_block(self, task: asyncio.Task[Any]) -> bool:
        """Return whether clean-up code has started an asyncio task."""
        return self._run.own_branches().get(task) in self._begun_in_blocks

    def end(self) -> None:
        """Stop following the handler's branches."""
        self._run.on_branch = None

    async def enter(self, call: Call) -> None:
        """Admit a call that the handler has just made, if it is a clean-up call. Block a step's last wait.

        Raises:
            LeaseLostInterrupt: the branch has swallowed too many cancellations.
        """
        branch = call.branch
        if branch.is_in_step and self._reach(call.key):
            await self.until_admitted(call)
            if self._undoing not in branch.cancel_scopes:
                await park(self._replay, Join())
        if not self._has_begun or self._undoing in branch.cancel_scopes or self._admit(call):
            return
        if self._replay.is_stopped and not call.is_optional:
            self._refused[branch.path] += 1
            if self._refused[branch.path] > 2 * SWALLOWED_MAX:
                await self._abandon(call)
            if self._refused[branch.path] > SWALLOWED_MAX:
                raise LeaseLostInterrupt("the handler keeps making calls although it is cancelled")

    async def until_admitted(self, call: Call) -> None:
        """Block a new clean-up call until ``begin``. Return at once for any other call."""
        self.has_arrived |= not (call.is_optional or self._has_begun)
        if self._undoing in call.branch.cancel_scopes or self._site_of(call.branch) is None:
            return
        if not self._has_begun:
            call.stop_looking()
            self._waiting.append(Join())
            await self._waiting[-1]
        self._admit(call)

    def leave(self, call: Call, journal_key: JournalKey | None) -> None:
        """Return the branch of an admitted call to its own scopes."""
        if (before := self.open_calls.pop(call, None)) is not None:
            call.branch.cancel_scopes, call.branch.outlasted = before
            if isinstance(call.error, Exception):
                self.errors.append((unescape(journal_key[0]) if journal_key else call.key, call.error))

    def _reach(self, key: str) -> bool:
        """Return whether the run was suspended in the call with this key, which the re-run has just made."""
        digest = key_digest(key)
        is_listed = digest in self.unreached
        self.unreached.discard(digest)
        return is_listed

    async def _abandon(self, call: Call) -> None:
        """End a branch's asyncio task without resuming its code. A thread stays blocked instead."""
        self.abandoned.add(call.task)
        wrapper: Any = call.task.get_coro()
        while isinstance(wrapper, CoroutineWrapper) and isinstance(wrapper.wrapped, CoroutineWrapper):
            wrapper = wrapper.wrapped
        if call.branch.calling_thread is None and isinstance(wrapper, CoroutineWrapper):
            _abandoned.append(wrapper.wrapped)
            wrapper.wrapped = asyncio.sleep(0)
            call.task.cancel()
        await Join()

    def _admit(self, call: Call) -> bool:
        branch = call.branch
        scopes, site = branch.cancel_scopes, self._site_of(branch)
        if site is None or branch.has_lost or (branch.is_stopped and not self._replay.is_stopped):
            return False
        # A loop that swallows the cancellation enters its block again, although nothing new has happened.
        refused = self._refused[branch.path]
        if self._refused_before.setdefault((branch.path, site), refused) != refused:
            return False
        self.open_calls[call], self.has_calls = (scopes, branch.outlasted), True
        branch.cancel_scopes, branch.outlasted = (*scopes, self._undoing), len(scopes)
        return True

    def _note_branch(self, branch: Branch) -> None:
        parent = branch.begun_by
        is_in_cleanup_step = branch.is_in_step and self._undoing in branch.cancel_scopes
        if parent is not None and not is_in_cleanup_step and (site := self._site_of(parent)) is not None:
            self._begun_in_blocks[branch] = site

    def _site_of(self, branch: Branch) -> Site | None:
        """Return the site of the calling code, which runs in this branch, or None unless it is clean-up."""
        frames, outer = list(own_frames(sys._getframe())), self._begun_in_blocks.get(branch)  # noqa: SLF001 - it is documented
        if outer is None and not (is_in_block(frames) or is_unwinding(sys.exception())):
            return None
        return (*((frame.f_code, frame.f_lineno) for frame in frames), *(outer or ()))
