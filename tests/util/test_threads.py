"""The engine's own thread pools."""

import asyncio
import threading
from contextvars import ContextVar

import pytest

from flowfabric.util import threads
from flowfabric.util.threads import ThreadPool


async def test_a_call_has_its_callers_context_and_a_thread_that_delays_no_exit():
    pool, variable = ThreadPool("test", 1), ContextVar("variable")
    variable.set("caller's")
    assert await pool.run(lambda: (variable.get(), threading.current_thread().daemon)) == ("caller's", True)


@pytest.mark.parametrize(
    ("function", "raised"), [(lambda: 1 / 0, ZeroDivisionError), (iter(()).__next__, RuntimeError)]
)
async def test_an_error_reaches_the_caller(function, raised):
    with pytest.raises(raised):
        await ThreadPool("test", 1).run(function)


async def test_calls_beyond_the_limit_wait_and_a_cancelled_one_never_starts():
    pool, release, started = ThreadPool("test", 2), threading.Event(), []

    def block(number):
        started.append(number)
        release.wait()
        return threading.get_ident()

    calls = [asyncio.create_task(pool.run(block, number)) for number in range(4)]
    while len(started) < 2:
        await asyncio.sleep(0.001)
    calls[2].cancel()
    await asyncio.wait([calls.pop(2)])
    release.set()
    assert len(set(await asyncio.gather(*calls))) == 2
    assert sorted(started) == [0, 1, 3]


@pytest.mark.slow
async def test_an_idle_thread_ends_and_is_replaced(monkeypatch):
    monkeypatch.setattr(threads, "IDLE_S", 0)
    pool = ThreadPool("test", 1)
    assert [await pool.run(abs, -number) for number in range(200)] == list(range(200))
    thread = await pool.run(threading.current_thread)
    thread.join()
    assert await pool.run(threading.current_thread) is not thread


async def test_a_full_group_delays_no_other():
    pool, release = ThreadPool("test", 1), threading.Event()
    blocked = [pool.submit(release.wait, "full") for _ in range(2)]
    assert await pool.run(abs, -1, group="other") == 1
    assert not blocked[1].running()
    release.set()
    assert [await asyncio.wrap_future(one) for one in blocked] == [True, True]


@pytest.mark.parametrize("cancels", [False, True])
def test_closing_waits_for_running_calls_and_refuses_new_ones(cancels):
    pool, begun, release = ThreadPool("test", 1), threading.Event(), threading.Event()
    running = pool.submit(lambda: (begun.set(), release.wait(), threading.current_thread())[-1], None)
    queued = pool.submit(int, None)
    begun.wait()
    pool.close(waits=False, cancels=cancels)
    with pytest.raises(RuntimeError):
        pool.submit(int, None)
    release.set()
    pool.close(waits=True, cancels=False)
    assert (running.result(0).is_alive(), queued.done(), queued.cancelled()) == (False, True, cancels)


async def test_a_call_for_which_no_thread_can_start_never_runs(monkeypatch):
    pool, calls = ThreadPool("test", 1), []

    def refuse(_):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            await pool.run(calls.append, "refused")
    await pool.run(calls.append, "later")
    assert calls == ["later"]
