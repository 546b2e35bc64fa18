"""The hooks into asyncio exist only while a worker runs, do nothing outside handlers, and are verified."""

import asyncio

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.reruns.loop import hook_checks, hooks
from flowfabric.testing import simulate
from tests.project.tree import ROOT
from tests.support.systems import uvloop
from tests.worker.reruns import why


def internals(loop):
    return {
        "loop": dict(vars(loop)).keys() & {"call_soon", "call_at", "call_later", "run_in_executor", "time"},
        "factory": loop.get_task_factory(),
        "patched": [
            asyncio.Timeout.reschedule,
            vars(asyncio.tasks).get("set"),
        ],
    }


@pytest.mark.slow
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_the_hooks_work_and_are_removed_with_the_last_worker(new_loop):
    async def main():
        loop = asyncio.get_running_loop()
        before = internals(loop)
        async with FlowFabric("memory://") as ff:
            run = await ff.submit(ff.handler(lambda: 1, name="one"))
            assert internals(loop) == before
            async with ff.worker():
                async with ff.worker():
                    await run.result()
                assert internals(loop) != before
                assert await hook_checks.verify(hooks._installed[loop]) == ()
                assert all(passes for (kind, _), passes in hook_checks._results.items() if kind is type(loop))
        assert internals(loop) == before

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


@pytest.mark.slow
async def test_every_check_passes_with_eager_tasks_where_python_has_them(ff, monkeypatch):
    monkeypatch.setattr(hook_checks, "_results", {})
    asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
    async with ff, ff.worker():
        await (await ff.submit(ff.handler(lambda: 1, name="one"))).result()
    assert {name for (_, name), passes in hook_checks._results.items() if passes} == set(hook_checks.CHECKS)


async def test_a_simulated_crash_leaves_none_behind(ff):
    before = internals(asyncio.get_running_loop())
    async with simulate(ff) as sim:
        await sim.crash()
    assert internals(asyncio.get_running_loop()) == before


async def test_code_beside_a_handler_gets_plain_asyncio_tasks_and_timers(ff):
    loop, begun, may_end = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

    @ff.handler
    async def order(task: Task):
        begun.set()
        await asyncio.gather(task.step("wait", may_end.wait))

    async with ff, ff.worker():
        run = await ff.submit(order)
        await begun.wait()
        coroutine, timer = asyncio.sleep(0), loop.call_later(60, int)
        task = asyncio.create_task(coroutine)
        assert (type(task), task.get_coro(), type(timer)) == (asyncio.Task, coroutine, asyncio.TimerHandle)
        timer.cancel()
        async with asyncio.timeout(-1) as limit:  # noqa: ASYNC100 - only its handle is looked at
            assert type(limit._timeout_handler) is asyncio.Handle
        may_end.set()
        await run.result()


def loop_without(method):
    """A kind of event loop on which one hook cannot be installed."""

    class Loop(asyncio.SelectorEventLoop):
        def __setattr__(self, name, value):
            if name == method:
                raise AttributeError(name)
            super().__setattr__(name, value)

    return Loop


async def limited(task):
    async with asyncio.timeout(1):
        await task.sleep(9)


async def undoable(task):
    await task.on_rollback("undo", int)
    await task.step("do", asyncio.to_thread, int)


@pytest.mark.parametrize(
    ("method", "name", "needs"),
    [
        ("call_soon", "callbacks", lambda task: asyncio.gather(task.step("a", int), task.step("b", int))),
        ("call_at", "timers", limited),
        ("run_in_executor", "threads", undoable),
    ],
)
def test_a_worker_names_a_hook_that_does_not_work_and_holds_back_only_work_that_needs_it(
    caplog, method, name, needs
):
    ff = FlowFabric()

    @ff.handler
    async def simple(task: Task):
        await task.sleep(9)
        return await task.step("one", int, 1)

    @ff.handler
    async def demanding(task: Task):
        await needs(task)

    async def main():
        async with simulate(ff) as sim:
            assert name in caplog.messages[0]
            assert await (await ff.submit(simple)).result() == 1
            run = await ff.submit(demanding)
            await sim.settle()
            assert await run.state() == "waiting"
            assert name in await why(sim, run)

    with asyncio.Runner(loop_factory=loop_without(method)) as runner:
        runner.run(main())


async def test_a_hook_that_fails_its_check_is_removed_and_breaks_no_other_code(ff, monkeypatch, caplog):
    def reschedule(self, when):
        raise AttributeError("an internal has changed")

    before = internals(asyncio.get_running_loop())["patched"]
    monkeypatch.setattr(hook_checks, "_results", {})
    monkeypatch.setattr(hooks, "_reschedule", reschedule)
    loop = asyncio.get_running_loop()
    try:
        assert "timeouts" in await hook_checks.verify(hooks.install(loop))
        assert internals(loop)["patched"][0] == before[0]
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(0))
    finally:
        hooks.uninstall(loop)


@pytest.mark.slow
async def test_an_untested_python_and_a_slower_fallback_get_one_warning_each(ff, monkeypatch, caplog):
    async def fails(root, gate):
        return False

    monkeypatch.setattr(hook_checks, "NEWEST_TESTED", (3, 10))
    monkeypatch.setattr(hook_checks, "_results", {})
    monkeypatch.setitem(hook_checks.CHECKS, "shield", fails)

    @ff.handler
    async def both(task: Task):
        return await asyncio.gather(task.step("a", int), task.step("b", int))

    for _ in range(2):
        async with ff, ff.worker():
            assert await (await ff.submit(both)).result() == [0, 0]
    assert [("not tested" in text, "shield" in text) for text in caplog.messages] == [
        (True, False),
        (False, True),
    ]


def test_the_manual_lists_each():
    text = (ROOT / "docs" / "contributing" / "internals.md").read_text("utf-8")
    assert [name for name in hook_checks.CHECKS if f"| {name} |" not in text] == []
