"""Debugging a generated handler's finished run: it ends in the same way, with the same values."""

from collections import Counter
from dataclasses import replace

from tests.campaigns.reruns.trial import Trial
from tests.support.recordings import debug_both_ways


class DebuggedTrial(Trial):
    """A trial whose run is debugged at its end. An undisturbed program fails in one of its steps instead."""

    def __init__(self, program, cache="off"):
        fails = program.disturbance == "nothing"
        super().__init__(replace(program, disturbance="retry") if fails else program, cache)
        self.counts = Counter()
        self.retries = 0 if fails else self.retries

    async def judge(self, run):
        view, effects = await run.view(), (self.begun, len(self.undone), len(self.released))
        self.counts[str(view.public_state)] += 1
        expected = {"completed": {"returned"}, "cancelled": {"wait"}, "failed": {"failed_step"}}
        for stop in await debug_both_ways(self.app(), self.sim, run):
            if stop.finding or stop.kind not in expected[view.public_state]:
                self.faults.append(
                    f"it is {view.public_state} {view.failure_step!r}, but debug ends with {stop}"
                )
        if effects != (self.begun, len(self.undone), len(self.released)):
            self.faults.append("debug has started a step or a compensation")
