"""The cases that need release 6: shielded steps, templates, places, and compensations of earlier attempts."""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass

import flowfabric
from flowfabric import FixedBackoff, SyncTask, Task, Template
from flowfabric.contracts import ReadLockArgs
from tests.project.compat.cases.base import HALTED, LATER, MONTH, Case, Untouched, handler, same, soon


class StoredRetention(Case):
    """A version that can store retention periods does, and any other works beside that record."""

    end = "done"

    @handler()
    async def main(self, task: Task) -> str:
        await task.wait_for_signal("go")
        return "done"

    async def store(self):
        if hasattr(self.ff, "set_retention"):
            status = await self.ff.set_retention(MONTH, failed_retention=math.inf)
            same("stored period", status.stored.retention_ms, MONTH * 1_000)

    async def leave(self):
        await self.store()

    async def resume(self):
        await self.store()
        await super().resume()


class CancelledInShield(Case):
    left, is_late, end, effects = HALTED, True, "cancelled", ("room", "free room")

    @handler()
    async def main(self, task: Task) -> None:
        await task.on_rollback("free", self.do, f"free {await task.step('room', self.do, 'room')}")
        await task.with_options(shield=True).step("flight", self.halt)
        await task.wait_for_signal("never")

    async def resume(self):
        await self.run().cancel()


class DeclaredSteps(Case):
    """A version with ``@step`` declares the steps, and any other uses ``task.step`` and ``on_rollback``."""

    end, effects = "cancelled", ("seat", "room", "car", "free car", "free room", "free seat")

    def book(self, what: str) -> str:
        if what == "taken":
            raise LookupError(what)
        return self.do(what)

    def free(self, booked: str, _what: str) -> None:
        self.do(f"free {booked}")

    def declared(self):
        return flowfabric.step(undo=flowfabric.step(self.free))(self.book)

    @handler(strict=True)
    def main(self, task: SyncTask) -> None:
        def reserve(what):
            if hasattr(flowfabric, "step"):
                self.declared()(what)
            else:
                task.on_rollback("free", self.free, task.step("book", self.book, what), what)

        for what in ("seat", "taken", "room"):
            with suppress(LookupError):
                reserve(what)
        task.wait_for_signal("go")
        reserve("car")
        task.wait_for_signal("never")

    async def resume(self):
        async def has_car():
            return len(await self.run().steps()) == 3

        await self.run().signal("go")
        await soon("the third booking", has_car, True)
        await self.run().cancel()


class DeclaredStepsInBranches(Case):
    end, effects = "cancelled", {"seat", "room", "free seat", "free room"}
    book, free, declared = DeclaredSteps.book, DeclaredSteps.free, DeclaredSteps.declared

    @handler(strict=True)
    async def main(self, task: Task) -> None:
        async def reserve(what):
            if hasattr(flowfabric, "step"):
                await task.step(self.declared(), what)
            else:
                await task.on_rollback("free", self.free, await task.step("book", self.book, what), what)

        await asyncio.gather(reserve("seat"), reserve("room"))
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


class RunNow(Untouched):
    """A version that has ``run_now`` ends the delay of a step's try. Otherwise the clock's jump does."""

    left, end, effects = "delayed", "pay", ("reserve", "pay")

    @handler()
    async def main(self, task: Task) -> str:
        await task.step("reserve", self.do, "reserve")
        patient = task.with_options(retries=1, backoff=FixedBackoff(delay_ms=LATER * 1_000))
        return await patient.step("pay", self.fail_at_first, "pay")

    @property
    def is_late(self):
        return not self._read("note hurried")

    async def leave(self):
        if hasattr(self.run(), "run_now"):
            await self.hurry()
            await self.keep("main", "waiting", self.run())

    async def resume(self):
        if hasattr(self.run(), "run_now") and self.is_late:
            await self.hurry()

    async def hurry(self):
        same("delays ended", await self.ff.runs(kind=self.main.kind).run_now(skip_sleep=True), 1)
        self.note("hurried", True)


class SkippedSleep(RunNow):
    left, end, effects = "suspended", "woken", ("woken",)

    @handler()
    async def main(self, task: Task) -> str:
        await task.race(task.wait_for_signal("never"), task.sleep(LATER))
        return await task.step("wake", self.do, "woken")


class Failing(Untouched):
    """The release ends a run that today's code has listed as failing, or today's code does."""

    left, is_late, end, effects = "delayed", True, "pay", ("pay",)

    @handler(retries=1, backoff=FixedBackoff(delay_ms=LATER * 1_000))
    async def main(self) -> str:
        return self.fail_at_first("pay")

    async def verify(self):
        if hasattr(self.run(), "run_now"):
            same("failing runs", await self.ff.runs(kind=self.main.kind, failing=True).count(), 0)
