"""Cancelling a generated handler inside ``try`` with ``finally``, in one of its steps or at its last wait."""

from dataclasses import replace

from tests.campaigns.reruns.sagas import ROLLBACKS, SagaTrial

IN_A_BLOCK = """
body = main
async def main(at):
    try:
        await task.sleep(1)
        await step('hold.')
        await body(at)
        await task.wait_for_signal('end')
    finally:
        await task.step('free', released.append, 'seat')
"""


class CleanupTrial(SagaTrial):
    """A trial whose block must run once, whether or not its steps have ``undo=``."""

    endings = ROLLBACKS

    def __init__(self, program, cache="off"):
        block = IN_A_BLOCK.replace("async ", "").replace("await ", "") if program.is_plain else IN_A_BLOCK
        super().__init__(replace(program, source=program.source + block), cache)
        self.program = replace(self.program, form=program.form)

    async def run_last_time(self, run):
        await self.sim.crash()
        await run.cancel()
        await self.sim.advance(3_600)

    async def judge(self, run):
        await super().judge(run)
        if self.released.count("seat") != 1:
            self.faults.append(f"the block ran {self.released.count('seat')} times")
