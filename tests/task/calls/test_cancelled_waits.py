"""A wait that was cancelled takes no signal."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.stores.memory import MemoryStore
from flowfabric.task.journal.waits import Waits


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_wait_that_times_out_before_the_store_is_asked_takes_no_signal(monkeypatch, is_busy):
    ff, ask, has_timed_out = FlowFabric(store=MemoryStore()), Waits._ask, asyncio.Event()

    async def ask_late(self, waits, **options):
        while waits[0].signals.ordinal == 0 and waits[0] in self._waits:
            await asyncio.sleep(0.001)
        return await ask(self, waits, **options)

    monkeypatch.setattr(Waits, "_ask", ask_late)

    async def listen(task):
        with suppress(TimeoutError):
            await asyncio.wait_for(task.wait_for_signal("say"), 0.05)
        has_timed_out.set()
        return [(await task.wait_for_signal("say")).payload for _ in range(2)]

    @ff.handler
    async def chat(task: Task) -> list[int]:
        steps = [task.step("busy", has_timed_out.wait)] if is_busy else []
        return (await asyncio.gather(listen(task), *steps))[0]

    async with ff:
        run = await ff.submit(chat)
        for number in range(3):
            await run.signal("say", number)
        async with ff.worker():
            assert await run.result(timeout=60) == [0, 1]
