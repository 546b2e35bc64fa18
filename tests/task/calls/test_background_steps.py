"""A handler that returns waits for the steps that its tasks are in."""

import asyncio
import threading
from contextlib import suppress

import pytest

from flowfabric import Fatal, SyncTask, Task, step
from flowfabric.contracts import ListEventsArgs
from flowfabric.reruns.activity import STEPS_S
from flowfabric.testing import crash_at_each_step
from tests.support.caches import cache_options
from tests.support.clocks import skip_time
from tests.support.editions import earlier_workers
from tests.support.polling import until
from tests.support.simulations import also_served, on


class Shop:
    def __init__(self):
        self.log, self.begun, self.tasks = [], threading.Event(), []

    @step
    async def do(self, what, then=None) -> None:
        self.begun.set()
        await (asyncio.sleep(0.005) if then is None else then())
        self.log.append(what)

    @step(undo=lambda self, _, what: self.log.append(f"-{what}"))
    async def book(self, what) -> None:
        await asyncio.sleep(0.02)
        self.log.append(what)

    @step
    async def fail(self) -> None:
        self.log.append("failed")
        raise LookupError("a secret")

    def start(self, *calls):
        async def background():
            for call in calls:
                await call()

        self.tasks.append(asyncio.create_task(background()))
        return self.tasks[-1]

    @property
    def effects(self):
        return " ".join(self.log)


@pytest.fixture
def shop():
    return Shop()


def hang():
    return asyncio.Event().wait()


async def failures_of(sim, run):
    events = (await sim.engine.execute(ListEventsArgs(execution_id=run.execution_id))).events
    return [one.data for one in events if getattr(one, "name", "") == "background_failure"]


PROGRAMS = {}


def program(effects):
    def add(function):
        PROGRAMS[function.__name__] = function, effects
        return function

    return add


@program("a")
async def the_only_call_is_a_task(task, shop):
    shop.tasks.append(asyncio.create_task(shop.do("a")))


@program("a b c")
async def steps_follow_notes_and_registrations(task, shop):
    await shop.do("a")
    shop.start(
        lambda: task.note(at=1),
        lambda: shop.do("b"),
        lambda: task.on_rollback("undo", int),
        task.now,
        lambda: task.progress(50),
        lambda: shop.do("c"),
    )


@program("a b c d")
async def steps_follow_groups(task, shop):
    shop.start(
        lambda: task.map(shop.do, "ab", concurrency=1),
        lambda: task.race(shop.do("c"), task.sleep(600)),
        lambda: task.gather(shop.do("d")),
    )


@program("a")
async def a_step_follows_a_timeout(task, shop):
    async def impatient():
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await shop.do("never", hang)
        await shop.do("a")

    shop.start(impatient)


@program("a b c")
async def tasks_share_a_lock(task, shop):
    async def locked(what):
        async with lock:
            await shop.do(what)

    lock = asyncio.Lock()
    shop.tasks += [asyncio.create_task(locked(what)) for what in "abc"]


@program("a")
async def the_step_waits(task, shop):
    shop.start(lambda: shop.do("a", lambda: task.sleep(60)))


@program("a")
async def a_listener_is_dropped_after_the_step(task, shop):
    shop.start(lambda: task.wait_for_signal("never"), lambda: shop.do("never"))
    shop.start(lambda: shop.do("a"), lambda: task.sleep(600), lambda: shop.do("never"))


@program("a end")
async def on_end_follows_the_step(task, shop):
    await task.on_end("end", shop.log.append, "end")
    shop.start(lambda: shop.do("a"))


@program("a")
async def sleepers_and_listeners_are_dropped(task, shop):
    for wait in (
        lambda: asyncio.sleep(600),
        lambda: task.sleep(600),
        lambda: task.wait_for_signal("never"),
        lambda: task.wait_for_approval("never", question="?"),
        hang,
    ):
        shop.start(wait, lambda: shop.do("never"))
    await shop.do("a")


@program("")
async def a_listener_has_only_just_started(task, shop):
    shop.start(lambda: task.wait_for_signal("never"))


@program("")
async def a_cancelled_task_is_dropped(task, shop):
    shop.start(lambda: shop.do("never", hang)).cancel()
    other = shop.start(lambda: shop.do("never", hang))
    await task.step("meet", until, shop.begun.is_set)
    other.cancel()


@program("")
async def a_heartbeat_pauses_between_its_steps(task, shop):
    async def beat():
        while True:
            await task.step("beat", int)
            await asyncio.sleep(600)

    shop.start(beat)


@program("")
async def a_task_reports_without_a_pause(task, shop):
    async def report():
        while True:
            await task.progress(1)

    shop.start(report)


@program("")
async def a_step_has_left_a_task_running(task, shop):
    await task.step("connect", lambda: shop.start(hang) and None)


@program("failed")
async def the_handler_reads_its_tasks_error(task, shop):
    with suppress(LookupError):
        await shop.start(shop.fail)


@program("failed a")
async def the_task_catches_the_error(task, shop):
    async def careful():
        await asyncio.gather(shop.fail(), return_exceptions=True)
        await shop.do("a")

    shop.start(careful)


@program("a")
async def the_round_restarts(task, shop):
    if not shop.log:
        shop.start(lambda: shop.do("a", lambda: asyncio.sleep(0.05)))
        return await task.restart()
    return None


@pytest.fixture(autouse=True)
async def _end_tasks(shop):
    yield
    for one in shop.tasks:
        one.cancel()
    await asyncio.gather(*shop.tasks, return_exceptions=True)


@pytest.mark.parametrize("name", PROGRAMS)
async def test_the_run_completes_after_its_tasks_steps(ff, sim, shop, name):
    function, effects = PROGRAMS[name]

    @ff.handler(strict=True)
    async def job(task: Task) -> None:
        return await function(task, shop)

    run, began = await ff.submit(job), await sim.engine.now()
    await run.result()
    assert (shop.effects, sim.warnings, await failures_of(sim, run)) == (effects, [], [])
    assert await sim.engine.now() - began < 61_000


@pytest.mark.parametrize(
    "function", [steps_follow_notes_and_registrations, steps_follow_groups, the_step_waits]
)
async def test_after_any_crash_only_the_step_under_way_is_repeated(ff, shop, function):
    @ff.handler(strict=True)
    async def job(task: Task) -> None:
        await function(task, shop)

    effects = PROGRAMS[function.__name__][1].split()
    async for crash in crash_at_each_step(ff, job):
        assert (crash.result, list(dict.fromkeys(shop.log))) == (None, effects), crash
        assert len(shop.log) <= len(effects) + crash.place.startswith("in "), crash
        shop.log.clear()


async def test_a_sync_handler_waits_for_the_step_of_its_thread(ff, sim, shop):
    @ff.handler(strict=False)
    def job(task: SyncTask) -> None:
        def background():
            task.step("first", shop.do, "a", lambda: asyncio.sleep(0.1))
            task.step("second", shop.do, "b")

        threading.Thread(target=background).start()
        shop.begun.wait(30)

    await (await ff.submit(job)).result()
    assert shop.effects == "a b"


@also_served
async def test_an_error_that_ends_a_task_is_an_event_of_a_completed_run(ff, sim, shop):
    @ff.handler(strict=True)
    async def job(task: Task) -> int:
        shop.start(lambda: shop.do("a"), shop.fail)
        return 7

    run = await ff.submit(job)
    assert (await run.result(), shop.effects) == (7, "a failed")
    assert await failures_of(sim, run) == [{"call": "'background/0 > fail'", "error_class": "LookupError"}]
    sentence = (await run.explain()).sentence
    assert ("fail' raised LookupError" in sentence, "secret" in sentence) == (True, False)


@pytest.mark.parametrize("is_early", [False, True])
async def test_the_error_is_explained_after_any_crash(ff, shop, caplog, is_early):
    @ff.handler(strict=True)
    async def job(task: Task) -> None:
        shop.start(shop.fail)
        if is_early:
            await shop.do("a")

    async for crash in crash_at_each_step(ff, job):
        assert crash.result is None, crash
        assert "has ended with the error of 'background/0 > fail'" in caplog.text, crash
        caplog.clear()


@on("memory", "http")
@pytest.mark.parametrize("cache", ["off", "on"])
@pytest.mark.parametrize("remedy", ["signal", "waiver"])
async def test_a_step_that_waits_for_five_minutes_holds_the_run_back(ff, simulating, shop, cache, remedy):
    @step(retries=1, backoff=STEPS_S * 4, retry_on=[KeyError])
    async def confirm(task) -> None:
        await task.wait_for_signal("go")
        shop.log.append("confirmed")

    @ff.handler(strict=False, resident=True)
    async def job(task: Task) -> None:
        shop.start(lambda: confirm(task))

    with cache_options(cache, "") as options:
        async with simulating(ff, **options) as sim:
            run = await ff.submit(job)
            await sim.advance(STEPS_S - 10)
            assert await ff.runs(held_back=True).count() == 0
            await sim.advance(20)
            assert "still in the step 'background/0 > confirm'" in (await run.explain()).sentence
            await (run.signal("go") if remedy == "signal" else run.waive())
            await sim.advance(3_600 if remedy == "signal" else 1)
            assert (await run.state(), shop.effects) == ("completed", "confirmed" * (remedy == "signal"))


@pytest.mark.parametrize("cache", ["off", "on"])
async def test_a_step_is_retried_while_the_run_is_held_back(ff, simulating, shop, cache):
    @step(retries=2, backoff=STEPS_S * 0.7)
    async def mail() -> None:
        shop.log.append("try")
        if len(shop.log) < 3:
            raise ConnectionError

    @ff.handler(resident=True)
    async def job(task: Task) -> None:
        shop.start(mail)

    with cache_options(cache, "") as options:
        async with simulating(ff, **options) as sim:
            run = await ff.submit(job)
            await sim.advance(STEPS_S + 10)
            assert await ff.runs(held_back=True).count() == 1
            await sim.advance(3_600)
            assert (await run.state(), shop.effects) == ("completed", "try try try")


@pytest.mark.realtime
async def test_a_step_that_works_for_five_minutes_holds_the_run_back(ff, shop):
    @ff.handler
    async def job(task: Task) -> None:
        shop.start(lambda: shop.do("never", hang))

    async with ff, ff.worker(lease_ttl_ms=3_600_000):
        run = await ff.submit(job)
        await until(shop.begun.is_set)
        skip_time(STEPS_S)
        while not await ff.runs(held_back=True).count():
            await asyncio.sleep(0)
        await run.waive()
        await run.result()


async def test_a_cancellation_during_the_wait_rolls_the_run_back(ff, sim, shop):
    @ff.handler
    async def job(task: Task) -> None:
        shop.start(lambda: shop.book("a"), lambda: shop.do("never", lambda: task.sleep(60)))

    run = await ff.submit(job)
    await sim.settle()
    await run.cancel()
    await run.wait()
    assert (await run.state(), shop.effects) == ("cancelled", "a -a")


async def test_a_handler_that_raises_starts_no_further_step(ff, sim, shop):
    @ff.handler
    async def job(task: Task) -> None:
        shop.start(lambda: shop.do("never"))
        raise Fatal("no")

    await (await ff.submit(job)).wait()
    assert shop.effects == ""


async def test_a_run_with_earlier_rules_does_not_wait(ff, simulating, shop):
    @ff.handler
    async def job(task: Task) -> None:
        await task.sleep(60)
        shop.start(lambda: shop.do("never", hang))

    with earlier_workers():
        async with simulating(ff) as sim:
            run = await ff.submit(job)
            await sim.advance(61)
            assert await run.state() == "completed"
