"""Random handlers whose arguments name their items act like a plain Python retry with cached results."""

import asyncio
import itertools
import os
import random
import sys
from collections import Counter

import pytest

from flowfabric import Task
from tests.task.matching.retries.programs import clock, world
from tests.worker.reruns import why

pytestmark = pytest.mark.exhaustive

SEEDS = range(int(os.environ.get("RETRY_SEEDS", "30")))


def generate(draw, numbers, depth=3):
    """Return a tree of blocks, each with its kind, a unique number, a step name and its inner blocks."""
    kinds = ["step", "step", "summary", "stamped", "sleep"] if depth < 3 else []
    kinds += (
        ["sequence", "loop", "loop", "finally", "except", "gather", "tasks", "successes"] if depth else []
    )
    kind = draw.choice(kinds)
    inner = [generate(draw, numbers, depth - 1) for _ in range(2 if depth else 0)]
    return kind, next(numbers), draw.choice(["send", "save"]), inner


async def perform(task, block, item, errors):
    kind, number, name, inner = block
    label = f"{number}{item}"

    async def both(own):
        for one in inner:
            await perform(task, one, own, errors)

    if kind in ("step", "stamped"):
        assert await task.step(name, effect, label, world.clock() if kind == "stamped" else None) == label
    elif kind == "summary":
        await task.step(name, record, label, sum(one.args[0].endswith(item) for one in errors))
    elif kind == "sleep":
        await task.sleep(1)
    elif kind == "sequence":
        await both(item)
    elif kind in ("finally", "except"):
        await react(task, block, item, errors)
    elif kind == "loop":
        for own in "abc":
            try:
                await both(own + item)
            except ConnectionError as error:
                errors.append(error)
    else:
        await branch(task, block, item, errors)


async def react(task, block, item, errors):
    kind, _, _, (work, cleanup) = block
    try:
        await perform(task, work, item, errors)
    except ConnectionError as error:
        errors.append(error)
        if kind == "except":
            await perform(task, cleanup, item, errors)
        raise
    finally:
        if kind == "finally" and isinstance(sys.exception(), ConnectionError | None):
            await perform(task, cleanup, item, errors)


async def branch(task, block, item, errors):
    kind, _, _, (work, then) = block
    gather, own_errors = asyncio.gather if kind == "tasks" else task.gather, {own + item: [] for own in "abc"}
    world.groups += 1  # A crash would repeat the unrecorded steps of the other branches.
    outcomes = await gather(
        *(perform(task, work, *one) for one in own_errors.items()), return_exceptions=True
    )
    world.groups -= 1
    for outcome in outcomes:
        if not isinstance(outcome, ConnectionError | None):
            raise outcome
    errors += [*filter(None, outcomes), *itertools.chain(*own_errors.values())]
    for own, outcome in zip(own_errors, outcomes, strict=True):
        if kind == "successes" and outcome is None:
            await perform(task, then, own, errors)


async def effect(label, _time):
    draw = random.Random(f"{world.seed} {label}")
    failures, crashes = draw.choice([0, 0, 0, 1, 1, 2]), draw.random() < 0.1
    if (
        crashes
        and world.may_crash
        and not world.groups
        and world.tries[label] == failures
        and label not in world.crashed
    ):
        world.crashed.add(label)
        await world.sim.crash()
    world.tries[label] += 1
    if world.tries[label] <= failures:
        raise ConnectionError(f"down: {label}")
    world.did.append(label)
    return label


async def record(label, count):
    world.did.append(f"{label}: {count} failed")


async def handle(task, blocks):
    errors, world.groups = [], 0
    try:
        for block in blocks:
            await perform(task, block, "", errors)
    except ConnectionError as error:
        errors.append(error)
    if errors:
        raise ExceptionGroup("some failed", errors)


class CachingTask:
    gather = staticmethod(asyncio.gather)

    def __init__(self):
        self.results = {}

    async def sleep(self, _seconds):
        pass

    async def step(self, _name, function, label, value):
        key = label, function is record and value
        if key not in self.results:
            self.results[key] = await function(label, value)
        return self.results[key]


@pytest.mark.parametrize("seed", SEEDS)
async def test_each_distinct_call_has_its_effect_once(ff, sim, seed):
    draw, numbers = random.Random(seed), itertools.count()
    blocks, model = [generate(draw, numbers) for _ in range(2)], CachingTask()
    strict = seed % 2 == 0  # A clock between steps is drift, so only the other handlers read one.
    world.clock = int if strict else clock
    vars(world).update(seed=seed, sim=sim, did=[], tries=Counter(), may_crash=False, crashed=set())
    while (await asyncio.gather(handle(model, blocks), return_exceptions=True))[0]:
        pass
    expected = Counter(world.did)
    vars(world).update(did=[], tries=Counter(), may_crash=True)

    @ff.handler(retries=100, backoff=1, version=1, strict=strict)
    async def job(task: Task):
        await handle(task, blocks)

    run = await ff.submit(job)
    await sim.advance(3_000)
    assert await run.state() == "completed", await why(sim, run)
    assert Counter(world.did) == expected
