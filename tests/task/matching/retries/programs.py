"""Steps with effects and outages, and parts of handlers that go on after a failure."""

import itertools
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace

import pydantic
import pytest

from flowfabric.stores.scan import all_events

BACKOFF_S = 100
ITEMS = "abcde"

world = SimpleNamespace()
"""What steps act on. It is global, because a closure's data and an object's attributes count as values."""
_readings = itertools.count(1_800_000_000.5)


@dataclass
class Invoice:
    id: str


class Settings(pydantic.BaseModel):
    password: str
    host: str = "mail"


def act(effect, *_details, **_named):
    world.tries[effect] += 1
    if world.tries[effect] <= world.outages[effect]:
        world.failures += 1
        raise ConnectionError(f"{effect} is down (request {world.tries[effect]})")
    world.did.append(effect)


def work(item, *_details):
    act(f"work {item}")
    return item


def send(invoice):
    return f"receipt {work(invoice.id)}"


def mark(item, *_details):
    act(f"mark {item}")


def save(items):
    act(f"save {''.join(items)}")


async def crash_once():
    world.tries["crash"] += 1
    if world.tries["crash"] == 1:
        await world.sim.crash()


def clock():
    """Like ``time.time``, but no two readings are equal."""
    return next(_readings)


def now():
    return datetime.fromtimestamp(clock(), UTC)


def settings():
    """Return settings that somebody corrects after the first failure."""
    return Settings(password="corrected" if world.failures else "expired")


class Errors(list):
    """Collects errors, and raises them at the end of its block: as a group, unless there is only one."""

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        if self and kind is None:
            raise self[0] if len(self) == 1 else ExceptionGroup("some items failed", list(self))

    @contextmanager
    def collect(self, kind=ConnectionError):
        try:
            yield
        except kind as error:
            self.append(error)

    def successes(self, outcomes):
        self.extend(one for one in outcomes if isinstance(one, Exception))
        return [one for one in outcomes if not isinstance(one, Exception)]


async def loop(task, then, items=ITEMS, step=work):
    """Work on all items, call ``then`` for those that succeed, and raise the errors at the end."""
    errors = []
    for item in items:
        try:
            await task.step("work", step, item)
        except ConnectionError as error:
            errors.append(error)
        else:
            await then(item)
    if errors:
        raise ExceptionGroup("some items failed", errors)


async def in_finally(task, then):
    try:
        await task.step("job", act, "job")
    finally:
        await then()


async def before_raising(task, then):
    with Errors() as errors:
        with errors.collect():
            await task.step("job", act, "job")
        await then()


def once_each(*verbs, items=ITEMS):
    """Return the sorted effects of applying every verb to every item."""
    return sorted(f"{verb} {item}" for verb in verbs for item in items)


def cases(names, table):
    return pytest.mark.parametrize(names, list(table.values()), ids=list(table))


async def changes(run):
    """Return the call and the effect of each ``call_changed`` event."""
    events = [one.event async for one in all_events(world.sim.engine.store, run.execution_id)]
    return [(one.data["call"], one.data["effect"]) for one in events if one.name == "call_changed"]
