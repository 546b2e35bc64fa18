"""A re-run that picks another item from a recorded set than the first run is held back.

That holds even with ``strict=False``, which lets other changes of arguments pass.
"""

import itertools
from dataclasses import dataclass
from enum import StrEnum

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.codec import Encrypt
from flowfabric.task.matching.received_sets import ReceivedSets
from flowfabric.testing import simulate
from tests.support.simulations import also_served
from tests.worker.reruns import why

order = ["ann", "bob", "cy", "dee"]
clock = itertools.count()


class Person(StrEnum):
    """A string whose hash the tests can change, as a new process does."""

    ANN, BOB, CY, DEE = order

    def __hash__(self):
        return order.index(self.value)


@dataclass
class Team:
    people: frozenset[Person]


@dataclass
class Client:
    last_asked: str = "dee"

    def ask(self, person, _client):
        self.last_asked = person


client = Client()


def on_call() -> set[Person]:
    return set(Person)


def find_team() -> list[Team]:
    return [Team(frozenset(Person))]


def ignore(*_arguments, **_keywords):
    pass


async def from_model(task, _given):
    return (await task.step("find", find_team))[0].people


async def from_signal(task, _given):
    return (await task.wait_for_signal("people", payload_type=set[Person])).payload


async def from_run(_task, _given):
    return await (await declared["app"].submit(declared["find"])).result()


async def from_input(_task, given):
    return given


async def from_state(task, _given):
    await task.set_state(on_call())
    return await task.state(set[Person])


SOURCES = {
    "state": from_state,
    "step": lambda task, _given: task.step("find", on_call),
    "model": from_model,
    "signal": from_signal,
    "input": from_input,
    "run": from_run,
    "child": lambda task, _given: task.call(declared["find"]),
}
declared = {}


def in_closure(task, people):
    first = str(next(iter(people)))
    return task.step("ask", lambda: ignore(first))


PICKS = {
    "first": lambda task, people: task.step("ask", ignore, next(iter(people))),
    "keyword": lambda task, people: task.step("ask", ignore, mail={"to": set(people).pop()}),
    "text": lambda task, people: task.step("ask", ignore, f"Please review, {next(iter(people))}."),
    "address": lambda task, people: task.step("ask", ignore, f"{next(iter(people))}@example.org"),
    "inside a word too": lambda task, people: task.step(
        "ask", ignore, f"A deep, annual review by {next(iter(people))}"
    ),
    "key": lambda task, people: task.step("ask", ignore, {next(iter(people)): "reviewer"}),
    "twice": lambda task, people: task.step("ask", ignore, who := next(iter(people)), f"Dear {who}"),
    "beside all": lambda task, people: task.step(
        "ask", ignore, {"to": next(iter(people)), "of": sorted(people)}
    ),
    "closure": in_closure,
    "child": lambda task, people: task.call("ask", next(iter(people))),
    "run": lambda _task, people: declared["app"].submit("ask", next(iter(people))),
    "children": lambda task, people: task.map("ask", list(people)[:1]),
}
HARMLESS = {
    "whole set": lambda task, people: task.step("ask", ignore, people, next(clock)),
    "whole list": lambda task, people: task.step("ask", ignore, list(people)),
    "spread": lambda task, people: task.step("ask", ignore, *people),
    "subset": lambda task, people: task.step("ask", ignore, list(people - {Person.ANN, Person.BOB})),
    "client": lambda task, people: task.step("ask", client.ask, min(people), client),
    "joined": lambda task, people: task.step("ask", ignore, ", ".join(people)),
    "sorted": lambda task, people: task.step("ask", ignore, min(people), next(clock)),
}


def declare(ff, source, pick, **options):
    @ff.handler
    async def ask(person: str) -> None:
        pass

    @ff.handler
    async def find() -> set[Person]:
        return on_call()

    @ff.handler(lock="people", **options)
    async def assign(task: Task, given: set[Person]) -> None:
        await pick(task, await source(task, given))
        await task.sleep(3_600)
        await task.step("pay", ignore)

    declared.update(app=ff, find=find)
    return assign


async def after_another_process(ff, sim, handler, given=()):
    run = await ff.submit(handler, set(given))
    await run.signal("people", list(Person))
    await sim.advance(60)
    order.reverse()
    await sim.advance(4_000)
    return run


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("pick", PICKS)
async def test_another_pick_is_held_back(ff, sim, source, pick):
    handler = declare(ff, SOURCES[source], PICKS[pick], strict=False)
    run = await after_another_process(ff, sim, handler, Person if source == "input" else ())
    assert "another item of a set" in await why(sim, run)


@pytest.mark.parametrize("use", HARMLESS)
async def test_a_use_that_does_not_depend_on_the_order_continues(ff, sim, use):
    run = await after_another_process(ff, sim, declare(ff, SOURCES["step"], HARMLESS[use], strict=False))
    assert await run.state() == "completed"


@pytest.mark.slow
@also_served
@pytest.mark.parametrize("pick", ["first", "children"])
async def test_the_run_continues_where_the_set_has_its_first_order(ff, sim, pick):
    run = await after_another_process(ff, sim, declare(ff, SOURCES["step"], PICKS[pick]))
    assert await run.state() == "waiting"
    order.reverse()
    await sim.advance(4_000)
    assert await run.state() == "completed"


@pytest.mark.slow
@pytest.mark.parametrize(("use", "state"), [(PICKS["first"], "waiting"), (HARMLESS["sorted"], "completed")])
async def test_encrypted_picks_are_compared_too(use, state):
    ff = FlowFabric(codec=Encrypt({"k1": b"k" * 32}))
    handler = declare(ff, SOURCES["step"], use, strict=False)
    async with simulate(ff) as sim:
        assert await (await after_another_process(ff, sim, handler)).state() == state


async def test_a_reworded_text_that_names_an_item_continues(ff, sim):
    texts = iter(["Ask ann.", *["Please ask bob."] * 9])
    handler = declare(
        ff, SOURCES["step"], lambda task, _people: task.step("ask", ignore, next(texts)), strict=False
    )
    assert await (await after_another_process(ff, sim, handler)).state() == "completed"


async def test_a_number_that_a_set_also_has_may_change(ff, sim):
    def hours() -> set[int]:
        return set(range(24))

    times = iter([9])
    handler = declare(
        ff,
        lambda task, _given: task.step("find", hours),
        lambda task, _hours: task.step("ask", ignore, next(times, 10)),
        strict=False,
    )
    assert await (await after_another_process(ff, sim, handler)).state() == "completed"


@pytest.mark.slow
async def test_a_pick_is_noticed_after_many_calls_whose_arguments_change(ff, sim):
    def accounts() -> set[str]:
        return {f"account {number}" for number in range(1_000)}

    async def pick(task, people):
        for account in sorted(await task.step("accounts", accounts))[:40]:
            await task.step("check", ignore, account, next(clock))
        await PICKS["first"](task, people)

    run = await after_another_process(ff, sim, declare(ff, SOURCES["step"], pick))
    assert "another item of a set" in await why(sim, run)


async def test_a_process_searches_only_once_for_each_changed_call(ff, sim, did, monkeypatch):
    monkeypatch.setattr(ReceivedSets, "with_other_picks", lambda _sets, name, _values: did.append(name) or ())

    @ff.handler(resident=False, strict=False)
    async def remind(task: Task):
        for person in sorted(await task.step("find", on_call)):
            await task.step(person.value, ignore, person, next(clock))
            await task.sleep(60)

    await (await ff.submit(remind)).result()
    assert did == sorted(order)


@pytest.mark.central
@pytest.mark.parametrize("is_concerned", [False, True])
async def test_another_pick_holds_back_only_a_rollback_that_it_concerns(ff, sim, did, is_concerned):
    @ff.handler(resident=False, strict=False)
    async def review(task: Task):
        asked = []
        await task.on_rollback("release", did.append, asked if is_concerned else "room")
        person = next(iter(await task.step("find", on_call)))
        await task.step("ask", ignore, person)
        asked.append(person)
        await task.wait_for_signal("done")

    run = await ff.submit(review)
    await sim.settle()
    order.reverse()
    await run.cancel()
    await sim.settle()
    order.reverse()
    assert (await run.state(), did) == (("waiting", []) if is_concerned else ("cancelled", ["room"]))
