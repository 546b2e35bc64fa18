"""The cases that need release 6: shielded steps, templates, places, and compensations of earlier attempts."""

from dataclasses import dataclass

from flowfabric import Task, Template
from flowfabric.contracts import ReadLockArgs
from tests.project.compat.cases.base import HALTED, Case, handler, same


class CancelledInShield(Case):
    left, is_late, end, effects = HALTED, True, "cancelled", ("room", "free room")

    @handler()
    async def main(self, task: Task) -> None:
        await task.on_rollback("free", self.do, f"free {await task.step('room', self.do, 'room')}")
        await task.with_options(shield=True).step("flight", self.halt)
        await task.wait_for_signal("never")

    async def resume(self):
        await self.run().cancel()


class EarlierCompensation(Case):
    end, effects = "cancelled", ("seat", "release seat")

    @handler(retries=1, backoff=0.01)
    async def main(self, task: Task) -> None:
        if task.attempt == 0:
            await task.on_rollback("release", self.do, f"release {await task.step('hold', self.do, 'seat')}")
            raise OSError("the first way is closed")
        await task.wait_for_signal("never")

    async def resume(self):
        await self.run().cancel()


@dataclass
class Job:
    customer: int
    name: str


class Places(Case):
    end, effects = "d", {"a", "b", "c", "d"}

    @handler(lock=Template("exports/{job.customer}/{region}"), places=2)
    async def main(self, task: Task, job: Job, region: str = "eu") -> str:
        if job.name in "ab":
            await task.wait_for_signal("go")
        return await task.step("export", self.do, job.name)

    async def begin(self):
        for name, state in (("a", "suspended"), ("b", "suspended"), ("c", "waiting")):
            await self.start(name, state, self.main, Job(7, name))
        await self.start("main", "waiting", self.main, Job(7, "d"))

    async def resume(self):
        lock = await self.ff.engine.execute(ReadLockArgs(namespace=self.ff.namespace, lock="exports/7/eu"))
        same("holders, places and waiters", (len(lock.holder_ids), lock.places, lock.waiting), (2, 2, 2))
        for name in "ab":
            await self.run(name).signal("go")

    async def verify(self):
        for name in "abc":
            await self.expect(name, name)
