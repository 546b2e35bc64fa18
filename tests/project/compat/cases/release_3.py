"""The cases that need release 3: recorded order, locks, overlap, failure hooks and integrations."""

import asyncio
import logging
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import httpx
import pydantic
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session, sessionmaker

from flowfabric import Batch, Debounce, Failure, Task
from flowfabric.integrations.httpx import http_client
from flowfabric.integrations.sqlalchemy import once, step_table
from tests.project.compat.cases.base import HALTED, LATER, Case, Untouched, handler, same, soon

log = logging.getLogger("shop")
log.setLevel(logging.INFO)


class RecordedOrder(Case):
    end = ["c", "a", "b"]

    @handler()
    async def main(self, task: Task) -> list:
        order = []
        for arrival in asyncio.as_completed([task.wait_for_signal(name) for name in "abc"]):
            order.append((await arrival).payload)
            await task.note(seen=len(order))
        return order

    async def begin(self):
        await super().begin()
        for seen, name in enumerate("ca", 1):
            await self.run().signal(name, name)
            await soon("notes", self.run().notes, {"seen": seen})

    async def resume(self):
        await self.run().signal("b", "b")


class AsyncioTimeouts(Untouched):
    is_late, end, effects = True, ["fired", "pending"], ("fired", "pending")

    @handler()
    async def main(self, task: Task) -> list:
        ends = []
        for name, seconds in (("fired", 0.1), ("pending", LATER)):
            try:
                async with asyncio.timeout(seconds):
                    await task.wait_for_signal(name)
            except TimeoutError:
                ends.append(await task.step("give up", self.do, name))
                await task.note(ended=len(ends))
        return ends

    async def begin(self):
        self.note("main", (await self.ff.submit(self.main)).execution_id)
        await soon("notes", self.run().notes, {"ended": 1})
        await self.keep("main", "suspended", self.run())


class Declined(Exception):
    def __init__(self, code: int, *, bank: str) -> None:
        super().__init__(f"declined by {bank}")
        self.code, self.bank = code, bank


class StoredException(Case):
    end, effects = [51, "Küste", "try another card", "card.pem"], ("pay",)

    @handler()
    async def main(self, task: Task) -> list:
        def pay() -> None:
            self.do("pay")
            error = Declined(51, bank="Küste")
            error.add_note("try another card")
            raise ExceptionGroup("payment", [error]) from FileNotFoundError(2, "No such file", "card.pem")

        try:
            await task.step("pay", pay)
        except ExceptionGroup as group:
            await task.wait_for_signal("go")
            [error] = group.exceptions
            return [error.code, error.bank, *error.__notes__, group.__cause__.filename]
        return []


class Patch(pydantic.BaseModel):
    name: str = ""
    at: datetime | None = None


class BoundCall(Case):
    end = ["ada", "a.txt", "air", ["at"], "Europe/Paris"]

    @handler(priority=7)
    async def main(self, task: Task, to: str, file: Path, *, by: str = "rail") -> list:
        def patch() -> Patch:
            return Patch(at=datetime(2026, 3, 29, 1, 30, tzinfo=ZoneInfo("Europe/Paris")))

        patched = await task.step("patch", patch)
        await task.set_tags({"invoice": "17"})
        await task.wait_for_signal("go")
        return [to, file.name, by, sorted(patched.model_fields_set), str(patched.at.tzinfo)]

    async def begin(self):
        await self.start("main", "suspended", self.main.bind("ada", Path("a.txt"), by="air"))

    async def verify(self):
        same("tagged runs", await self.ff.runs(tags={"invoice": "17"}).count(), 1)


class LockState(Case):
    effects = end = ["first", "holder", "second", "last"]

    @handler(lock="cart")
    async def main(self, task: Task, item: str) -> list:
        items = [*(await task.state(list[str]) or []), await task.step("price", self.do, item)]
        await task.set_state(items)
        if item == "holder":
            await task.wait_for_signal("go")
        return items

    async def begin(self):
        for name, state in (("first", "completed"), ("holder", "suspended"), ("second", "waiting")):
            await self.start(name, state, self.main, name)
        await self.start("main", "waiting", self.main, "last")

    async def resume(self):
        same("the state", await self.ff.state("cart"), ["first"])
        await self.run("holder").signal("go")


class Debounced(Case):
    left, is_late, input, end, effects = "delayed", True, "v1", "v2", ("v2",)

    @handler(lock="index", overlap=Debounce(LATER, at_most=1.5 * LATER))
    async def main(self, text: str) -> str:
        return self.do(text)

    async def resume(self):
        same("the merged run", (await self.ff.submit(self.main, "v2")).execution_id, self.noted("main"))


class Batched(Case):
    left, input, end = "delayed", ["a"], ["a", "b", "c"]

    @handler(lock="embed", overlap=Batch(3, within=LATER))
    async def main(self, texts: list[str]) -> list[str]:
        return texts

    async def leave(self):
        await self.ff.submit(self.main, ["b"], idempotency_key="item b")

    async def resume(self):
        for item in "bc":
            await self.ff.submit(self.main, [item], idempotency_key=f"item {item}")


class FailureHook(Case):
    input, end, effects = "report", "failed", ("tell report write",)

    def __init__(self, ff, folder, *, is_first):
        super().__init__(ff, folder, is_first=is_first)
        self.register("main", on_failure=self.failed)

    @handler()
    async def failed(self, failure: Failure[str]) -> None:
        self.do(f"tell {failure.input} {failure.step}")

    async def main(self, task: Task, name: str) -> None:
        await task.wait_for_signal("go")
        await task.step("write", int, name)

    async def verify(self):
        await self.count(self.failed, "completed", 1)


class DatabaseStep(Untouched):
    """A step whose transaction was committed before its worker died."""

    left, is_late = HALTED, True
    effects = end = ["recorded", "committed", "ahead"]

    def database(self):
        return create_engine(f"sqlite:///{self.folder}/shop.db", poolclass=NullPool)

    @handler()
    async def main(self, task: Task) -> list:
        def credit(session: Session, user: str) -> str:
            return self.do(user)

        async def commit(user: str) -> str:
            result = once(task, sessionmaker(self.database()), credit)(user)
            if user == "committed":
                await self.halt()
            return result

        return [await task.step("credit", commit, user) for user in self.end]

    async def begin(self):
        step_table.create(self.database())
        await super().begin()


class HttpRequests(Case):
    end, effects = ["/plain", 404, "data: /stream", "/plain"], ("/plain", "/gone", "/stream", "/plain")

    def answer(self, request):
        path = self.do(request.url.path)
        if path == "/stream":
            return httpx.Response(
                200, headers={"content-type": "text/event-stream"}, text=f"data: {path}\n\n"
            )
        return httpx.Response(404 if path == "/gone" else 200, json={"text": path})

    @handler()
    async def main(self, task: Task) -> list:
        transport = httpx.MockTransport(self.answer)
        async with http_client(task, transport=transport, base_url="https://model.example") as http:
            said = [
                (await http.post("/plain", json={"n": 1})).json()["text"],
                (await http.get("/gone")).status_code,
            ]
            async with http.stream("POST", "/stream") as response:
                said.append((await response.aread()).decode().strip())
            await task.wait_for_signal("go")
            return [*said, (await http.post("/plain", json={"n": 1})).json()["text"]]


class Logs(Case):
    @handler()
    async def main(self, task: Task) -> None:
        log.info("beginning")
        await task.wait_for_signal("go")
        log.info("ending")

    async def verify(self):
        same("log records", [record.message for record in await self.run().logs()], ["beginning", "ending"])


class Overridden(Untouched):
    left = "completed"

    @handler()
    async def main(self) -> None:
        pass

    async def leave(self):
        await (await self.ff.create_budget("raised", hard={"tokens": 100})).change_limits(
            hard={"tokens": 500}
        )

    async def verify(self):
        budget = await self.ff.create_budget("raised", hard={"tokens": 100})
        same("the limit", (await budget.status()).hard_limits, {"tokens": 500})


class Watching(Untouched):
    left, is_late, end, effects = "waiting_children", True, "watched", ("watched",)

    @handler()
    async def other(self) -> str:
        return self.do("watched")

    @handler()
    async def main(self, task: Task) -> str:
        return await (await self.ff.submit(self.other, delay=LATER)).result()


class ChildRollback(Case):
    left, input, end = "waiting_children", "trip", "cancelled"
    effects = ("trip", "room", "undo room", "undo trip")

    @handler()
    async def main(self, task: Task, name: str) -> None:
        await task.on_rollback("undo", self.do, f"undo {await task.step('book', self.do, name)}")
        await (task.call(self.main, "room") if name == "trip" else task.wait_for_signal("never"))

    async def begin(self):
        await super().begin()
        await self.count(self.main, "suspended", 1)

    async def resume(self):
        await self.run().cancel()


class SharedCompensation(Case):
    end, effects = "cancelled", ("book", "confirm", "confirm", "undo")

    @handler()
    async def main(self, task: Task) -> None:
        await task.step("book", self.do, "book")
        await task.on_rollback("undo", self.do, "undo")
        await task.step("confirm", self.do, "confirm")
        await task.wait_for_signal("never")

    async def begin(self):
        await super().begin()
        await self.keep("fork", "suspended", await self.run().fork("confirm"))

    async def resume(self):
        await self.run("fork").cancel()
        await self.expect("fork", "cancelled")
        await self.run().cancel()
