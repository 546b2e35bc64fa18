"""Cancelling a generated handler inside ``try`` with ``finally``, in one of its steps or at its last wait.

The handler may also be, or run beside, a branch with such a block that its group stops.
"""

import random
from dataclasses import replace

from tests.campaigns.reruns.sagas import ROLLBACKS, SagaTrial

IN_A_BLOCK = """
body = main
async def seated(name, function, *arguments):
    try:
        acquired.add(name)
        await function(*arguments)
    finally:
        await task.step('free', released.append, name)
async def offer():
    await seated('loser', task.wait_for_signal, 'end')
async def rival(at):
    await task.sleep(hours(at) - 3600)
    await step('rival.')
async def failing(at):
    await rival(at)
    await step('refusal.', fails='plain')
async def main(at):
    try:
        await task.sleep(1)
        await step('hold.')
        PLACE
    finally:
        await task.step('free', released.append, 'seat')
"""
PLACES = {
    "alone": """
        await body(at)
        await task.wait_for_signal('end')""",
    "beside a loser": """
        await task.race(<seated('loser', task.sleep, 10**7)>, <body(at)>, fail_fast=True)
        await task.wait_for_signal('end')""",
    "in a race": """
        await task.race(<seated('loser', body, at)>, <rival(at)>, fail_fast=True)
        await task.wait_for_signal('end')""",
    "in nested groups": """
        async def inner():
            await task.gather(<seated('inner', body, at)>, <seated('sleeper', task.sleep, 10**7)>)
        await task.race(<seated('loser', inner)>, <rival(at)>, fail_fast=True)
        await task.wait_for_signal('end')""",
    "in a gather that fails": """
        try:
            await task.gather(<seated('loser', body, at)>, <failing(at)>)
        except ValueError:
            pass
        await task.wait_for_signal('end')""",
    "before a waiting step": """
        await body(at)
        await task.step('offer', offer)""",
}
"""The places of the generated code. A branch stands between ``<`` and ``>``."""


class CleanupTrial(SagaTrial):
    """A trial whose blocks must run once, whether or not its steps have ``undo=``."""

    endings = ROLLBACKS

    def __init__(self, program, cache="off", place=None):
        place = place or random.Random(f"{program.seed} place").choice(["alone", *PLACES])
        block = IN_A_BLOCK.replace("PLACE", PLACES[place].strip())
        block = block.replace("<", "lambda: " if program.is_plain else "").replace(">", "")
        block = block.replace("async ", "").replace("await ", "") if program.is_plain else block
        super().__init__(replace(program, source=program.source + block), cache)
        self.program = replace(self.program, form=program.form)
        self.may_repeat = set()

    def lose_worker(self):
        super().lose_worker()
        self.may_repeat.update(self.released[-2:])  # Their records may be lost.

    async def run_last_time(self, run):
        await self.sim.crash()
        await run.cancel()
        await self.sim.advance(3_600)

    async def judge(self, run):
        await super().judge(run)
        for name in sorted({"seat"} | (self.acquired & {"loser", "inner", "sleeper"})):
            if (count := self.released.count(name)) != 1 and not (count == 2 and name in self.may_repeat):
                self.faults.append(f"the block of the {name} ran {count} times")
            self.counts["blocks of branches and steps"] += name != "seat"
