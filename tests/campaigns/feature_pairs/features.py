"""The rows: one short piece of ordinary handler code for each feature.

A feature acts on the outside through ``world`` and returns what it has seen. It is written once, for an async
handler; ``plain.py`` runs the same code in a plain one. Time passes in rounds of an hour, after each of which
every open signal and approval is answered unless it is named ``NEVER``.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import httpx

from flowfabric import Debounce, RequestDeclined, RunFailed, SignalTimeout
from flowfabric.integrations.httpx import http_client
from flowfabric.integrations.sqlalchemy import once
from tests.campaigns.feature_pairs.world import (
    HOUR,
    LEFT_RUNNING,
    NEVER,
    PRICE,
    QUARTER,
    RESERVED,
    Declined,
    database,
    tenant,
)
from tests.support.codecs import CLASSIFIED
from tests.support.databases import count_writes, write


@dataclass(frozen=True)
class Feature:
    """One row.

    Attributes:
        styles: the kinds of handler that can use it.
        outlives_failures: it goes on without a branch that has failed, and then has another result.
        cancels_steps: after a failure, asyncio cancels its other steps between their effect and their record.
    """

    name: str
    code: Callable
    styles: tuple[str, ...] = ("async", "plain")
    outlives_failures: bool = False
    cancels_steps: bool = False


FEATURES = {}
log = logging.getLogger("pairs")
log.setLevel(logging.INFO)


def feature(code=None, **traits):
    if code is None:
        return lambda code: feature(code, **traits)
    FEATURES[code.__name__] = Feature(code.__name__, code, **traits)
    return code


# Steps


@feature
async def step(task, world):
    return await task.step("charge", world.effect, "charge")


@feature
async def loop_of_steps(task, world):
    return [await task.step("mail", world.effect, f"mail {number}") for number in range(3)]


@feature
async def nested_steps(task, world):
    async def ship():
        box = await task.step("pack", world.effect, "pack")
        await task.sleep(HOUR)
        return [box, await task.step("label", world.effect, "label"), world.effect("ship")]

    return await task.step("ship", ship)


@feature
async def step_with_retries(task, world):
    return await task.with_options(retries=3, backoff=HOUR).step("call", world.flaky, "call", failures=2)


@feature
async def step_with_timeout(task, world):
    try:
        return await task.with_options(timeout=0.001).step("hang", asyncio.sleep, HOUR)
    except TimeoutError:
        return await task.with_options(timeout=HOUR).step("fallback", world.effect, "fallback")


@feature
async def step_with_limits(task, world):
    def unreachable():
        raise ConnectionError

    patient = task.with_options(retries=math.inf, backoff=HOUR, deadline=1.5 * HOUR, retry_on=[OSError])
    try:
        return await patient.step("poll", unreachable)
    except TimeoutError:
        picky = task.with_options(retries=math.inf, give_up_on=[Declined])
        return await picky.step("mirror", world.flaky, "mirror", failures=1)


@feature
async def database_step(task, world):
    def write_without_result(session, name):
        write(session, name)

    def post():
        if hasattr(task, "blocking"):
            return [once(task.blocking, database(), write)(task.step_key), world.effect("post")]
        # In the event loop, the app's async codec could not hide a result.
        once(task, database(), write_without_result)(task.step_key)
        with database()() as session:
            return [count_writes(session, task.step_key), world.effect("post")]

    return await task.step("post", post)


@feature
async def caught_failure(task, world):
    try:
        return await task.step("card", world.decline, "card")
    except Declined as error:
        return [str(error), await task.step("invoice", world.effect, "invoice")]


@feature
async def shielded_steps(task, world):
    async def book():
        await task.sleep(HOUR)
        return world.effect("room")

    careful = task.with_options(shield=True)
    seat = await careful.step("berth", world.effect, "berth")
    await world.on_rollback("berth")
    return [seat, await careful.step("room", book)]


@feature
async def compensation(task, world):
    seats = []
    for seat in ("seat 1", "seat 2"):
        seats.append(await task.step(seat, world.effect, seat))
        await world.on_rollback(seat)
    return seats


@feature
async def declared_steps(task, world):
    cabins = []
    for cabin in ("cabin 1", "cabin 2"):
        cabins.append(await task.step(world.declared(cabin), cabin))
        world.note_registration(cabin)
    return cabins


@feature
async def on_end(task, world):
    await world.on_end("record the outcome")
    desk = await task.step("desk", world.effect, "desk")
    await world.on_end("free the desk")
    return desk


# Waits


@feature
async def sleep(task, world):
    await task.sleep(2 * HOUR)
    return await task.step("wake", world.effect, "wake")


@feature
async def signal(task, world):
    return [(await task.wait_for_signal("bid")).payload for _ in range(2)]


@feature
async def signal_timeout(task, world):
    try:
        return (await task.wait_for_signal(NEVER, timeout=HOUR)).payload
    except SignalTimeout:
        return await task.step("remind", world.effect, "remind")


@feature(styles=("async",))
async def asyncio_timeout(task, world):
    try:
        async with asyncio.timeout(HOUR):
            return (await task.wait_for_signal(NEVER)).payload
    except TimeoutError:
        return await task.step("give up", world.effect, "give up")


@feature
async def waitpoint(task, world):
    published = await task.create_waitpoint("confirmed", expires_in=QUARTER)
    mail = await task.step("send link", world.effect, "send link")
    return [mail, (await task.wait_for_signal("confirmed", waitpoint=published)).payload]


@feature
async def approval(task, world):
    people = ["ines", "omar"]
    decision = await task.wait_for_approval("pay", question="Pay?", of=people, quorum=2, notify=world.notify)
    return [decision.approved, *(answer.payload.comment for answer in decision.answers)]


@feature
async def escalation(task, world):
    decision = await task.wait_for_approval(
        "hire", question="Hire?", of=["ines"], notify=world.notify, escalate_after=60, escalate_to=["yuki"]
    )
    return decision.approved


# Branches


async def after_sleep(task, world, name, duration):
    await task.sleep(duration)
    return await task.step(name, world.effect, name)


async def after_signal(task, world, name):
    received = await task.wait_for_signal(name)
    return [received.payload, await task.step(name + " done", world.effect, name)]


@feature
async def gather(task, world):
    return await task.gather(
        task.step("hotel", world.effect, "hotel"),
        task.step("car", world.effect, "car"),
        after_sleep(task, world, "flight", HOUR),
        after_signal(task, world, "visa"),
    )


@feature
async def map_of_function(task, world):
    return await task.map(world.effect, ["page 1", "page 2", "page 3"], concurrency=2)


@feature(outlives_failures=True)
async def race(task, world):
    return await task.race(after_sleep(task, world, "lapse", QUARTER), after_signal(task, world, "offer"))


@feature
async def race_that_fails_fast(task, world):
    return await task.race(task.wait_for_signal(NEVER), after_signal(task, world, "bid"), fail_fast=True)


@feature(outlives_failures=True)
async def race_with_child(task, world):
    return await task.race(
        task.call("child", world.job("search", QUARTER)), after_signal(task, world, "found")
    )


@feature(outlives_failures=True)
async def quorum(task, world):
    votes = [after_sleep(task, world, "absent", QUARTER), after_signal(task, world, "chair")]
    return await task.quorum(2, [*votes, task.step("clerk", world.effect, "clerk")])


@feature(styles=("async",), cancels_steps=True)
async def asyncio_gather(task, world):
    return await asyncio.gather(
        task.step("tea", world.effect, "tea"),
        after_sleep(task, world, "cake", HOUR),
        after_signal(task, world, "guest"),
    )


@feature(styles=("async",), cancels_steps=True)
async def task_group(task, world):
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(task.step("wash", world.effect, "wash")),
            group.create_task(task.step("sweep", world.effect, "sweep")),
            group.create_task(after_sleep(task, world, "dry", HOUR)),
        ]
    return [one.result() for one in tasks]


@feature(styles=("async",), cancels_steps=True)
async def as_completed(task, world):
    quotes = [after_sleep(task, world, "slow", 2 * HOUR), task.step("quick", world.effect, "quick")]
    return [await quote for quote in asyncio.as_completed(quotes)]


@feature(styles=("plain",))
async def threads(task, world):
    with ThreadPoolExecutor(2, initializer=world.join_worker) as pool:
        return list(pool.map(lambda name: task.blocking.step(name, world.effect, name), ["left", "right"]))


# Other runs


@feature
async def child(task, world):
    return await task.call("child", world.job("resize", HOUR))


@feature
async def bound_calls(task, world):
    child = world.handler("child")
    calls = [child.bind(world.job(name, HOUR), label=name) for name in ("crop", "tint")]
    return [await task.call(child.bind(world.job("scale"), label="scale")), *await task.map(child, calls)]


@feature
async def carried_value(task, world):
    """Every handler checks its value, and that the app's dependency has run."""
    token = tenant.set("acme")
    try:
        return await task.call("child", world.job("for acme", HOUR))
    finally:
        tenant.reset(token)


@feature
async def locked_children(task, world):
    """Each child returns the state that it found, and adds one after a wait."""
    jobs = [world.job(name, HOUR) | {"lock": task.idempotency_key} for name in ("debit", "credit")]
    return sorted(await task.map("child", jobs))


@feature
async def failed_child(task, world):
    try:
        return await task.call("child", world.job("scan", fails=True))
    except RunFailed:
        return await task.step("skip scan", world.effect, "skip scan")


@feature
async def child_read_later(task, world):
    run = await task.submit("child", world.job("render"))
    await task.wait_for_signal("rendered?")
    return [await run.result(), await run.state()]


@feature
async def child_left_running(task, world):
    await task.submit("child", world.job("index", 5 * HOUR), tags=LEFT_RUNNING)


@feature
async def detached_child(task, world):
    run = await task.submit("independent", world.job("archive"), detach=True)
    await task.wait_for_signal("archived?")
    return [await run.result(), await run.state()]


@feature
async def overlap(task, world):
    """The second submission replaces the input of the first, whose run is still waiting."""
    options = {"lock": task.idempotency_key, "overlap": Debounce(QUARTER)}
    first = await world.ff.submit("independent", world.job("draft"), **options)
    second = await task.submit("independent", world.job("final"), detach=True, **options)
    await first.cancel()  # through the app, because a worker's token may not cancel the run
    return [second.duplicate, (await second.wait()).public_state]


@feature
async def failure_hook(task, world):
    """The hook signals the listener, which returns what it has heard."""
    listener = await world.ff.submit("listener", world.job("hear the hook"))
    job = world.job("upload", QUARTER) | {"listener": listener.execution_id}
    run = await task.submit("independent", job, detach=True, on_failure="hook")
    await task.sleep(HOUR)
    await run.cancel()
    return await listener.result()


@feature
async def coded_values(task, world):
    """The app's codec encrypts the values that contain ``CLASSIFIED``."""
    receipt = await task.step("seal", lambda: [CLASSIFIED, world.effect("seal")])
    return [receipt, await task.call("child", world.job(f"{CLASSIFIED} job", HOUR))]


@feature
async def approved_call(task, world):
    def refund(cents: int) -> None: ...

    return await task.approve_call(refund, {"cents": 999}, of=["ada"])


@feature(styles=("async",))
async def http_request(task, world):
    def serve(request):
        return httpx.Response(200, json={"receipt": world.effect("request")})

    async with http_client(task, transport=httpx.MockTransport(serve)) as client:
        return (await client.post("http://localhost/ask")).json()


@feature
async def map_of_handler(task, world):
    return await task.map("child", [world.job("part 1", HOUR), world.job("part 2")], concurrency=1)


@feature
async def submit_and_result(task, world):
    return await (await world.ff.submit("independent", world.job("refresh", HOUR))).result()


@feature
async def submit_and_signal(task, world):
    run = await world.ff.submit("listener", world.job("listen"))
    await run.signal("word", "first")
    await task.sleep(HOUR)
    await run.signal("word", "second")
    return await run.result()


@feature
async def submit_and_ask(task, world):
    run = await world.ff.submit("server", world.job("serve", HOUR))
    answers = [await run.wait_for_note("desk")]
    for _ in range(2):
        try:
            answers.append(await run.ask("order", CLASSIFIED))
        except RequestDeclined as declined:
            answers.append(declined.reason)
    return answers


@feature
async def submit_restarting(task, world):
    run = await world.ff.submit("conversation", world.job("converse"))
    return [await run.ask("word", CLASSIFIED), await run.ask("word", "bye"), await run.result()]


@feature
async def submit_and_cancel(task, world):
    run = await world.ff.submit("independent", world.job("export", QUARTER))
    await task.sleep(HOUR)
    await run.cancel()
    return (await run.wait()).public_state


@feature
async def flow(task, world):
    graph = world.ff.flow("report")
    read = graph.add("independent", world.job("read", HOUR), name="read")
    graph.add("independent", world.job("write"), name="write", after=read)
    return await (await world.ff.submit_flow(graph)).result()


# Budgets


@feature
async def usage_in_step(task, world):
    async def ask():
        answer = world.effect("ask", tokens=PRICE)
        await task.report_usage(tokens=PRICE)
        return answer

    return await task.step("ask", ask)


@feature
async def usage_after_step(task, world):
    answer = await task.step("embed", world.effect, "embed", tokens=PRICE)
    await task.report_usage(tokens=PRICE)
    return answer


@feature
async def reservation_in_step(task, world):
    async def translate():
        async with task.reserve(cents=RESERVED) as spent:
            answer = world.effect("translate", cents=PRICE)
            spent.settle(cents=PRICE)
        return answer

    return await task.step("translate", translate)


@feature
async def reservation_around_step(task, world):
    async with task.reserve(cents=RESERVED) as spent:
        answer = await task.step("draw", world.effect, "draw", cents=PRICE)
        spent.settle(cents=PRICE)
    return answer


# The rest of the task


@feature
async def notes(task, world):
    await task.note(phase="drafting")
    draft = await task.step("draft", world.effect, "draft")
    await task.note(phase=None, draft=draft)
    return draft


@feature
async def tags_and_logs(task, world):
    log.info("looking for the invoice")
    invoice = await task.step("invoice number", world.effect, "invoice number")
    await task.set_tags({"invoice": invoice})
    await task.sleep(HOUR)
    log.info("found %s", invoice)
    return task.tags["invoice"] == invoice


@feature
async def frames(task, world):
    async def dictate():
        word = world.effect("dictate")
        await task.emit("word", word)
        return word

    return await task.step("dictate", dictate)


@feature
async def now(task, world):
    began = await task.now()
    await task.sleep(HOUR)
    return [f"<{began}>", await task.now() - began >= HOUR * 1_000]


@feature
async def dependency(task, world):
    row = await task.step("insert", world.connection.use, world.effect, "insert")
    await world.on_rollback("insert", through=world.connection.use)
    return row
