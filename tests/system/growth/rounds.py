"""One round of a handler's loop for each kind of call."""

import asyncio
import uuid
from contextlib import suppress

import httpx

from flowfabric import errors
from flowfabric.contracts import FreshWaitpoint, Single
from flowfabric.integrations.httpx import http_client

ROUNDS = {}


def round_(function):
    ROUNDS[function.__name__] = function
    return function


async def echo(number: int) -> int:
    return number


async def fail(number: int) -> None:
    raise LookupError(number)


async def pair(number: int) -> set[str]:
    return {f"a{number}", f"b{number}"}


async def catch_failure(task, number):
    with suppress(LookupError):
        await task.step("fail", fail, number)


# Waits


@round_
async def wait_for_signal(ff, task, number):
    await task.wait_for_signal("say")


@round_
async def wait_for_signal_that_came_early(ff, task, number):
    async def send() -> None:
        await ff.run(task.execution_id).signal("early")

    await task.step("send", send)
    await task.wait_for_signal("early")


@round_
async def wait_for_signal_until_timeout(ff, task, number):
    with suppress(TimeoutError):
        await task.wait_for_signal("never", timeout=1)


@round_
async def wait_for_signal_until_asyncio_timeout(ff, task, number):
    with suppress(TimeoutError):
        async with asyncio.timeout(60):
            await task.wait_for_signal("never")


@round_
async def wait_for_approval(ff, task, number):
    await task.wait_for_approval(question=f"Send {number}?", timeout=60)


@round_
async def wait_for_approval_that_a_deployment_rewords(ff, task, number):
    # Digits could contain the caught error's text by chance, and such a call's values are read twice.
    app = "".join(chr(ord("a") + int(digit)) for digit in str(id(ff)))
    await task.wait_for_approval(question=f"Send {number} from app {app}?")


@round_
async def approve_call(ff, task, number):
    await task.approve_call(echo, {"number": number})


@round_
async def sleep(ff, task, number):
    await task.sleep(1)


@round_
async def suspend(ff, task, number):
    waitpoint = FreshWaitpoint(waitpoint_id=str(uuid.UUID(int=number, version=4)), waitpoint_key="never")
    await task.suspend(Single(waitpoint_key="never"), (waitpoint,), timeout=1)


@round_
async def create_waitpoint(ff, task, number):
    await task.wait_for_signal("say", waitpoint=await task.create_waitpoint(f"key-{number}"))


@round_
async def waitpoint_link(ff, task, number):
    waitpoint = await task.create_waitpoint(f"key-{number}")
    task.waitpoint_link(waitpoint, "say", public_url="http://localhost")
    await task.wait_for_signal("say", waitpoint=waitpoint)


# Steps


@round_
async def step(ff, task, number):
    await task.step("echo", echo, number)


@round_
async def step_with_its_own_name(ff, task, number):
    await task.step(f"echo {number}", echo, number)


@round_
async def step_with_a_closure(ff, task, number):
    async def closure() -> int:
        return number

    await task.step("closure", closure)


@round_
async def step_that_returns_a_set(ff, task, number):
    await task.step("echo", echo, len(await task.step("pair", pair, number)))


@round_
async def step_with_steps_inside(ff, task, number):
    async def outer() -> int:
        return await task.step("inner", echo, number)

    await task.step("outer", outer)


@round_
async def step_in_an_except_block(ff, task, number):
    try:
        await task.step("try", fail, number)
    except LookupError:
        await task.step("report", echo, number)


@round_
async def step_in_a_task_group(ff, task, number):
    async with asyncio.TaskGroup() as group:
        group.create_task(step(ff, task, number))
        group.create_task(step(ff, task, -number))


@round_
async def step_in_asyncio_gather(ff, task, number):
    await asyncio.gather(task.step("one", echo, number), task.step("two", echo, number))


@round_
async def step_under_a_timeout(ff, task, number):
    await asyncio.wait_for(task.step("echo", echo, number), 60)


@round_
async def with_options(ff, task, number):
    tries = [echo, fail]

    async def flaky() -> int:
        return await tries.pop()(number)

    await task.with_options(retries=1, backoff=0, timeout=60).step("flaky", flaky)


@round_
async def with_options_around_steps(ff, task, number):
    tries = [echo, fail]

    async def inner() -> int:
        return await tries.pop()(number)

    async def outer() -> int:
        try:
            return await task.step("inner", inner)
        finally:
            await task.step("close", echo, number)

    await task.with_options(retries=1, backoff=0).step("outer", outer)


@round_
async def request_that_is_refused_in_a_branch(ff, task, number):
    async def request():
        transport = httpx.MockTransport(lambda _: httpx.Response(503))
        async with http_client(task, transport=transport) as client:
            try:
                (await client.post(f"http://localhost/{number}")).raise_for_status()
            except httpx.HTTPStatusError:
                await task.step("report", echo, number)

    await task.gather(request())


@round_
async def on_rollback(ff, task, number):
    await task.on_rollback("undo", echo, await task.step("do", echo, number))


@round_
async def on_end(ff, task, number):
    await task.on_end("release", echo, await task.step("acquire", echo, number))


async def own_request(ff, task):
    async def send() -> None:
        with suppress(TimeoutError):
            await ff.run(task.execution_id).ask("question", timeout=0)

    await task.step("send", send)
    return await task.wait_for_signal("question")


@round_
async def reply(ff, task, number):
    await task.reply(await own_request(ff, task), number)


@round_
async def decline(ff, task, number):
    await task.decline(await own_request(ff, task), "no")


# Groups


@round_
async def gather(ff, task, number):
    await task.gather(step(ff, task, number), sleep(ff, task, number))


@round_
async def race(ff, task, number):
    await task.race(task.wait_for_signal("say"), task.sleep(60))


@round_
async def race_that_a_child_wins(ff, task, number):
    await task.race(task.call("echo", number), task.sleep(60))


@round_
async def quorum(ff, task, number):
    await task.quorum(2, [step(ff, task, number), task.sleep(1), task.wait_for_signal("never")])


@round_
async def map_of_a_function(ff, task, number):
    await task.map(echo, [number, -number])


# Other runs


@round_
async def map_of_a_handler(ff, task, number):
    await task.map(ff.handlers["echo"], [number, -number])


@round_
async def call(ff, task, number):
    await task.call("echo", number)


@round_
async def call_that_fails(ff, task, number):
    with suppress(errors.RunFailed):
        await task.call("fail", number)


@round_
async def submit(ff, task, number):
    await task.submit("echo", number)


@round_
async def submit_and_wait(ff, task, number):
    await (await task.submit("echo", number)).result()


@round_
async def submit_and_catch(ff, task, number):
    with suppress(errors.RunFailed):
        await (await task.submit("fail", number)).result()


@round_
async def submit_through_the_app(ff, task, number):
    await (await ff.submit("echo", number)).result()


# Reports and readings


@round_
async def reserve(ff, task, number):
    async with task.reserve(cents=2) as reservation:
        reservation.settle(cents=await task.step("pay", echo, 1))


@round_
async def report_usage(ff, task, number):
    await task.report_usage(cents=1)


@round_
async def emit(ff, task, number):
    await task.emit("token", b"text")


@round_
async def note(ff, task, number):
    await task.note(number=number)


@round_
async def set_tags(ff, task, number):
    await task.set_tags({"number": str(number)})


@round_
async def progress(ff, task, number):
    await task.progress(message=f"round {number}")


@round_
async def state(ff, task, number):
    await task.state()


@round_
async def set_state(ff, task, number):
    await task.set_state(number)


@round_
async def resume_signals(ff, task, number):
    await task.resume_signals()


@round_
async def inputs(ff, task, number):
    await task.inputs()


@round_
async def now(ff, task, number):
    await task.now()
