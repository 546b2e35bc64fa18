"""The shielded steps that are running under a lease, for which a cancellation or the deadline waits.

- The store hears of each shielded try before it starts, and refuses it if the run is ending.
- While one runs, the lease is renewed even if a rollback is pending; see ``pending_stop``.
- A try loses its shield while all of it waits, or if it needs a lock that a blocked branch holds.
"""

import math
from itertools import islice
from typing import Final

from flowfabric.contracts.steps import RUNNING_STEPS_MAX
from flowfabric.core.journal.roles import JournalKey
from flowfabric.reruns.awaits import State, awaited_lock, held_locks
from flowfabric.reruns.branches import BranchingRun, Try, current_tries

CHECK_S: Final = 0.1
"""How often the steps are checked for waits, while other code is blocked behind them."""


class Shields:
    """The shielded steps of one lease. An instance is true while one of them is running.

    Attributes:
        starting: the steps that wait for the store's consent. A renewal must not erase their names there.
    """

    _checked_at = -math.inf
    _were_waiting = False

    def __init__(self, run: BranchingRun) -> None:
        self._running: dict[JournalKey, Try] = {}
        self.starting: list[JournalKey] = []
        self._run = run

    def __bool__(self) -> bool:
        return bool(self._running)

    @property
    def keys(self) -> tuple[JournalKey, ...]:
        """The journal keys of the oldest running and starting steps. The watchdog's thread reads it too."""
        return tuple(islice([*self._running.copy(), *self.starting], RUNNING_STEPS_MAX))

    @property
    def cover_caller(self) -> bool:
        """Whether the calling code is inside a running shielded step."""
        return any(one.journal_key in self._running for one in current_tries())

    @property
    def outlast_handler(self) -> bool:
        """Whether it is inside one with ``undo=``, whose try is finished even if the handler has failed."""
        return any(one.outlasts_caller and one.journal_key in self._running for one in current_tries())

    def add(self, step: Try) -> None:
        """Note that a try is starting, or continues after a wait."""
        if not step.has_ended:  # Another of its branches may have ended it while the store was asked.
            self._running[step.journal_key] = step

    def remove(self, journal_key: JournalKey) -> None:
        """Note that a step is recorded, has failed or waits."""
        self._running.pop(journal_key, None)

    def uncover_caller(self) -> None:
        """Remove the steps around the calling code, which is about to wait."""
        for one in current_tries():
            self.remove(one.journal_key)

    def remove_waiting(self) -> None:
        """Remove the steps once none can go on, because the code that they wait for is blocked too."""
        run = self._run
        if run.loop.time() < self._checked_at + CHECK_S:
            return
        idle = {task for task in (run.task, *run.own_branches()) if run.state_of(task) is State.IDLE}
        held = held_locks(idle)
        steps = {step: step.shielded_task for step in self._running.values() if step.shielded_task}
        at_locks = {task for task in steps.values() if not task.done() and id(awaited_lock(task)) in held}
        are_waiting = all(
            task in at_locks
            or (step.open_waits and run.state_of(task) is State.IDLE and not run.has_busy_steps(within=step))
            for step, task in steps.items()
        )
        # A single look may fall between the end of a branch and the wake-up of its group.
        if are_waiting and self._were_waiting:
            for task in at_locks - {run.task}:
                task.cancel()  # It would get the lock when its holder unwinds, and then work unshielded.
            for step in steps:
                self.remove(step.journal_key)
        self._checked_at, self._were_waiting = run.loop.time(), are_waiting
