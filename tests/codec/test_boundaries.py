"""At every place where a value is stored, it arrives as it was sent or is refused before any effect."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any, Literal

import httpx
import numpy as np
import pydantic
import pytest
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel

from flowfabric import Every, FlowFabric, RunFailed, SyncTask, Task, sync
from flowfabric.codec import (
    Undecodable,
    Unencodable,
    decode_result,
    decode_value,
    encode_result,
    encode_value,
)
from flowfabric.testing import simulate
from tests.codec.samples import (
    SELF_DESCRIBING,
    TYPED,
    UNVALIDATED,
    Address,
    Change,
    Charged,
    Event,
    Refunded,
    Sum,
    picture,
)
from tests.worker.stage import work_once

pytestmark = pytest.mark.library

RESULTS = TYPED | UNVALIDATED


def typed(function, **annotations):
    function.__annotations__ = annotations
    return function


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", TYPED)
async def test_an_input_arrives_as_it_was_sent(ff, sim, name):
    value, kind = TYPED[name]
    seen = []

    async def taking(given):
        seen.append(given)

    handler = ff.handler(typed(taking, given=kind))

    @ff.handler
    async def parent(task: Task) -> None:
        await task.call(handler, value)

    await ff.submit(handler, value)
    await ff.submit_many(handler, [value])
    await ff.submit(parent)
    flow = ff.flow("one")
    flow.add(handler, value)
    await ff.submit_flow(flow)
    await ff.create_schedule("hourly", Every(timedelta(hours=1)), handler, value)
    await sim.advance(timedelta(hours=1))
    assert list(map(picture, seen)) == [picture(value)] * 5


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", SELF_DESCRIBING)
async def test_a_value_arrives_although_its_sender_does_not_know_the_type(ff, sim, name):
    value, kind = SELF_DESCRIBING[name]
    seen = []

    async def waiting(task, given):
        await task.step("first", int)
        seen.append(given)
        seen.append((await task.wait_for_signal("more", payload_type=kind)).payload)

    ff.handler(signals={"more": kind})(typed(waiting, given=kind))
    known, ff._submissions._handlers = ff._submissions._handlers, {}
    run = await ff.submit("waiting", value)
    ff._submissions._handlers = known
    await sim.settle()
    await run.signal("more", value)
    await run.result()
    await run.fork("first", input=value)
    await sim.settle()
    assert list(map(picture, seen)) == [picture(value)] * 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", RESULTS)
async def test_a_result_arrives_as_it_was_returned(ff, sim, name):
    value, kind = RESULTS[name]
    calls, seen = [], []

    def step():
        calls.append(1)
        return value

    async def returning():
        return value

    child = ff.handler(typed(returning, **{"return": kind}))

    @ff.handler
    async def parent(task: Task) -> None:
        seen.append(await task.step("step", typed(step, **{"return": kind})))
        found = [await task.call(child), *await task.map(child, [None, None])]
        await task.sleep(1)
        seen.extend(found)

    await (await ff.submit(parent)).result()
    seen.append(await (await ff.submit(child)).result())
    assert len(seen) > 5
    assert list(map(picture, seen)) == [picture(value)] * len(seen)
    assert calls == [1]


@pytest.mark.parametrize("name", ["patches", "langchain", "new word", "validator that converts"])
async def test_a_result_reaches_the_next_member_of_a_flow(ff, sim, name):
    value, kind = RESULTS[name]
    seen = {}

    async def returning():
        return value

    @ff.handler
    async def taking(task: Task) -> None:
        seen.update(await task.inputs(kind))

    flow = ff.flow("two")
    flow.add(taking, after=flow.add(ff.handler(typed(returning, **{"return": kind})), name="first"))
    await (await ff.submit_flow(flow)).result()
    assert picture(seen) == picture({"first": value})


def test_a_reader_that_demands_another_type_does_not_get_an_unvalidated_result():
    with pytest.raises(Undecodable):
        decode_result(*encode_result("text", int, "step"), int, is_own_type=False)


@pytest.mark.central
def test_the_blocking_api_keeps_values_too():
    app = sync.FlowFabric()
    seen = []

    def run(task, values):
        for name, (value, kind) in RESULTS.items():
            seen.append(task.step(name, typed(lambda value=value: value, **{"return": kind})))
        return values

    value, kind = TYPED["patches"]
    handler = app.handler(typed(run, task=SyncTask, values=kind, **{"return": kind}))
    with simulate(app):
        assert picture(app.submit(handler, value).result()) == picture(value)
    assert list(map(picture, seen)) == [picture(value) for value, _ in RESULTS.values()]


@pytest.mark.subprocess
@pytest.mark.realtime
@pytest.mark.slow
async def test_a_step_in_a_process_keeps_its_type():
    async with FlowFabric("memory://") as app:

        @app.handler
        async def stepping(task: Task) -> bool:
            return await task.with_options(process=True).step("folder", Path, "/srv") == Path("/srv")

        assert (await work_once(app, stepping)).result == b"true"


class Verdict(pydantic.BaseModel):
    approved: bool
    change: Change


async def test_an_approval_keeps_the_fields_that_were_set(ff, sim):
    @ff.handler
    async def asking(task: Task) -> dict:
        decision = await task.wait_for_approval(payload_type=Verdict)
        return decision.answers[0].payload.change.model_dump(exclude_unset=True)

    run = await ff.submit(asking)
    await sim.settle()
    await run.approve(by="ana", change=Change(note=None))
    assert await run.result() == {"note": None}


async def test_notes_frames_and_untyped_steps_hold_plain_data(ff, sim):
    value = {"file": TYPED["path"][0], "mean": np.float32(0.5), "all": np.arange(2), "to": Address()}
    plain = {"file": "/srv/a.txt", "mean": 0.5, "all": [0, 1], "to": {"street": None, "town": "Bonn"}}

    @ff.handler
    async def telling(task: Task):
        await task.note(mean=value["mean"], file=value["file"])
        await task.emit("value", value)
        return await task.step("value", lambda: value)

    run = await ff.submit(telling)
    assert await run.result() == plain
    assert await run.notes() == {"mean": 0.5, "file": "/srv/a.txt"}
    assert [frame.payload async for frame in run.stream()] == [
        json.dumps(plain, separators=(",", ":")).encode()
    ]


async def test_the_run_of_an_agent_can_be_one_step(ff, sim):
    agent, seen = Agent(TestModel(custom_output_text="hello")), []

    @ff.handler
    async def asking(task: Task) -> None:
        result = await task.step("ask", agent.run, "hi")
        seen.append((result.output, result.all_messages(), result.usage))
        await task.sleep(1)

    await (await ff.submit(asking)).result()
    assert seen[0] == seen[1]
    assert (seen[0][0], len(seen[0][1])) == ("hello", 2)


@pytest.mark.parametrize("name", sorted(UNVALIDATED.keys() - {"extra key"}))
def test_an_input_that_would_not_pass_validation_unchanged_is_refused(name):
    with pytest.raises((Undecodable, Unencodable)):
        encode_value(*UNVALIDATED[name])


def test_a_lenient_subclass_does_not_make_an_invalid_input_pass():
    class Strict(pydantic.BaseModel):
        reason: Literal["stop"]

    class Lenient(Strict):
        reason: str

    with pytest.raises(Undecodable, match="would come back as a Lenient"):
        encode_value(Strict.model_construct(reason="eos"), Strict)
    assert type(decode_value(*encode_value(Lenient(reason="eos"), Strict), Strict)) is Lenient


def test_a_sender_cannot_switch_validation_off_or_name_a_foreign_class():
    value, kind = UNVALIDATED["new word"]
    with pytest.raises(Undecodable, match="finish_reason"):
        decode_value(*encode_result(value, kind, "step"), kind)
    with pytest.raises(Undecodable, match="got the class 'Address'"):
        decode_value(b'{"__flowfabric_class__"\t\t:"Address"}', "json", Event)


def test_a_deep_tree_of_subclasses_is_read_in_one_pass_for_each_level():
    tree = Refunded(1)
    for _ in range(30):
        tree = Sum([tree, Charged(2)])
    assert decode_value(*encode_value(tree, Event), Event) == tree


async def test_a_validator_that_refuses_by_now_stops_no_work_half_way(ff, sim):
    is_open = [True]

    def still_open(cents: int) -> int:
        assert is_open[0]
        return cents

    class Offer(pydantic.BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(still_open)]
        until: datetime = datetime(2026, 1, 2, tzinfo=UTC)

    def quote() -> Offer:
        return Offer(cents=2)

    @ff.handler
    async def buying(task: Task, first: Offer) -> list[Any]:
        second = await task.step("quote", quote)
        is_open[0] = False
        await task.sleep(1)
        return [first.cents, second.model_dump(exclude_unset=True), second.until.day]

    assert await (await ff.submit(buying, Offer(cents=1))).result() == [1, {"cents": 2}, 2]


@pytest.mark.parametrize("changed", [dict[str, str], Address | list[int], Charged, bytes])
def test_a_recorded_result_does_not_pass_as_another_type(changed):
    with pytest.raises(Undecodable):
        decode_result(*encode_result([1.5], list[float], "step"), changed)


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Embedding(pydantic.BaseModel, arbitrary_types_allowed=True):
    vector: np.ndarray


@dataclass
class Unfinished:
    part: Nowhere  # noqa: F821


@pytest.mark.parametrize(
    "kind", [Login, list[Login] | None, Embedding, Unfinished, np.ndarray, httpx.Response], ids=str
)
async def test_a_step_whose_result_could_not_be_stored_does_not_run(ff, sim, kind):
    calls = []

    @ff.handler
    async def stepping(task: Task) -> None:
        await task.step("step", typed(lambda: calls.append(1), **{"return": kind}))

    with pytest.raises(RunFailed, match="the result of step 'step' cannot be"):
        await (await ff.submit(stepping)).result()
    assert calls == []


@dataclass
class Order:
    cents: int
    currency: str = "EUR"


def test_a_dataclass_that_was_read_is_written_with_its_defaults():
    orders = decode_value(b'{"a":[{"cents":1}]}', "json", dict[str, list[Order]])
    assert encode_value(orders)[0] == b'{"a":[{"cents":1,"currency":"EUR"}]}'


@pytest.mark.central
async def test_a_key_that_was_stored_without_marks_still_finds_its_work():
    """Earlier releases wrote a model as they wrote the dict of all its fields."""
    async with FlowFabric("memory://") as app:

        @app.handler
        async def update(change: Address) -> None: ...

        async def submitted(value):
            run = await app.submit(update, value, idempotency_key="run")
            flow = app.flow("one")
            flow.add(update, value)
            await app.create_schedule("hourly", Every(timedelta(hours=1)), update, value)
            signal = await run.signal("more", value, idempotency_key="signal")
            flow_run = await app.submit_flow(flow, idempotency_key="flow")
            return (run.execution_id, flow_run.flow_id), type(signal).__name__

        ids, _ = await submitted({"street": "Elm", "town": "Bonn"})
        assert await submitted(Address(street="Elm")) == (ids, "SignalDuplicate")
