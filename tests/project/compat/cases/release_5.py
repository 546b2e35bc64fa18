"""The cases that need release 5: clean-up at every end, restarts, requests, deadlines and strictness."""

import inspect
import math
import uuid
from contextlib import suppress

from flowfabric import FlowFabric, Task
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.errors import ExecutionNotEligible
from tests.project.compat.cases.base import HALTED, LATER, Case, Untouched, handler, same, soon

STAY = {"stay": 1} if "stay" in inspect.signature(FlowFabric.handler).parameters else {}
PER_WORKER = {"per_worker": 1} if "per_worker" in inspect.signature(FlowFabric.handler).parameters else {}


class KilledInCleanUp(Untouched):
    left, is_late, end, effects = HALTED, True, "room", ("room", "free", "close", "record completed")

    @handler(lock="clean")
    async def main(self, task: Task) -> str:
        async def close() -> None:
            await self.halt()
            self.do("close")

        await task.on_end("record", lambda: self.do(f"record {task.ending.state}"))
        room = await task.step("book", self.do, "room")
        await task.on_end("close", close)
        await task.on_end("free", self.do, "free")
        await task.set_state("clean")
        return room

    async def verify(self):
        await soon("the state", lambda: self.ff.state("clean"), "clean")


class Restarted(Case):
    input, end, effects = [], ["one", "two"], ("open 0", "open 1", "open 2")

    @handler()
    async def main(self, task: Task, lines: list[str]) -> list[str]:
        await task.step("open", self.do, f"open {len(lines)}")
        await task.note(round=len(lines))
        line = (await task.wait_for_signal("line", payload_type=str)).payload
        return lines if line == "bye" else await task.restart([*lines, line])

    async def begin(self):
        await super().begin()
        await self.run().signal("line", "one")
        await soon("notes", self.run().notes, {"round": 1})

    async def resume(self):
        for line in ("two", "bye"):
            await self.run().signal("line", line)


class Requests(Case):
    @handler()
    async def main(self, task: Task) -> None:
        for _ in range(2):
            request = await task.wait_for_signal("ask", payload_type=str)
            if request.payload == "slow":
                await task.note(is_thinking=True)
                await task.wait_for_signal("go")
            await task.reply(request, request.payload.upper())

    def ask(self, word, timeout=60):
        return self.run().ask("ask", word, idempotency_key=word, timeout=timeout)

    async def begin(self):
        await super().begin()
        await self.ask("quick")
        with suppress(TimeoutError):
            await self.ask("slow", timeout=0.5)
        await soon("notes", self.run().notes, {"is_thinking": True})

    async def verify(self):
        same("replies", [await self.ask(word) for word in ("quick", "slow")], ["QUICK", "SLOW"])


class StepDeadline(Untouched):
    left, is_late, end, effects = "delayed", True, "gave up", ("gave up",)

    @handler()
    async def main(self, task: Task) -> str:
        patient = task.with_options(retries=math.inf, backoff=0.9 * LATER, deadline=LATER)
        try:
            return await patient.step("dial", self.fail_at_first, "dial")
        except TimeoutError:
            return await task.step("give up", self.do, "gave up")


class KilledAfterShortSleeps(Untouched):
    left, is_late, end, effects = HALTED, True, "ready", ("poll 0", "poll 1", "poll 2", "poll 3")

    @handler(**STAY)
    async def main(self, task: Task) -> str:
        for number in range(4):
            if number == 2:
                await task.step("halt", self.halt)
            await task.step("poll", self.do, f"poll {number}")
            await task.sleep(0.05)
        return "ready"


class OnePerWorker(Case):
    input, end, effects = "", ["a", "b", "c"], ("a", "b", "c")

    @handler(**PER_WORKER)
    async def main(self, task: Task, name: str = "") -> list[str] | str:
        if name:
            return await task.step("export", self.do, name)
        await task.wait_for_signal("go")
        return [await task.call(self.main, one) for one in "abc"]


class HeldBack(Case):
    end, effects = ["first", "last"], ("first", "last")

    def register(self, name, **options):
        # The apps of the first releases with this case are strict, and their handlers have no such option.
        super().register(name, **options, **({} if self.ff._strict else {"strict": True}))

    @handler(resident=False)
    async def main(self, task: Task) -> list:
        def sign(token: str) -> str:
            return self.do("first")

        first = await task.step("first", sign, uuid.uuid4().hex)
        await task.wait_for_signal("go")
        return [first, await task.step("last", self.do, "last")]

    async def begin(self):
        self.note("main", (await self.ff.submit(self.main)).execution_id)
        await soon("the state", self.state, "suspended")
        await self.run().signal("go")
        await self.read()
        # The worker keeps trying the run. If it were killed during a try, the run would stay active.
        await self.ff.engine.execute(PauseExecutionArgs(execution_id=self.noted("main"), reason="wait"))

    async def leave(self):
        await self.ff.engine.execute(UnpauseExecutionArgs(execution_id=self.noted("main")))

    async def read(self):
        await soon("held-back runs", self.ff.runs(kind=self.main.kind, held_back=True).count, 1)

    async def resume(self):
        async def waive():
            with suppress(ExecutionNotEligible):  # A new worker tries the run once more.
                await self.run().waive("it is only a token")
                return True

        same("effects before the waiver", self.effects_so_far(), ["first"])
        await soon("the waiver", waive, True)
