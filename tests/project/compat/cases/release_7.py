"""The cases that need release 7: declared steps, Celery, stored periods, failing runs and slips."""

import asyncio
import math
import threading
import uuid
from contextlib import suppress
from functools import partial

from celery import Celery, chain, chord, group

from flowfabric import FixedBackoff, SyncTask, Task, step
from flowfabric.contracts import journal
from flowfabric.integrations.celery import attach
from tests.project.compat.cases.base import HALTED, LATER, MONTH, Case, Untouched, handler, same, soon


class StoredRetention(Case):
    end = "done"

    @handler()
    async def main(self, task: Task) -> str:
        await task.wait_for_signal("go")
        return "done"

    async def leave(self):
        await self.ff.set_retention(MONTH, failed_retention=math.inf)

    async def verify(self):
        status = await self.ff.retention()
        same("stored period", status.stored.retention_ms, MONTH * 1_000)


class DeclaredSteps(Case):
    end, effects = "cancelled", ("seat", "room", "car", "free car", "free room", "free seat")

    def book(self, what: str) -> str:
        if what == "taken":
            raise LookupError(what)
        return self.do(what)

    def free(self, booked: str, _what: str) -> None:
        self.do(f"free {booked}")

    def declared(self):
        return step(undo=step(self.free))(self.book)

    @handler(strict=True)
    def main(self, task: SyncTask) -> None:
        reserve = self.declared()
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
        await asyncio.gather(task.step(self.declared(), "seat"), task.step(self.declared(), "room"))
        await task.wait_for_signal("never")

    async def resume(self):
        await self.run().cancel()


class Slips(Case):
    """A run with the mistakes that later releases hold back. It has them only if this release begins it."""

    end, effects = "done", ("sign", "sort", "ship")

    def sort(self, items: list[int]) -> None:
        items.sort()
        self.do("sort")

    @handler(resident=False)
    async def main(self, task: Task, has_slips: bool) -> str:
        await task.step("sign", lambda _: self.do("sign"), uuid.uuid4().hex if has_slips else "")
        await task.step("sort", self.sort, [2, 1] if has_slips else [1, 2])
        await task.wait_for_signal("go")
        if has_slips:
            task.step("count", self.do, "count")
        await task.step("ship", self.do, "ship")
        return "done"

    async def begin(self):
        await self.start("main", self.left, self.main, not hasattr(journal, "EDITION"))


class ChangedArgument(Case):
    end, effects = [1, 2], ("sort",)

    def sort(self, items: list[int]) -> list[int]:
        items.sort()
        self.do("sort")
        return items

    @handler(resident=False)
    async def main(self, task: Task) -> list[int]:
        items = await task.step("sort", self.sort, [2, 1])
        await task.wait_for_signal("go")
        return items


class CeleryTasks(Untouched):
    """A chain that waits for a retry, a chord that waits for its body, a lost task and one that is queued."""

    is_late = True
    effects = {"reserve", "pay", "ship", "lamp", "desk", "bill lamp desk", "print", "mail"}

    def __init__(self, ff, folder, *, is_first):
        super().__init__(ff, folder, is_first=is_first)
        (results := folder / "results").mkdir(exist_ok=True)
        self.celery = app = Celery("shop", backend=results.as_uri(), set_as_current=False)
        app.conf.update(task_default_queue="default", worker_hijack_root_logger=False, result_expires=None)

        def effect(*values):
            return self.do(values[-1])

        def bill(items):
            return self.do(" ".join(["bill", *items]))

        def pay(task, *_):
            if is_first:
                raise task.retry(countdown=LATER)
            return self.do("pay")

        def label():
            if is_first:
                self.note_halt()
                threading.Event().wait()
            return self.do("print")

        def declare(function, **options):
            return app.task(name=f"shop.{function.__name__}", shared=False, **options)(function)

        self.effect, self.bill = declare(effect), declare(bill)
        self.pay, self.label = declare(pay, bind=True), declare(label, acks_late=True)
        attach(app, ff, process=False)

    async def send(self, name, state, apply, kind):
        """Call a function that sends a canvas, and wait until its run of this kind is in this state."""
        self.note(f"{name} result", (await asyncio.to_thread(apply)).id)
        runs = self.ff.runs(kind=kind, state="open")
        await soon(f"runs of {kind}", runs.count, 1)
        await self.keep(name, state, await anext(aiter(runs)))

    async def begin(self):
        order = chain(self.effect.s("reserve"), self.pay.s(), self.effect.s("ship"), app=self.celery)
        await self.send("main", "delayed", order.apply_async, "shop.pay")
        items, body = group(self.effect.s("lamp"), self.effect.s("desk"), app=self.celery), self.bill.s()
        # With `apply_async`, the countdown would delay the members too.
        unlock_later = partial(chord(items, body, app=self.celery).run, items, body, (), countdown=LATER)
        await self.send("bill", "delayed", unlock_later, "celery.chord_unlock")
        await self.count("shop.effect", "completed", 3)
        await self.send("label", HALTED, self.label.delay, "shop.label")

    async def leave(self):
        await self.send("mail", "waiting", self.effect.s("mail").delay, "shop.effect")

    async def verify(self):
        await self.count("shop.effect", "completed", 5)
        for kind in ("shop.bill", "shop.label", "celery.chord_unlock"):
            await self.count(kind, "completed", 1)
        results = {"main": "ship", "bill": "bill lamp desk", "label": "print", "mail": "mail"}
        for name, wanted in results.items():
            same(f"result of {name}", self.celery.AsyncResult(self.noted(f"{name} result")).result, wanted)


class RunNow(Untouched):
    left, end, effects = "delayed", "pay", ("reserve", "pay")

    @handler()
    async def main(self, task: Task) -> str:
        await task.step("reserve", self.do, "reserve")
        patient = task.with_options(retries=1, backoff=FixedBackoff(delay_ms=LATER * 1_000))
        return await patient.step("pay", self.fail_at_first, "pay")

    async def leave(self):
        same("delays ended", await self.ff.runs(kind=self.main.kind).run_now(skip_sleep=True), 1)
        await self.keep("main", "waiting", self.run())


class SkippedSleep(RunNow):
    left, end, effects = "suspended", "woken", ("woken",)

    @handler()
    async def main(self, task: Task) -> str:
        await task.race(task.wait_for_signal("never"), task.sleep(LATER))
        return await task.step("wake", self.do, "woken")


class Failing(Untouched):
    left, is_late, end, effects = "delayed", True, "pay", ("pay",)

    @handler(retries=1, backoff=FixedBackoff(delay_ms=LATER * 1_000))
    async def main(self) -> str:
        return self.fail_at_first("pay")

    async def resume(self):
        same("failing runs", await self.ff.runs(kind=self.main.kind, failing=True).count(), 1)

    async def verify(self):
        same("failing runs", await self.ff.runs(kind=self.main.kind, failing=True).count(), 0)
