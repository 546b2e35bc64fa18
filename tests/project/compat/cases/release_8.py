"""The cases that need release 8: tenants, limits in a window, hold-backs, and retries after ``finally``."""

from flowfabric import FixedBackoff, SyncTask, Task
from tests.project.compat.cases.base import HALTED, LATER, Case, Untouched, handler, same, soon
from tests.project.compat.cases.release_5 import HeldBack

PATIENT = {"retries": 1, "backoff": FixedBackoff(delay_ms=LATER * 1_000)}


class Tenants(Case):
    """A large tenant's backlog and a small tenant's run wait for the one place of a quota."""

    is_late, end = True, "small"
    effects = {"holder", "small", *(f"large {number}" for number in range(8))}

    @handler(quota="Tenants")
    async def main(self, task: Task, name: str) -> str:
        if name == "holder":
            await self.halt()
        return await task.step("work", self.do, name)

    async def begin(self):
        await self.ff.create_quota("Tenants", max_concurrent=1)
        await self.start("holder", HALTED, self.main, "holder", tenant="large")
        await self.ff.submit_many(self.main, [f"large {number}" for number in range(8)], tenant="large")
        self.note("main", (await self.ff.submit(self.main, "small", tenant="small")).execution_id)

    async def resume(self):
        for tenant, count in (("large", 9), ("small", 1)):
            same(f"runs of {tenant}", await self.ff.runs(kind=self.main.kind, tenant=tenant).count(), count)

    async def verify(self):
        await self.count(self.main, "completed", 10)
        # After the holder, every second start is a turn of one of the two tenants.
        same("the small tenant has its turn", "small" in self.effects_so_far()[:5], True)


class FullWindow(Untouched):
    """A budget's window is full, so the third call has to wait until the first two have left it."""

    left, is_late, end, effects = "rate_limited", True, "c", ("a", "b", "c")

    async def call(self, task: Task, name: str) -> str:
        async with task.reserve(requests=1):
            return self.do(name)

    @handler(budgets=["FullWindow"])
    async def main(self, task: Task, name: str) -> str:
        return await task.step("call", self.call, task, name)

    async def begin(self):
        await self.ff.create_budget("FullWindow", hard={"requests": 2}, per=LATER)
        for name in "ab":
            await self.start(name, "completed", self.main, name)
        await self.start("main", self.left, self.main, "c")

    async def usage(self):
        return (await self.ff.budget("FullWindow").status()).usage

    async def resume(self):
        same("the window's usage", await self.usage(), {"requests": 2})

    async def verify(self):
        await soon("the window's usage", self.usage, {"requests": 1})


class RenamedStep(HeldBack):
    """A bad deployment has renamed a recorded step. The next deployment restores its name."""

    @handler(resident=False)
    async def main(self, task: Task) -> list:
        is_renamed = self.is_first and self.effects_so_far()
        first = await task.step("renamed" if is_renamed else "first", self.do, "first")
        await task.wait_for_signal("go")
        return [first, await task.step("last", self.do, "last")]

    async def resume(self):
        pass


class MissingAwait(HeldBack):
    """A step is never awaited. The next deployment adds the ``await``."""

    @handler(resident=False)
    async def main(self, task: Task) -> list:
        first = await task.step("first", self.do, "first")
        await task.wait_for_signal("go")
        last = task.step("last", self.do, "last")
        return [first, "last" if self.is_first else await last]

    async def resume(self):
        pass


class RetryAfterFinally(Untouched):
    """The retry runs the failed step again, and reuses the record of the step in ``finally``."""

    left, is_late, end, effects = "delayed", True, "pay", ("open", "close", "pay", "ship")

    @handler(**PATIENT)
    async def main(self, task: Task) -> str:
        await task.step("open", self.do, "open")
        try:
            paid = await task.step("pay", self.fail_at_first, "pay")
        finally:
            await task.step("close", self.do, "close")
        await task.step("ship", self.do, "ship")
        return paid


class RetryAfterFinallyWithOutcome(Untouched):
    """The step in ``finally`` gets another value in the retry, so it runs again."""

    left, is_late, end, effects = "delayed", True, "pay", ("report nothing", "pay", "report pay")

    @handler(**PATIENT)
    def main(self, task: SyncTask) -> str:
        paid = "nothing"
        try:
            paid = task.step("pay", self.fail_at_first, "pay")
        finally:
            task.step("report", self.do, f"report {paid}")
        return paid
