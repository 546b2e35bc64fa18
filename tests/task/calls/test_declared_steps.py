"""In a handler, a call of a declared step is ``task.step``. Outside any handler it is a plain call."""

import asyncio
import contextvars
import functools
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from unittest import mock

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

from flowfabric import Depends, FlowFabric, RunFailed, SyncTask, Task, step, step_key
from flowfabric.errors import InvalidInput
from tests.support.editions import earlier_workers
from tests.support.polling import until
from tests.support.recordings import debug_both_ways
from tests.support.simulations import also_served
from tests.worker.reruns import entries_of

calls = []


@pytest.fixture(autouse=True)
def forget_calls():
    calls.clear()


@dataclass
class Receipt:
    order: int


def pay(order):
    """Fail at the first call with each key."""
    calls.append(step_key())
    if calls.count(step_key()) == 1:
        raise ConnectionError
    return Receipt(order)


@step(retries=1, backoff=0)
def charge(order: int) -> Receipt:
    """Charge an order."""
    return pay(order)


@step(name="charge", retries=1)
async def charge_later(order: int) -> Receipt:
    return pay(order)


@step
def key() -> str:
    return step_key()


@step
async def key_later() -> str:
    return step_key()


class Till:
    @step(retries=1)
    def charge(self, order: int) -> Receipt:
        return pay(order)

    @classmethod
    @step(name="charge", retries=1)
    async def charge_later(cls, order: int) -> Receipt:
        return pay(order)

    @staticmethod
    @step(name="charge", retries=1)
    def charge_anywhere(order: int) -> Receipt:
        return pay(order)


async def names_of(run):
    return [one.name for one in await run.steps()]


async def failure_of(ff, handler):
    with pytest.raises(RunFailed) as failed:
        await (await ff.submit(ff.handler(handler))).result()
    return str(failed.value)


@also_served
async def test_a_call_is_a_recorded_step_with_its_options_and_key(ff, sim):
    @ff.handler(strict=True)
    def in_thread(task: SyncTask) -> bool:
        receipt = charge(7)
        task.sleep(60)
        return receipt == Receipt(7) and task.step("key", lambda: step_key() == task.step_key)

    @ff.handler(strict=True)
    async def in_loop(task: Task) -> bool:
        receipt = await charge_later(7)
        await task.sleep(60)
        return receipt == Receipt(7) and await task.step("key", lambda: step_key() == task.step_key)

    for handler in (in_thread, in_loop):
        run = await ff.submit(handler)
        assert (await run.result(), await names_of(run)) == (True, ["charge", "key"])
    assert (len(calls), len(set(calls)), sim.warnings) == (4, 2, [])


async def test_outside_a_handler_it_is_a_plain_call_with_a_new_key():
    with pytest.raises(ConnectionError):
        charge(7)
    assert len({*calls, key(), key(), await key_later(), await key_later()}) == 5
    with pytest.raises(InvalidInput, match="outside of a step"):
        step_key()


def test_it_looks_like_its_function():
    assert (charge.__name__, charge.__doc__) == ("charge", "Charge an order.")
    assert inspect.signature(charge) == inspect.signature(charge.__wrapped__)
    kinds = [inspect.iscoroutinefunction(one) for one in (charge, charge_later, Till.charge_later)]
    assert kinds == [False, True, True]


FORMS = {
    "function": lambda task: task.step(charge, 7),
    "async function": lambda task: task.step(charge_later, 7),
    "name": lambda task: task.step("charge", charge, 7),
    "method": lambda task: task.step(Till().charge, 7),
    "unbound method": lambda task: task.step(Till.charge, Till(), 7),
    "class method": lambda task: task.step(Till.charge_later, 7),
    "static method": lambda task: task.step(Till().charge_anywhere, 7),
    "partial": lambda task: task.step(partial(partial(Till().charge), 7)),
    "to_thread": lambda task: task.step(asyncio.to_thread, charge, 7),
    "name and to_thread": lambda task: task.step("charge", asyncio.to_thread, partial(charge, 7)),
    "other options": lambda task: task.with_options(timeout=60).step(charge, 7),
    "undeclared": lambda task: task.with_options(retries=1).step(charge.__wrapped__, 7),
    "map": lambda task: task.map(charge, [7]),
    "map of a method": lambda task: task.map(partial(Till.charge, Till()), [7]),
}


@pytest.mark.parametrize("form", FORMS)
async def test_every_form_makes_one_step_in_either_kind_of_handler(ff, sim, form):
    @ff.handler
    async def in_loop(task: Task) -> str:
        return repr(await FORMS[form](task))

    @ff.handler
    def in_thread(task: SyncTask) -> str:
        return repr(FORMS[form](task))

    for handler in (in_loop, in_thread):
        run = await ff.submit(handler)
        assert (await run.result()).strip("[]") == "Receipt(order=7)"
        assert [name.rpartition(" > ")[2] for name in await names_of(run)] == ["charge"]


@pytest.mark.parametrize("function", [charge, charge_later])
async def test_a_compensation_and_a_notification_are_one_step_too(ff, sim, function):
    @step(retries=1)
    def notify(request) -> None:
        pay(request)

    @ff.handler
    async def work(task: Task) -> None:
        await task.on_end("settle", function, 7)
        await task.wait_for_approval("go", of=["ada"], notify=notify)

    run = await ff.submit(work)
    await sim.advance(60)
    await run.approve("go", by="ada")
    await run.result()
    assert len(calls) == 4
    assert not [entry.name for entry in await entries_of(sim, run) if " > charge" in entry.name]


@pytest.mark.parametrize(
    ("declared", "given", "tries"),
    [
        ({"retries": 2, "backoff": 1}, {"retries": 0}, 1),
        ({"retries": 2}, {"backoff": 1}, 3),
        ({"retries": 1}, {"retry_on": [OSError]}, 2),
        ({}, {"retry_on": [OSError]}, 4),
        ({"retry_on": [OSError]}, {"retry_on": ()}, 1),
        ({"retries": 2, "give_up_on": [OSError]}, {"give_up_on": ()}, 3),
        ({"retries": 1, "process": True}, {"process": False}, 2),
    ],
)
async def test_the_options_of_the_task_win_one_by_one(ff, sim, declared, given, tries):
    @step(**declared)
    def fail() -> None:
        calls.append("try")
        raise OSError

    async def work(task: Task) -> None:
        await task.with_options(**given).step(fail)

    await failure_of(ff, work)
    assert len(calls) == tries


async def test_the_earlier_defaults_of_with_options_mean_the_same_when_they_are_passed(ff, sim):
    @ff.handler
    async def work(task: Task) -> bool:
        stated = task.with_options(retries=1, process=False, shield=False, retry_on=(), give_up_on=())
        await stated.step("pay", pay, 7)
        return stated._options == task.with_options(retries=1)._options

    assert (await (await ff.submit(work)).result(), len(calls)) == (True, 2)


async def test_the_journal_is_that_of_task_step(simulating):
    class Shop:
        def count(self, order: int) -> int:
            return order

        declared = step(count)

    async def count(order: int) -> int:
        return order

    async def journal_of(call, method):
        ff = FlowFabric()

        @ff.handler
        async def work(task: Task) -> None:
            first, second = call(task, 1), call(task, 2)
            await second, await first
            await asyncio.gather(call(task, 3), call(task, 4))
            await task.gather(call(task, 5), task.step("count", method, 6))

        async with simulating(ff) as sim:
            await (run := await ff.submit(work)).result()
            steps = [one for one in await entries_of(sim, run) if one.role == "step"]
        return sorted((one.name, one.ordinal, one.fingerprint, one.value) for one in steps)

    named = await journal_of(lambda task, order: task.step("count", count, order), Shop().count)
    assert await journal_of(lambda _, order: step(count)(order), Shop().declared) == named
    assert len(named) == 6


async def test_a_map_through_to_thread_keeps_its_journal_when_its_function_is_declared(ff, sim):
    def send(item: str) -> None:
        calls.append(item)

    functions = [send]

    @ff.handler(strict=True)
    async def work(task: Task) -> None:
        await task.map(partial(asyncio.to_thread, functions[-1]), "ab")
        await task.sleep(60)

    run = await ff.submit(work)
    await sim.settle()
    functions.append(step(send))
    await run.result()
    assert sorted(calls) == ["a", "b"]


async def test_an_async_function_behind_a_sync_wrapper_has_a_key_in_a_plain_call():
    async def read_key() -> str:
        return step_key()

    assert await step(functools.wraps(read_key)(lambda: read_key()))()  # noqa: PLW0108 - it is the wrapper


async def test_a_def_behind_an_undeclared_one_is_refused_with_another_remedy(ff, sim):
    async def work(task: Task) -> None:
        await task.step(functools.wraps(charge)(lambda order: charge(order)), 7)  # noqa: PLW0108

    assert "Put @step above other decorators" in await failure_of(ff, work)


async def test_an_outer_decorator_is_not_skipped(ff, sim):
    @functools.wraps(key_later)
    async def traced():
        calls.append("traced")
        return await key_later()

    @ff.handler
    async def work(task: Task) -> None:
        await traced()
        await task.step(traced)
        await task.map(lambda _: traced(), [1])

    await (await ff.submit(work)).result()
    assert calls == ["traced"] * 3


NESTINGS = {
    "async step": lambda task: task.step("outer", twice_later),
    "declared def": lambda task: task.step(step(twice)),
    "to_thread": lambda task: task.step("outer", asyncio.to_thread, twice),
    "lambda in a thread": lambda task: task.with_options(timeout=60).step("outer", lambda: twice_later(1)),
    "compensation": lambda task: task.on_end("outer", step(twice)),
}


def twice() -> None:
    charge(1), charge(2)


async def twice_later(first=1) -> None:
    await charge_later(first), await charge_later(2)


@pytest.mark.parametrize("nesting", NESTINGS)
async def test_inside_a_step_it_has_its_own_key_and_tries(ff, sim, nesting):
    @ff.handler
    async def work(task: Task) -> None:
        await NESTINGS[nesting](task)

    run = await ff.submit(work)
    await run.result()
    assert (len(calls), len(set(calls))) == (4, 2)


async def test_a_def_does_not_run_on_the_event_loop_and_map_uses_64_threads(ff, sim):
    together, running = threading.Barrier(64), set()

    @step
    def meet(item: int) -> int:
        running.add(item)
        together.wait(30)
        count = len(running)
        together.wait(30)
        running.remove(item)
        return count

    @ff.handler
    async def work(task: Task) -> list[int]:
        assert await task.step(step(threading.get_ident)) != threading.get_ident()
        return await task.map(meet, range(128))

    assert set(await (await ff.submit(work)).result()) == {64}


async def test_a_background_task_that_calls_one_goes_on_while_the_handler_waits(ff, sim):
    async def later():
        await asyncio.sleep(0.02)
        calls.append(await key_later())

    def start():
        return asyncio.create_task(later())

    @ff.handler
    async def work(task: Task) -> None:
        other = start()
        await task.wait_for_signal("go")
        await other

    await ff.submit(work)
    await sim.settle()
    assert len(calls) == 1


async def test_debug_follows_declared_steps_without_running_them(ff, sim):
    @ff.handler
    def work(task: SyncTask) -> None:
        step(retries=1, undo=lambda *_: calls.append("undone"))(charge.__wrapped__)(7)
        task.wait_for_signal("go")

    run = await ff.submit(work)
    await sim.advance(60)
    assert [(stop.kind, stop.finding) for stop in await debug_both_ways(ff, sim, run)] == [("wait", None)] * 2
    assert len(calls) == 2


@pytest.mark.parametrize("function", [charge, charge_later, Till.charge])
async def test_a_mock_replaces_the_function_and_keeps_its_result_type(ff, sim, function):
    arguments = (Till(), 7) if function is Till.charge else (7,)

    @ff.handler
    async def work(task: Task) -> bool:
        return await task.step(function, *arguments) == Receipt(1)

    with mock.patch.object(function, "__wrapped__", side_effect=[OSError, Receipt(1)]) as fake:
        assert await (await ff.submit(work)).result()
    assert (fake.call_args_list, calls) == ([mock.call(*arguments)] * 2, [])
    with mock.patch.object(charge, "__wrapped__", return_value=3):
        assert charge(7) == 3


# Refusals


async def def_in_async_handler(task: Task):
    charge(7)


async def def_in_to_thread(task: Task):
    await asyncio.to_thread(charge, 7)


async def def_in_async_step(task: Task):
    await task.step("outer", lambda: charge(7))


def async_def_in_sync_handler(task: SyncTask):
    charge_later(7)


async def async_def_in_another_loop(task: Task):
    await task.step("outer", asyncio.to_thread, lambda: asyncio.run(charge_later(7)))


def without_task():
    charge(7)


async def in_provider(task: Task, receipt=Depends(lambda: charge(7))):
    pass


def in_sync_provider(task: SyncTask, receipt=Depends(lambda: charge(7))):
    pass


async def in_executor(task: Task):
    await asyncio.get_running_loop().run_in_executor(None, charge, 7)


async def nameless(task: Task):
    await task.step(lambda: charge(7))


async def called_instead_of_passed(task: Task):
    await task.step(charge_later(7))


async def key_outside_steps(task: Task):
    step_key()


REFUSALS = {
    def_in_async_handler: "write: await task.step(charge, ...)",
    def_in_to_thread: "write: await task.step(charge, ...)",
    def_in_async_step: "write: await task.step(charge, ...)",
    async_def_in_sync_handler: "write: task.step(charge_later, ...)",
    async_def_in_another_loop: "write: await task.step(charge_later, ...)",
    without_task: "Add that parameter",
    in_provider: "Call it from the handler",
    in_sync_provider: "Call it from the handler",
    in_executor: "Run it with task.step or task.map",
    nameless: 'task.step("name", function, ...)',
    called_instead_of_passed: "without calling it",
    key_outside_steps: "outside of a step",
}


@pytest.mark.central
@pytest.mark.parametrize("handler", REFUSALS)
async def test_a_call_that_cannot_be_a_step_is_refused_before_its_effect(ff, sim, handler):
    assert REFUSALS[handler] in await failure_of(ff, handler)
    assert calls == []


async def test_a_task_that_outlives_its_handler_makes_no_plain_call(ff, sim):
    go_on, tasks = asyncio.Event(), []

    async def later():
        await go_on.wait()
        await charge_later(7)

    @ff.handler
    async def work(task: Task) -> None:
        tasks.append(asyncio.create_task(later()))

    await (await ff.submit(work)).result()
    go_on.set()
    [error] = await asyncio.gather(*tasks, return_exceptions=True)
    assert ("after the handler had ended" in str(error), calls) == (True, [])


def generator():
    yield


@pytest.mark.central
@pytest.mark.parametrize(
    ("declare", "remedy"),
    [
        (lambda: step("charge"), 'name="charge"'),
        (lambda: step(retry=3), "no option 'retry'"),
        (lambda: step(retries=-1), "a whole number"),
        (lambda: step(name=""), "not empty"),
        (lambda: step(lambda: 1), "needs one"),
        (lambda: step(generator), "Return a list"),
        (lambda: step(classmethod(pay)), "below @classmethod"),
        (lambda: step(charge), "__wrapped__"),
        (lambda: step(undo="refund"), "takes a function"),
        (lambda: step(undo=lambda order: 0)(pay), "the step's result"),
        (lambda: step(undo=lambda result, order, more: 0)(pay), "'more'"),
        (lambda: step(name="pay", undo=lambda result, order: 0)(lambda order=1: 0), "'order'"),
        (lambda: step(name="pay", undo=lambda result: 0)(lambda *, order: 0), "'order'"),
        (lambda: step(undo=lambda result, order: 0)(Till.charge.__wrapped__), "after `self`"),
    ],
)
def test_a_wrong_declaration_is_refused_at_once(declare, remedy):
    with pytest.raises((TypeError, InvalidInput), match=remedy):
        declare()


# Thread pools


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def in_own_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


async def call(function, *args):
    function(*args)


BESIDE_A_HANDLER = {
    "a bare pool": lambda: call(in_pool, key),
    "the event loop": key_later,
    "the main thread": lambda: call(key),
    "a thread": lambda: call(in_own_thread, key),
    "to_thread": lambda: asyncio.to_thread(key),
    "the loop's executor": lambda: asyncio.get_running_loop().run_in_executor(None, key),
    "AnyIO's threads": lambda: anyio.to_thread.run_sync(key),
    "asgiref's threads": sync_to_async(key, thread_sensitive=False),
    "the plain function in a pool": lambda: call(in_pool, step(int).__wrapped__),
}


@pytest.mark.parametrize("place", BESIDE_A_HANDLER)
async def test_a_call_beside_a_running_handler_is_plain(ff, sim, place):
    go_on = asyncio.Event()

    @ff.handler
    async def work(task: Task) -> None:
        calls.append("running")
        await go_on.wait()

    await ff.submit(work)
    await until(lambda: calls)
    await BESIDE_A_HANDLER[place]()
    go_on.set()
    await sim.settle()
    assert sim.warnings == []


@step
def send() -> None:
    calls.append("send")


def unread(function):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function)


IN_A_HANDLERS_POOL = {
    "the step": lambda: in_pool(send),
    "its caller": lambda: in_pool(lambda: [send()]),
    "a pool in a pool": lambda: in_pool(in_pool, lambda: [send()]),
    "an async step": lambda: in_pool(lambda: asyncio.run(key_later())),
    "the step, unread": lambda: unread(send),
    "its caller, unread": lambda: unread(lambda: [send()]),
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("way", IN_A_HANDLERS_POOL)
async def test_a_call_in_a_handlers_pool_fails_the_run(ff, sim, way, is_async):
    def work(task: SyncTask) -> None:
        IN_A_HANDLERS_POOL[way]()

    async def work_async(task: Task) -> None:
        IN_A_HANDLERS_POOL[way]()

    run = await ff.submit(ff.handler(work_async if is_async else work))
    with pytest.raises(RunFailed, match=r"ThreadPoolExecutor.*task\.map"):
        await run.result()
    assert calls == []


def after_a_refusal():
    with pytest.raises(InvalidInput):
        in_pool(lambda: [send()])
    send()


ALLOWED_POOLS = {
    "no step": lambda task: in_pool(calls.append, "send"),
    "the plain function": lambda task: in_pool(send.__wrapped__),
    "in a step": lambda task: task.step("all", in_pool, send),
    "in a clean-up": lambda task: task.on_end("all", in_pool, send),
    "with the context": lambda task: in_pool(contextvars.copy_context().run, send),
    "task.map": lambda task: task.map(lambda _: send(), [1]),
    "a refusal that is handled": lambda task: after_a_refusal(),
}


@pytest.mark.parametrize("way", ALLOWED_POOLS)
async def test_other_uses_of_a_pool_are_not_refused(ff, sim, way):
    @ff.handler
    def work(task: SyncTask) -> None:
        ALLOWED_POOLS[way](task)

    await (await ff.submit(work)).result()
    assert calls == ["send"]


async def test_a_shared_pool_refuses_nothing_for_a_job_or_a_provider_or_outside_a_run(ff, sim):
    with ThreadPoolExecutor(1) as pool:

        def paying() -> None:
            pool.submit(send).result()

        @ff.handler
        def work(task: SyncTask, _=Depends(paying)) -> None:
            pool.submit(int).result()

        await (await ff.submit(work)).result()
        await (await ff.submit(ff.handler(paying))).result()
        paying()
    assert calls == ["send"] * 3


async def test_a_run_of_an_earlier_release_may_call_a_step_in_its_pool(ff, simulating):
    @ff.handler
    def work(task: SyncTask) -> None:
        in_pool(send)

    with earlier_workers():
        async with simulating(ff):
            await (await ff.submit(work)).result()
    assert calls == ["send"]


async def test_a_pool_that_is_given_the_context_has_the_journal(ff, sim):
    @ff.handler
    def work(task: SyncTask) -> None:
        in_pool(contextvars.copy_context().run, key)

    run = await ff.submit(work)
    await run.result()
    assert (await names_of(run), sim.warnings) == (["key"], [])
