"""The cases that need only the API of release 1: steps, waits, lanes, limits and flows."""

import base64
import json
import uuid
from datetime import UTC, datetime

from flowfabric import Fatal, FixedBackoff, Retry, SignalTimeout, Task, any_of, quorum
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.contracts.conditions import Composite, Count, CountKind
from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.contracts.keyring import RotateWaitpointHmacSecretArgs, WaitpointToken
from flowfabric.contracts.signals import DeliverSignalArgs
from flowfabric.contracts.suspensions import FreshWaitpoint
from tests.project.compat.cases.base import HALTED, LATER, MONTH, Case, Untouched, handler, same


class Queued(Case):
    input, end = "Zoë" * 7_000, 21_000
    effects = ("count",)
    submission = {"priority": 9, "idempotency_key": "queued", "tags": {"team.name": "küche"}}

    @handler()
    async def main(self, task: Task, text: str) -> int:
        self.do("count")
        return len(text)

    async def begin(self):
        pass

    async def leave(self):
        await self.start("main", "waiting", self.main, self.input, **self.submission)

    async def resume(self):
        again = await self.ff.submit(self.main, self.input, **self.submission)
        same("the key's run", (again.duplicate, again.execution_id), (True, self.noted("main")))


class Ended(Untouched):
    end = bytes(range(256))[::-1]

    @handler()
    async def main(self, task: Task, data: bytes) -> bytes:
        return data[::-1]

    async def begin(self):
        await self.start("main", "completed", self.main, self.end[::-1])
        await (await self.start("cancelled", "delayed", self.main, b"", delay=LATER)).cancel("not needed")
        await self.keep("cancelled", "cancelled", self.run("cancelled"))
        await self.start(
            "expired", "expired", self.main, b"", lane="unserved", deadline=datetime(2025, 1, 1, tzinfo=UTC)
        )


class Delayed(Untouched):
    is_late, end, effects = True, "late", ("late",)

    @handler()
    async def main(self, task: Task) -> str:
        return self.do("late")

    async def begin(self):
        await self.start("main", "delayed", self.main, delay=LATER)


class Killed(Untouched):
    left, is_late, end, effects = HALTED, True, ["one", "two", "three"], ("one", "two", "three")

    @handler()
    async def main(self, task: Task) -> list:
        done = [await task.step("work", self.do, name) for name in ("one", "two")]
        await task.progress(50, "half-way")
        await self.halt()
        return [*done, await task.step("work", self.do, "three")]


class Sleeping(Untouched):
    left, is_late, end, effects = "delayed", True, ["before", "after"], ("before", "after")

    @handler()
    async def main(self, task: Task) -> list:
        before = await task.step("work", self.do, "before")
        await task.sleep(LATER)
        return [before, await task.step("work", self.do, "after")]


class BackingOff(Untouched):
    left, is_late, end, effects = "delayed", True, 1, ("once",)

    @handler(retries=1, backoff=FixedBackoff(delay_ms=LATER * 1_000))
    async def main(self, task: Task) -> int:
        await task.step("once", self.do, "once")
        if task.attempt == 0:
            raise Retry("come back later")
        return task.attempt


class Replayed(Case):
    left, end, effects = "failed", "print", ("print",)

    @handler()
    async def main(self, task: Task) -> str:
        return self.fail_at_first("print")

    async def resume(self):
        same("the reason", "print is out of order" in (await self.run().view()).failure_reason, True)
        await self.ff.engine.execute(ReplayExecutionArgs(execution_id=self.noted("main")))


class Paused(Case):
    end, effects = "work", ("work",)

    @handler()
    async def main(self, task: Task) -> str:
        return self.do("work")

    async def begin(self):
        pass

    async def leave(self):
        run = await self.ff.submit(self.main)
        self.note("main", run.execution_id)
        await self.ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id, reason="wait"))

    async def resume(self):
        same("effects during the pause", self.effects_so_far(), [])
        await self.ff.engine.execute(UnpauseExecutionArgs(execution_id=self.noted("main")))


class PausedLane(Case):
    left, end, effects = "waiting", "work", ("work",)

    @handler(lane="side")
    async def main(self, task: Task) -> str:
        return self.do("work")

    async def begin(self):
        await self.ff.pause_lane("side", reason="repairs")
        await super().begin()

    async def resume(self):
        same("effects during the pause", self.effects_so_far(), [])
        await self.ff.resume_lane("side")


class Link(Case):
    """A link whose signing key has been rotated."""

    end = [True, "ana"]

    @handler()
    async def main(self, task: Task) -> list:
        answer = await task.wait_for_signal("review")
        return [answer.payload, answer.source_identity]

    async def leave(self):
        self.note("link", await self.run().waitpoint_link("review", public_url="https://flows.example"))
        rotation = {"new_kid": self.ff.namespace, "new_secret_hex": uuid.uuid4().hex * 2}
        await self.ff.engine.execute(RotateWaitpointHmacSecretArgs(**rotation, grace_ms=MONTH * 1_000))

    async def resume(self):
        link = json.loads(base64.urlsafe_b64decode(self.noted("link").partition("#")[2] + "=="))
        signal = DeliverSignalArgs(
            execution_id=link["e"],
            waitpoint_id=link["w"],
            signal_id=str(uuid.uuid4()),
            signal_name=link["n"],
            signal_category="",
            source_type="link",
            source_identity="ana",
            payload=b"true",
            payload_encoding="json",
            waitpoint_token=WaitpointToken(link["t"]),
        )
        await self.ff.engine.execute(signal)


class EarlySignal(Untouched):
    left, is_late, end = "delayed", True, {"from": "ana"}

    @handler()
    async def main(self, task: Task) -> dict:
        waitpoint = await task.create_waitpoint("parcel", expires_in=MONTH)
        await task.sleep(LATER)
        return (await task.wait_for_signal("parcel", waitpoint=waitpoint)).payload

    async def leave(self):
        await self.run().signal("parcel", self.end, idempotency_key="parcel 1")


class Signalled(Untouched):
    end = "yes"

    @handler()
    async def main(self, task: Task) -> str:
        return (await task.wait_for_signal("answer")).payload

    async def leave(self):
        await self.run().signal("answer", "yes")
        await self.keep("main", "waiting", self.run())


class HalfMetCondition(Case):
    end = ["a", "b"]

    @handler()
    async def main(self, task: Task) -> list:
        keys = ("a", "b", "c")
        condition = Composite(body=Count(n=2, count_kind=CountKind.DISTINCT_WAITPOINTS, waitpoints=keys))
        ids = [str(uuid.uuid5(uuid.NAMESPACE_URL, f"{task.execution_id}/{key}")) for key in keys]
        waitpoints = tuple(
            FreshWaitpoint(waitpoint_id=one, waitpoint_key=key) for one, key in zip(ids, keys, strict=True)
        )
        return sorted(signal.signal_name for signal in await task.suspend(condition, waitpoints))

    async def leave(self):
        await self.run().signal("a", 1)

    async def resume(self):
        await self.run().signal("b", 2)


class TimingOut(Untouched):
    is_late, end = True, "timed out"

    @handler()
    async def main(self, task: Task) -> str:
        try:
            return (await task.wait_for_signal("never", timeout=LATER)).payload
        except SignalTimeout:
            return "timed out"


class Streaming(Untouched):
    left, end = "completed", 3

    @handler()
    async def main(self, task: Task) -> int:
        for number in range(3):
            await task.emit("line", f"Zeile {number} ä")
        return 3

    async def verify(self):
        frames = [frame.payload async for frame in self.run().stream()]
        same("frames", frames, [f"Zeile {number} ä".encode() for number in range(3)])


class Cursor(Case):
    """A reader of events, which continues after its cursor."""

    end = "done"

    @handler()
    async def main(self, task: Task) -> str:
        await task.wait_for_signal("go")
        return "done"

    async def leave(self):
        async for event in self.ff.subscribe(after="start"):
            if event.execution_id == self.noted("main"):
                self.note("cursor", event.cursor)
                break

    async def verify(self):
        async for event in self.ff.subscribe("completion", after=self.noted("cursor")):
            if event.execution_id == self.noted("main"):
                break


class RateLimited(Untouched):
    is_late, end, effects = True, "second", ("first", "second")

    @handler(quota="calls")
    async def main(self, task: Task, name: str) -> str:
        return self.do(name)

    async def begin(self):
        await self.ff.create_quota("calls", per=LATER, max_requests=1)
        await self.start("first", "completed", self.main, "first")
        await self.start("main", "rate_limited", self.main, "second")


class Spending(Untouched):
    left, is_late, end = HALTED, True, "spent"

    @handler()
    async def main(self, task: Task) -> str:
        await task.report_usage("team", tokens=150)
        await self.halt()
        await task.report_usage("team", tokens=100)
        return "spent"

    async def begin(self):
        await self.ff.create_budget("team", hard={"tokens": 1_000}, soft={"tokens": 200}, reset_every=MONTH)
        await self.ff.budget("team").report({"tokens": 7}, key="by hand")
        await super().begin()

    async def verify(self):
        await self.ff.budget("team").report({"tokens": 7}, key="by hand")
        same("usage", (await self.ff.budget("team").status()).usage, {"tokens": 257})


class Joins(Untouched):
    is_late, end, effects = True, {"a": "a", "b": "b"}, {"a", "b"}

    @handler()
    async def member(self, task: Task, name: str) -> str:
        if name == "bad":
            raise Fatal("no such file")
        return self.do(name)

    @handler()
    async def join(self, task: Task) -> dict:
        return await task.inputs()

    def flow(self):
        flow = self.ff.flow("joins")
        delays = {"a": None, "b": LATER, "c": MONTH, "d": MONTH}
        a, b, c, d = (flow.add(self.member, name, name=name, delay=delay) for name, delay in delays.items())
        flow.add(self.join, after=[a, b], name="all")
        flow.add(self.join, after=any_of(b, c), name="any")
        flow.add(self.join, after=quorum(2, [a, b, d]), name="quorum")
        return flow

    async def begin(self):
        flow = await self.ff.submit_flow(self.flow(), idempotency_key="joins")
        self.note("flow", flow.flow_id)
        await self.keep("a", "completed", flow.member("a"))
        for name, member in (("main", "all"), ("any", "any"), ("quorum", "quorum")):
            await self.keep(name, "waiting_children", flow.member(member))
        broken = self.ff.flow("broken")
        broken.add(self.join, after=broken.add(self.member, "bad", name="bad"), name="after")
        await self.keep("skipped", "skipped", (await self.ff.submit_flow(broken)).member("after"))

    async def verify(self):
        await self.expect("any", {"b": "b"})
        await self.expect("quorum", self.end)
        again = await self.ff.submit_flow(self.flow(), idempotency_key="joins")
        same("the key's flow", (again.duplicate, again.flow_id), (True, self.noted("flow")))
