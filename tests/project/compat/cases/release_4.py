"""The cases that need release 4: retries after a clean-up, escaped names, and reservations around a wait."""

from flowfabric import Task
from tests.project.compat.cases.base import HALTED, LATER, Case, Untouched, handler, same


class RetryAfterCleanUp(Untouched):
    left, is_late = "delayed", True
    end, effects = ["started", "charge", "done"], ("started", "failed", "charge", "done")

    @handler(retries=1, backoff=LATER)
    async def main(self, task: Task) -> list:
        started = await task.step("notify", self.do, "started")
        try:
            charged = await task.step("charge", self.fail_at_first, "charge")
        except OSError:
            await task.step("notify", self.do, "failed")
            raise
        return [started, charged, await task.step("notify", self.do, "done")]


class RetriedLoop(Case):
    """A retry that has passed the failed item, and waits."""

    end, effects = ["a", "mark a", "b", "mark b"], ("a", "mark a", "mark b", "b")

    @handler(retries=1, backoff=0.01)
    async def main(self, task: Task) -> list:
        def work(item: str) -> str:
            if item == "b" and task.attempt == 0:
                raise OSError("out of order")
            return self.do(item)

        results = []
        for item in "ab":
            try:
                results.append(await task.step("work", work, item))
            finally:
                results.append(await task.step("mark", self.do, f"mark {item}"))
        await task.wait_for_signal("go")
        return results


class EscapedNames(Case):
    """Steps whose names look like those of the engine's own entries."""

    effects = end = ["charge[0] failed", "map[0]/1 > do", "note 'phase'", "ff.submit", "long " * 25]

    @handler()
    async def main(self, task: Task) -> list:
        results = [await task.step(name, self.do, name) for name in self.end]
        await task.wait_for_signal("go")
        return results


class StepKeys(Untouched):
    left, is_late, end = HALTED, True, True

    @handler()
    async def main(self, task: Task) -> bool:
        async def pay() -> bool:
            recorded = await task.step("key", str, task.step_key)
            await self.halt()
            return recorded == task.step_key

        return await task.step("pay", pay)


class WaitInReservation(Case):
    effects = ("first", "second")

    @handler(budgets=["around"])
    async def main(self, task: Task) -> None:
        async with task.reserve(tokens=600) as spent:
            await task.step("pay", self.do, "first")
            await task.wait_for_signal("go")
            await task.step("pay", self.do, "second")
            spent.settle(tokens=300)

    async def begin(self):
        await self.ff.create_budget("around", hard={"tokens": 1_000})
        await super().begin()

    async def verify(self):
        same("usage", (await self.ff.budget("around").status()).usage, {"tokens": 300})


class CorrectedInput(Case):
    left, input, end, effects = "failed", "x", 7, ("number",)

    @handler()
    async def main(self, task: Task, text: str) -> int:
        await task.step("number", self.do, "number")
        return await task.step("parse", int, text)

    async def resume(self):
        await self.run().replay(keep_journal=True, input="7")
