"""Values that change by themselves, such as clocks, tokens and settings, repeat no call."""

import uuid
from dataclasses import dataclass, field

import pydantic
import pytest

from flowfabric import Depends, Retry, Task
from tests.task.matching.retries.programs import (
    BACKOFF_S,
    ITEMS,
    Errors,
    Settings,
    act,
    before_raising,
    cases,
    changes,
    clock,
    in_finally,
    loop,
    mark,
    now,
    once_each,
    settings,
    work,
    world,
)


@dataclass
class Api:
    host: str = "api"
    token: str = field(default_factory=lambda: uuid.uuid4().hex)


class Message(pydantic.BaseModel):
    item: str
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


def publish(message):
    mark(message.item)


def write_line(text):
    mark(text[0])


def price(item, cache):
    cache.setdefault(item, 5)
    mark(item)


SHAPES = pytest.mark.parametrize("shape", [in_finally, before_raising])


@SHAPES
@cases(
    "make",
    {
        "timestamp": clock,
        "datetime": now,
        "token": Api,
        "log context": lambda: {"job": 7, "process": world.failures},
    },
)
@cases(
    "release",
    {
        "argument": lambda task, value: task.step("release", act, "release", value),
        "keyword": lambda task, value: task.step("release", act, "release", detail=value),
        "closure": lambda task, value: task.step("release", lambda: act("release", value)),
    },
)
async def test_a_local_value_that_varies_repeats_no_call(finish, did, shape, make, release):
    async def job(task: Task):
        value = make()
        await shape(task, lambda: release(task, value))

    run = await finish(job, "job")
    assert did == ["release", "job"]
    assert await changes(run) == [("release", "reused")]


@SHAPES
@cases("provider", {"corrected": settings, "new token": Api, "unchanged": lambda: Settings(password="x")})
async def test_a_dependency_repeats_no_call(finish, did, shape, provider):
    def provide():
        return provider()

    async def job(task: Task, value: object = Depends(provide)):
        await shape(task, lambda: task.step("release", act, "release", value))

    await finish(job, "job")
    assert did == ["release", "job"]


@pytest.mark.slow
@cases("failures", {"before the third attempt": 2, "while the retry sleeps": 1})
async def test_a_setting_that_is_corrected_later_repeats_no_cleanup(sim, start, did, failures):
    password = "expired"

    async def job(task: Task, current: Settings = Depends(lambda: Settings(password=password))):
        try:
            await task.step("job", act, "job", current)
        finally:
            await task.step("release", act, "release", current)
        await task.sleep(BACKOFF_S)
        await task.step("after", act, "after")

    run = await start(job, *["job"] * failures)
    await sim.advance(1.5 * BACKOFF_S)
    assert world.tries == {"job": 2, "release": 1}
    password = "corrected"
    await run.result()
    assert did == ["release", "job", "after"]


@pytest.mark.central
@SHAPES
@cases("is_early", {"read after the failure": False, "read before it": True})
async def test_the_recorded_time_repeats_no_call(finish, did, shape, is_early):
    async def job(task: Task):
        began = await task.now() if is_early else None

        async def release():
            await task.step("release", act, "release", began or await task.now())

        await shape(task, release)

    await finish(job, "job")
    assert did == ["release", "job"]


@pytest.mark.parametrize("name", ["mark", "mark {}"])
@cases(
    "call",
    {
        "time": lambda item: (mark, item, now()),
        "default id": lambda item: (publish, Message(item=item)),
        "item and time in one text": lambda item: (write_line, f"{item} at {clock()}"),
    },
)
async def test_a_varying_value_repeats_no_item_of_a_loop(finish, did, name, call):
    async def job(task: Task):
        await loop(task, lambda item: task.step(name.format(item), *call(item)))

    await finish(job, "work b", strict=False)
    assert sorted(did) == once_each("work", "mark")


async def test_texts_with_times_are_told_apart_by_their_other_words(finish, did):
    async def job(task: Task):
        with Errors() as errors:
            for item in errors.successes(await task.map(work, list(ITEMS), return_exceptions=True)):
                await task.step("log", write_line, f"{item} at {clock()}")

    await finish(job, "work b")
    assert sorted(did) == once_each("work", "mark")


async def test_a_local_cache_that_steps_fill_repeats_no_item(finish, did):
    async def job(task: Task):
        cache = {}
        await loop(task, lambda item: task.step(f"price {item}", lambda: price(item, cache)))

    await finish(job, "work b", strict=False)
    assert sorted(did) == once_each("work", "mark")


async def test_the_empty_cache_of_a_new_process_repeats_no_item(sim, start, did):
    cache = {}

    async def job(task: Task):
        await loop(task, lambda item: task.step(f"price {item}", price, item, cache))

    run = await start(job, "work b", strict=False)
    await sim.settle()
    cache.clear()
    await run.result()
    assert sorted(did) == once_each("work", "mark")


async def test_another_text_of_the_same_error_repeats_no_alert(finish, did):
    async def job(task: Task):
        try:
            await task.step("job", act, "job")
        except ConnectionError as error:
            await task.step("alert", act, f"alert: {error}")
            raise

    await finish(job, "job", "job")
    assert did == ["alert: job is down (request 1)", "job"]


async def test_a_fallback_with_a_time_is_kept_when_a_later_step_fails(finish, did):
    async def job(task: Task):
        try:
            await task.step("primary", act, "primary")
        except ConnectionError:
            await task.step("backup", act, "backup", clock())
        await task.step("after", act, "after", clock())

    await finish(job, "primary", "after")
    assert did == ["backup", "after"]


async def test_a_step_with_a_time_runs_once_after_the_handlers_own_exception(finish, did):
    async def job(task: Task):
        try:
            {}["customer"]
        except KeyError as error:
            await task.step("create", act, "create", now())
            if task.attempt == 0:
                raise Retry("not ready", after=BACKOFF_S) from error

    await finish(job)
    assert did == ["create"]


@pytest.mark.parametrize("pattern", ["reports/{status}/{id}.json", "{id}-{status}.json"])
@pytest.mark.parametrize(("after", "uploads"), [("done", 2), ("open", 1)])
async def test_an_id_in_a_file_name_hides_no_other_part(finish, did, pattern, after, uploads):
    async def job(task: Task):
        status = "open"
        try:
            await task.step("job", act, "job")
            status = after
        finally:
            await task.step("upload", act, "upload", pattern.format(status=status, id=uuid.uuid4()))

    await finish(job, "job")
    assert did.count("upload") == uploads
