"""The cases that need release 2: branches, children, rollbacks, approvals, schedules and forks."""

import asyncio
import math
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

from flowfabric import ApprovalRequest, Every, Fatal, RunFailed, SyncTask, Task
from flowfabric.contracts import BulkAct, ExecutionFilter, PublicState, StartBulkArgs, SummaryMode
from tests.project.compat.cases.base import HALTED, LATER, MONTH, Case, Untouched, handler, same, soon


class Branches(Case):
    is_late = True
    end = [["a 1", "a 2"], [["b 1", "b 2"], ["c 1", "c 2"]]]
    effects = {"a 1", "a 2", "b 1", "b 2", "c 1", "c 2"}

    @handler()
    async def main(self, task: Task) -> list:
        async def leg(name, wait):
            before = await task.step("leg", self.do, f"{name} 1")
            await wait()
            return [before, await task.step("leg", self.do, f"{name} 2")]

        async def inner():
            return await asyncio.gather(
                leg("b", lambda: task.wait_for_signal("go")), leg("c", lambda: task.sleep(0))
            )

        return await task.gather(leg("a", lambda: task.sleep(LATER)), inner())


class Threads(Case):
    end, effects = ["a", "b", "c"], {"a", "b", "c"}

    @handler()
    def main(self, task: SyncTask) -> list:
        both = task.gather(lambda: task.step("leg", self.do, "a"), lambda: task.step("leg", self.do, "b"))
        task.wait_for_signal("go")
        return [*both, task.step("leg", self.do, "c")]


class Races(Case):
    end = [30, 20, 10]

    @handler()
    async def main(self, task: Task) -> list:
        bids = []
        while len(bids) < 3:
            bids.append((await task.race(task.wait_for_signal("bid"), task.sleep(MONTH))).payload)
            await task.note(bids=len(bids))
        return bids

    async def begin(self):
        await super().begin()
        for bid in (30, 20):
            await self.run().signal("bid", bid)
        await soon("notes", self.run().notes, {"bids": 2})

    async def resume(self):
        await self.run().signal("bid", 10)


class KilledInMap(Untouched):
    left, is_late = HALTED, True
    end = [["0 a", "0 b"], ["1 a", "1 b"], ["2 a", "2 b"]]
    effects = ("0 a", "0 b", "1 a", "1 b", "2 a", "2 b")

    @handler()
    async def main(self, task: Task) -> list:
        async def page(number: int) -> list:
            first = await task.step("part", self.do, f"{number} a")
            if number == 1:
                await self.halt()
            return [first, await task.step("part", self.do, f"{number} b")]

        return await task.map(page, range(3), concurrency=1)


class Children(Untouched):
    left, is_late = "waiting_children", True
    end = ["called", "a", "failed", "slow b", "c", "slow submitted"]
    effects = {"called", "a", "slow b", "c", "slow submitted", "detached"}

    @handler()
    async def child(self, task: Task, name: str) -> str:
        if name == "bad":
            raise Fatal("no such file")
        if name.startswith("slow"):
            await task.sleep(LATER)
        return await task.step("work", self.do, name)

    @handler()
    async def main(self, task: Task) -> list:
        await task.submit(self.child, "detached", delay=LATER, detach=True)
        submitted = await task.submit(self.child, "slow submitted")
        called = await task.call(self.child, "called")
        mapped = await task.map(
            self.child, ["a", "bad", "slow b", "c"], concurrency=2, return_exceptions=True
        )
        return [
            called,
            *("failed" if isinstance(one, RunFailed) else one for one in mapped),
            await submitted.result(),
        ]

    async def begin(self):
        await super().begin()
        await self.count(self.child, "delayed", 3)
        await self.count(self.child, "completed", 3)

    async def verify(self):
        await self.count(self.child, "completed", 6)


class ManyChildren(Untouched):
    """More children than one commit creates."""

    left, is_late, end = "waiting_children", True, [number * number for number in range(55)]

    @handler()
    async def square(self, task: Task, number: int) -> int:
        if number % 25 == 3:
            await task.sleep(LATER)
        return number * number

    @handler()
    async def main(self, task: Task) -> list:
        return await task.map(self.square, range(55))

    async def begin(self):
        await super().begin()
        for state, count in (("delayed", 3), ("completed", 52)):
            await self.count(self.square, state, count)


class LargeFlow(Untouched):
    """More members than a flow's record holds."""

    is_late, end = True, sum(range(66))

    @handler()
    async def member(self, number: int) -> int:
        return number

    @handler()
    async def main(self, task: Task) -> int:
        return sum((await task.inputs()).values())

    async def begin(self):
        flow = self.ff.flow("large")
        members = [flow.add(self.member, n, name=f"n{n}", delay=LATER if n % 2 else None) for n in range(66)]
        flow.add(self.main, after=members, name="sum")
        await self.keep("main", "waiting_children", (await self.ff.submit_flow(flow)).member("sum"))
        await self.count(self.member, "completed", 33)


class SoldOut(Exception):
    pass


class CaughtFailure(Case):
    end, effects = ["lamp", 3], ("buy",)

    @handler()
    async def main(self, task: Task) -> list:
        def buy() -> None:
            self.do("buy")
            raise SoldOut("lamp", 3)

        try:
            await task.step("buy", buy)
        except SoldOut as error:
            await task.wait_for_signal("go")
            return list(error.args)
        return []


class BetweenTries(Untouched):
    left, is_late, end, effects = "delayed", True, "busy", ("dial", "dial")

    @handler()
    async def main(self, task: Task) -> str:
        def dial() -> str:
            self.do("dial")
            raise ConnectionError("busy")

        try:
            return await task.with_options(retries=1, backoff=LATER).step("dial", dial)
        except ConnectionError as error:
            return str(error)


class RollbackAhead(Case):
    end, effects = "cancelled", ("room", "car", "undo car", "undo room")

    @handler()
    async def main(self, task: Task) -> None:
        for name in ("room", "car"):
            await task.on_rollback("undo", self.do, f"undo {await task.step('book', self.do, name)}")
        await task.wait_for_signal("never")

    async def resume(self):
        await self.run().cancel("plans have changed")


class KilledInRollback(Untouched):
    left, is_late, end = HALTED, True, "failed"
    effects = ("a", "b", "c", "undo c", "undo b", "undo a")

    @handler()
    async def main(self, task: Task) -> None:
        async def undo(name: str) -> None:
            if name == "b":
                await self.halt()
            self.do(f"undo {name}")

        for name in "abc":
            await task.on_rollback("undo", undo, await task.step("book", self.do, name))
        raise Fatal("card declined")


@dataclass
class Discount:
    approved: bool
    percent: int = 0


class Approval(Case):
    end, effects = [True, ["a", 15], ["b", 20]], {"mail a", "mail b", "mail c"}

    @handler()
    async def main(self, task: Task) -> list:
        async def mail(request: ApprovalRequest) -> None:
            self.do(f"mail {request.person}")

        decision = await task.wait_for_approval(
            "discount",
            question="Which discount?",
            of=["a", "b", "c"],
            quorum=2,
            payload_type=Discount,
            notify=mail,
        )
        return [decision.approved, *([answer.by, answer.payload.percent] for answer in decision.answers)]

    async def leave(self):
        await self.run().approve("discount", by="a", percent=15)
        await self.run().revoke("discount", "c")

    async def resume(self):
        await self.run().approve("discount", by="b", percent=20)


class Mailbox(Case):
    """More unread signals than one record holds."""

    end = [*range(70)]

    @handler(signals={"letter": int, "go": None})
    async def main(self, task: Task) -> list:
        await task.wait_for_signal("go")
        return [(await task.wait_for_signal("letter", payload_type=int)).payload for _ in self.end]

    async def leave(self):
        for number in self.end:
            await self.run().signal("letter", number, idempotency_key=f"letter {number}")

    async def resume(self):
        await self.run().signal("letter", 0, idempotency_key="letter 0")
        await super().resume()


class Scheduled(Untouched):
    end, effects = "first", ("first", "hourly")

    @handler()
    async def main(self, task: Task, name: str) -> str:
        return self.do(name)

    async def begin(self):
        await self.start("main", "completed", self.main, "first")
        for name in ("hourly", "paused"):
            await self.ff.create_schedule(name, Every(3_600, catch_up="all"), self.main, name)
        await self.ff.schedule("paused").pause("holidays")

    async def verify(self):
        await self.count(self.main, "completed", 2)
        for name in ("hourly", "paused"):
            await self.ff.schedule(name).delete()


class KilledInReservation(Untouched):
    left, is_late, end, effects = HALTED, True, ["a", "b"], ("a", "b")

    @handler(budgets=["model"], limits={"tokens": 5_000})
    async def main(self, task: Task) -> list:
        async def pay(name: str) -> str:
            async with task.reserve(tokens=700) as spent:
                if name == "b":
                    await self.halt()
                spent.settle(tokens=400)
                return self.do(name)

        return [await task.step("pay", pay, name) for name in "ab"]

    async def begin(self):
        await self.ff.create_budget("model", hard={"tokens": 10_000})
        await super().begin()

    async def verify(self):
        status = await self.ff.budget("model").status()
        same("usage and reservations", (status.usage, sum(status.reserved.values())), ({"tokens": 1_500}, 0))


class QuotaKeys(Untouched):
    is_late, end, effects = True, "ada@x", {"bo@y", "killed@x", "ada@x"}

    @handler(quota="senders", quota_key=lambda address: address.partition("@")[2])
    async def main(self, task: Task, address: str) -> str:
        if address == "killed@x":
            await self.halt()
        return self.do(address)

    async def begin(self):
        await self.ff.create_quota("senders", max_concurrent=1)
        await self.start("killed", HALTED, self.main, "killed@x")
        await self.start("main", "rate_limited", self.main, "ada@x")
        await self.start("other key", "completed", self.main, "bo@y")

    async def verify(self):
        await self.expect("killed", "killed@x")


class Forked(Case):
    end, effects = ["plan otters", "draft seals"], ("plan otters", "draft otters", "draft seals")

    @handler(version=2)
    async def main(self, task: Task, topic: str) -> list:
        made = [await task.step(name, self.do, f"{name} {topic}") for name in ("plan", "draft")]
        await task.wait_for_signal("go")
        return made

    async def begin(self):
        await self.start("original", "suspended", self.main, "otters")

    async def leave(self):
        await self.keep("main", "waiting", await self.run("original").fork("draft", input="seals"))
        await self.run("original").cancel()
        await self.keep("original", "cancelled", self.run("original"))


class Notes(Case):
    end = {"seen": {"a": 1, "b": 2}}

    @handler()
    async def main(self, task: Task) -> dict:
        async def report(name: str) -> None:
            await task.emit("totals", {name: True}, mode=SummaryMode())

        await task.note(phase="first", seen={"a": 1})
        await task.step("report", report, "a")
        await task.wait_for_signal("go")
        await task.step("report", report, "b")
        await task.note(phase=None, seen={"b": 2})
        return task.notes


@dataclass
class Receipt:
    amount: Decimal
    at: datetime
    lines: dict[int, tuple[str, bytes]]
    serial: int
    ceiling: float


class TypedValues(Case):
    input = Receipt(
        Decimal("0.10"), datetime(2026, 1, 1, tzinfo=UTC), {7: ("Küche", b"\x00\xff")}, 2**70, math.inf
    )
    end, effects = [True, True, True], ("copy",)

    @handler()
    async def main(self, task: Task, given: Receipt) -> list:
        def copy() -> Receipt:
            self.do("copy")
            return given

        copied = await task.step("copy", copy)
        key = await task.step("key", str, task.idempotency_key)
        await task.wait_for_signal("go")
        return [given == self.input, copied == self.input, key == task.idempotency_key]


class LongJournal(Case):
    """More steps than one page of a journal holds."""

    effects = end = [str(number) for number in range(270)]

    @handler()
    async def main(self, task: Task) -> list:
        rows = await task.map(self.do, self.end[:-1], concurrency=1)
        await task.wait_for_signal("go")
        return [*rows, await task.step("last", self.do, self.end[-1])]


class BulkReplay(Untouched):
    end, effects = ["number a", "print a"], {"number a", "number b", "print a", "print b"}

    @handler()
    async def main(self, task: Task, name: str) -> list:
        number = await task.step("number", self.do, f"number {name}")
        return [number, await task.step("print", self.fail_at_first, f"print {name}")]

    async def begin(self):
        for name, given in (("main", "a"), ("b", "b")):
            self.note(name, (await self.ff.submit(self.main, given)).execution_id)
        await self.count(self.main, "failed", 2)

    async def leave(self):
        failed = ExecutionFilter(state=PublicState.FAILED, kind=self.main.kind)
        bulk = {"act": BulkAct.REPLAY, "filter": failed, "keep_journal": True, "at_once": 1}
        await self.ff.engine.execute(
            StartBulkArgs(bulk_id=str(uuid.uuid4()), namespace=self.ff.namespace, **bulk)
        )

    async def verify(self):
        await self.expect("b", ["number b", "print b"])
