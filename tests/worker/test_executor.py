"""Every run has threads for ``asyncio.to_thread``, unless the application has chosen an executor."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.util import threads
from flowfabric.worker.executor import THREADS_PER_RUN, install_executor
from tests.support.polling import until
from tests.support.systems import uvloop
from tests.worker.stage import PATIENCE_S, working

SLOTS = 40
"""More than the event loop's own pool has threads on any machine."""


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.mark.parametrize("was_used", [False, True])
def test_all_slots_are_in_threads_at_once(run, was_used):
    ff, barrier = FlowFabric("memory://"), threading.Barrier(SLOTS, timeout=PATIENCE_S / 6)

    @ff.handler
    async def plain():
        return await asyncio.to_thread(barrier.wait)

    @ff.handler
    async def stepping(task: Task):
        return await task.step("wait", asyncio.to_thread, barrier.wait)

    async def main():
        if was_used:
            await asyncio.to_thread(int)
        async with ff, ff.worker(concurrency=SLOTS, release="1"):
            runs = [await ff.submit(kind) for kind in (plain, stepping) * (SLOTS // 2)]
            return [await one.result() for one in runs]

    assert sorted(run(main())) == list(range(SLOTS))


async def test_a_run_with_many_calls_has_a_limit_and_delays_nobody_else():
    ff, begun, release = FlowFabric("memory://"), [], threading.Event()

    def block(number):
        begun.append(number)
        release.wait(PATIENCE_S)
        return 1 / number

    @ff.handler
    async def greedy():
        calls = [asyncio.to_thread(block, number) for number in range(2 * THREADS_PER_RUN)]
        return [type(one).__name__ for one in await asyncio.gather(*calls, return_exceptions=True)]

    @ff.handler
    async def modest():
        return await asyncio.to_thread(abs, -1)

    async with ff, working(ff):
        blocked = await ff.submit(greedy)
        await until(lambda: len(begun) >= THREADS_PER_RUN)
        assert await (await ff.submit(modest)).result() == await asyncio.to_thread(abs, -1)
        assert len(begun) == THREADS_PER_RUN
        release.set()
        assert await blocked.result() == ["ZeroDivisionError"] + ["float"] * (2 * THREADS_PER_RUN - 1)


@pytest.mark.parametrize("is_set_first", [True, False])
@pytest.mark.parametrize("options", [{}, {"max_workers": 1}])
def test_handlers_use_the_executor_that_the_application_has_set(run, options, is_set_first):
    ff, pool = FlowFabric("memory://"), ThreadPoolExecutor(**options)

    @ff.handler
    async def where():
        return await asyncio.to_thread(threading.get_ident)

    async def main():
        loop = asyncio.get_running_loop()
        if is_set_first:
            loop.set_default_executor(pool)
        async with ff, working(ff):
            if not is_set_first:
                await (await ff.submit(where)).result()
                loop.set_default_executor(pool)
            return await (await ff.submit(where)).result()

    assert run(main()) in {thread.ident for thread in pool._threads}


async def test_the_threads_of_a_burst_end_when_they_are_idle(monkeypatch):
    monkeypatch.setattr(threads, "IDLE_S", 0)
    ff, used = FlowFabric("memory://"), []

    @ff.handler
    async def burst():
        used.extend(await asyncio.gather(*(asyncio.to_thread(threading.current_thread) for _ in range(4))))

    async with ff, working(ff):
        await (await ff.submit(burst)).result()
        await until(lambda: not any(thread.is_alive() for thread in used))
    assert [thread.daemon for thread in used] == [False] * 4


class Secretive(asyncio.SelectorEventLoop):
    """An event loop that keeps its default executor where asyncio does not."""

    def set_default_executor(self, executor):
        self.pools = [executor]

    def run_in_executor(self, executor, function, *args):
        return super().run_in_executor(executor or self.pools[0], function, *args)


def test_an_executor_that_cannot_be_read_stays(caplog):
    async def main():
        asyncio.get_running_loop().set_default_executor(pool)
        install_executor()
        return asyncio.get_running_loop().pools

    with ThreadPoolExecutor() as pool, asyncio.Runner(loop_factory=Secretive) as runner:
        assert runner.run(main()) == [pool]
    assert "default executor" in caplog.text


@pytest.mark.parametrize("caller", ["program", "handler"])
async def test_a_host_name_is_looked_up_while_the_applications_executor_is_full(caller):
    ff, loop, release = FlowFabric("memory://"), asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))

    async def look_up():
        [(*_, address)] = await loop.getaddrinfo("127.0.0.1", 5432, type=socket.SOCK_STREAM)
        return address[1]

    ff.handler(look_up)
    async with ff, working(ff):
        await (await ff.submit("look_up")).wait()
        blocking = loop.run_in_executor(None, release.wait)
        try:
            async with asyncio.timeout(PATIENCE_S / 6):
                port = await (look_up() if caller == "program" else (await ff.submit("look_up")).result())
        finally:
            release.set()
            await blocking
    assert port == 5432
