"""Ending a generated handler whose steps all have ``undo=``: by a rollback at any step, or by completing."""

import asyncio
import contextvars
import random
from collections import Counter
from dataclasses import replace

from tests.campaigns.reruns.trial import Trial

ROLLBACKS = ("cancelled at its end", "cancelled in a step", "failed in a step")
FATES = {0: "stayed", 1: "were undone"}


class SagaTrial(Trial):
    """A trial with one of ``endings``. A run that is cancelled in a step meets its disturbance too."""

    endings = (*ROLLBACKS, "completed", "completed")

    def __init__(self, program, cache="off"):
        chance = random.Random(f"{program.seed} saga")
        self.ending, self.cancelled_at = chance.choice(self.endings), chance.randint(1, program.at_step + 2)
        fails = self.ending == "failed in a step"
        disturbance = "retry" if fails else program.disturbance
        is_rolled_back = self.ending != "completed"
        program = replace(program, form="undo", is_rolled_back=is_rolled_back, disturbance=disturbance)
        super().__init__(program, cache)
        self.retries = 0 if fails else self.retries
        self.counts, self.cancelling = Counter(), None

    def __str__(self):
        return f"{super().__str__()}{self.ending}, or in step {self.cancelled_at}\n"

    async def disturb(self, run):
        self.run, self.outside = run, contextvars.copy_context()
        await super().disturb(run)
        if self.cancelling is not None:
            await self.cancelling
            await self.sim.advance(3_600)

    def step_begins(self, number):
        def cancel():
            self.cancelling = asyncio.create_task(self.run.cancel())

        if self.ending == "cancelled in a step" and number == self.cancelled_at:
            self.loop.call_soon_threadsafe(cancel, context=self.outside)

    async def compare_with_plain_asyncio(self):
        """A run that is stopped on its way has other values."""

    def has_failed_in_cleanup(self, view):
        """Return whether the outage struck a cancelled run's ``finally`` step, which fails the rollback."""
        return (
            self.cancelling is not None
            and (self.outage_at or "").endswith("finally.")
            and "could not run 'work' (1 sub" in view.failure_reason
            and "Outage" in view.failure_reason
        )

    async def judge(self, run):
        view = await run.view()
        states = ("cancelled", "failed") if self.program.is_rolled_back else ("completed",)
        is_unexcused = view.failure_category == "rollback_failed" and not self.has_failed_in_cleanup(view)
        if view.public_state not in states or is_unexcused:
            self.faults.append(f"it is {view.public_state}: {view.failure_reason or await run.explain()}")
        await self.judge_effects(run, is_rolled_back=self.program.is_rolled_back)
        self.counts[f"runs {view.public_state}"] += 1
        self.counts[f"undone tries whose result a {view.public_state} run never got"] += sum(
            undone == 1 and effect.split("#")[0] not in self.returned
            for effect, undone in self.effects.items()
        )
        self.counts.update(f"tries that {FATES.get(one, one)}" for one in self.effects.values())
