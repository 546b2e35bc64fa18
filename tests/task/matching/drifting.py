"""Handlers whose arguments drift, and correct ones that only look as if they might."""

import asyncio
import itertools
import traceback
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

import pydantic

from flowfabric import Depends, Every, FlowFabric, Task
from flowfabric.contracts import ExplainExecutionArgs
from flowfabric.stores.scan import all_events

clock = itertools.count(1_000).__next__


def use(*_, **__):
    pass


def fail():
    raise ValueError(clock())


def echo(value: int = 0) -> int:
    return value


async def drift_of(sim, run):
    events = [one.event async for one in all_events(sim.engine.store, run.execution_id)]
    return [(one.data["call"], one.data["ordinal"]) for one in events if one.name == "drift"]


async def why(sim, run):
    return (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence


@dataclass
class Client:
    token: int


class Order(pydantic.BaseModel):
    cents: int = 100

    @cached_property
    def euros(self):
        return self.cents / 100


def app_with(body, *, handler=None, **options):
    """Return an app whose handler awaits ``body``, is re-run twice, and then has one more effect."""
    ff = FlowFabric("memory://", **options)
    ff.effects = []
    ff.handler(echo)

    @ff.handler(**handler or {})
    async def job(task: Task, value: int = 0, client=Depends(lambda: Client(clock()))) -> None:
        task.app, task.client, task.value = ff, client, value
        await body(task)
        await task.sleep(60)
        await task.sleep(60)
        await task.step("last", ff.effects.append, "last")

    return ff


def stamp(task):
    return task.step("stamp", use, clock())


def in_closure(task):
    now = clock()
    return task.step("stamp", lambda: use(now))


def in_flow(task, value):
    flow = task.app.flow("one")
    flow.add(task.app.handlers["echo"], value)
    return task.app.submit_flow(flow)


async def signal(task, value):
    await (await task.app.submit("echo", delay=999)).signal("go", value)


CALLS = {
    "step": lambda task, value: task.step("stamp", use, value),
    "keyword": lambda task, value: task.step("stamp", use, at=value),
    "closure": lambda task, value: task.step("stamp", lambda: use(value)),
    "model": lambda task, value: task.step("stamp", use, [Order(cents=value)]),
    "beside a dependency": lambda task, value: task.step("stamp", use, task.client, value),
    "numbers as keys": lambda task, value: task.step("stamp", use, {1: value, 2: 0}),
    "a long number": lambda task, value: task.step("stamp", use, 2**99 + value, {1, "a"}),
    "branch": lambda task, value: task.gather(task.step("stamp", use, value), task.step("other", use)),
    "map": lambda task, value: task.map(use, [1, value]),
    "child": lambda task, value: task.call("echo", value),
    "children": lambda task, value: task.map("echo", [1, value]),
    "submission": lambda task, value: task.app.submit("echo", value, delay=5),
    "submissions": lambda task, value: task.app.submit_many("echo", [1, value]),
    "flow": in_flow,
    "signal": signal,
}


async def caught_error(task):
    try:
        await task.step("fail", fail)
    except ValueError as error:
        await task.step("log", use, error, str(error), repr(error), traceback.format_exc())


async def cached(task):
    order = Order()
    await task.step("read", lambda one: one.euros, order)
    await task.step("send", use, [order])


async def from_step(task):
    await task.step("stamp", use, await task.step("now", clock), await task.now())


async def in_step(task):
    async def outer():
        await stamp(task)
        await task.sleep(1)

    await task.step("outer", outer)


async def as_completed(task):
    async def one(number):
        await task.sleep(5 - number)
        return number

    for position, done in enumerate(asyncio.as_completed([*map(one, range(3))])):
        await task.step("use", use, position, await done)


async def approval(task):
    with suppress(TimeoutError):
        await task.wait_for_approval(of=["ada"], notify=use, timeout=5)


CORRECT = {
    "a dependency": lambda task: task.step("use", use, task.client),
    "a new client": lambda task: task.step("use", use, object(), 1),
    "a set": lambda task: task.step("use", use, set("abcdef")),
    "a clock in a lambda": lambda task: task.step("use", lambda: use(clock())),
    "task.attempt": lambda task: task.step("use", use, task.attempt),
    "task.resumed": lambda task: task.step("use", use, task.resumed),
    "task.fence": lambda task: task.step("use", use, task.fence),
    "the run's ids": lambda task: task.step("use", use, task.execution_id, task.idempotency_key),
    "a schedule": lambda task: task.app.create_schedule("nightly", Every(9_999), "echo"),
    **{body.__name__: body for body in (caught_error, cached, from_step, in_step, as_completed, approval)},
}
