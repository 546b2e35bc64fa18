"""A trivial ``Task`` that records nothing, with which a generated program runs as ordinary Python.

Comparing runs with each other misses a fault that they share. This run shows what the program means.
"""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor, as_completed
from types import SimpleNamespace

HOUR_S = 0.03
"""How long an hour of ``task.sleep`` takes, which is longer than the programs' pauses."""


class TrivialTask:
    def with_options(self, **_):
        return self

    async def step(self, _name, function, *arguments, **options):
        value = function(*arguments, **options)
        return await value if inspect.isawaitable(value) else value

    async def sleep(self, seconds):
        await asyncio.sleep(seconds / 3_600 * HOUR_S)
        for _ in range(20):  # On a slow machine, the timers of earlier pauses fire together with this one.
            await asyncio.sleep(0)

    async def call(self, _kind, at):
        return at

    async def submit(self, kind, at):
        async def answer(*_, **__):
            return at

        return SimpleNamespace(result=answer, ask=answer, wait_for_note=answer)

    async def wait_for_signal(self, name):
        return SimpleNamespace(payload=name)

    async def wait_for_approval(self, name, question):
        return SimpleNamespace(answers=[SimpleNamespace(by=name)])

    async def map(self, function, items, concurrency=None):
        return items if function == "child" else await self.gather(*map(function, items))

    async def gather(self, *branches):
        tasks = [asyncio.ensure_future(branch) for branch in branches]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def quorum(self, k, branches):
        tasks = [asyncio.ensure_future(branch) for branch in branches]
        try:
            return [await done for _, done in zip(range(k), asyncio.as_completed(tasks), strict=False)]
        finally:
            for task in tasks:
                task.cancel()

    async def race(self, *branches):
        return (await self.quorum(1, branches))[0]

    async def progress(self, *_, **__):
        pass

    now = note = on_rollback = on_end = progress


class TrivialSyncTask:
    def step(self, _name, function, *arguments, **options):
        return function(*arguments, **options)

    def call(self, _kind, at):
        return at

    def wait_for_signal(self, name):
        return SimpleNamespace(payload=name)

    def wait_for_approval(self, name, question):
        return SimpleNamespace(answers=[SimpleNamespace(by=name)])

    def map(self, function, items, concurrency=None):
        return [function(item) for item in items]

    def gather(self, *branches):
        with ThreadPoolExecutor(len(branches)) as pool:
            return [future.result() for future in [pool.submit(branch) for branch in branches]]

    def race(self, *branches):
        with ThreadPoolExecutor(len(branches)) as pool:
            return next(as_completed(map(pool.submit, branches))).result()

    def progress(self, *_):
        pass

    sleep = on_end = progress
