"""Answers that arrive at any time: every accepted answer reaches the handler."""

import asyncio
from contextlib import suppress
from typing import Any

import pydantic
import pytest

from flowfabric import FlowFabric, PublishedWaitpoint, SignalTimeout, errors
from flowfabric.contracts.events import ListEventsArgs
from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.signals import DeliverSignalArgs
from flowfabric.contracts.states import PublicState
from flowfabric.engine.ids import new_signal_id
from flowfabric.stores.memory import MemoryStore
from flowfabric.task import Task
from flowfabric.testing import ManualClock, simulate
from tests.support.polling import until
from tests.worker.stage import settled, until_state, working


async def answer(app: FlowFabric, execution_id: str, waitpoint: PublishedWaitpoint, payload: bytes) -> None:
    """Answer as whoever holds the token does."""
    await app.engine.execute(
        DeliverSignalArgs(
            execution_id=execution_id,
            waitpoint_id=waitpoint.waitpoint_id,
            signal_id=new_signal_id(),
            signal_name="review",
            signal_category="",
            source_type="link",
            source_identity="ana",
            payload=payload,
            waitpoint_token=WaitpointToken(waitpoint.token),
        )
    )


@pytest.mark.parametrize("in_time", [True, False])
async def test_an_answer_in_time_counts_however_late_the_handler_waits_for_it(in_time: bool) -> None:
    clock, store = ManualClock(), MemoryStore()
    clock.attach(store)
    app = FlowFabric(store=store)
    published: asyncio.Future[PublishedWaitpoint] = asyncio.get_running_loop().create_future()
    goes_on = asyncio.Event()

    @app.handler
    async def ask(task: Task) -> Any:
        question = await task.create_waitpoint("review", expires_in=1)
        if not published.done():
            published.set_result(question)
        await goes_on.wait()
        try:
            return (await task.wait_for_signal("review", waitpoint=question)).payload
        except SignalTimeout:
            return "nobody"

    async with app, working(app):
        run = await app.submit(ask)
        question = await published
        if in_time:
            await answer(app, run.execution_id, question, b'"yes"')
        clock.advance(2_000)
        goes_on.set()
        assert await run.result(timeout=60) == ("yes" if in_time else "nobody")


async def test_a_mailed_link_still_works_after_the_work_has_failed_and_is_replayed(ff, sim) -> None:
    mailed: list[PublishedWaitpoint] = []
    archive_is_broken = True

    @ff.handler
    async def review(task: Task) -> Any:
        question = await task.create_waitpoint("review")
        await task.step("mail", mailed.append, question)
        if archive_is_broken:
            raise ConnectionError("no archive")
        return (await task.wait_for_signal("review", waitpoint=question)).payload

    run = await ff.submit(review)
    assert await settled(sim, run) is PublicState.FAILED
    archive_is_broken = False
    await ff.engine.execute(ReplayExecutionArgs(execution_id=run.execution_id, keep_journal=True))
    await answer(ff, run.execution_id, mailed[0], b'"yes"')
    assert await run.result() == "yes"
    assert len(mailed) == 1


class Verdict(pydantic.BaseModel):
    approved: bool
    by: str = "ana"

    @pydantic.field_validator("by")
    @classmethod
    def known(cls, name: str) -> str:
        if name != "ana":
            raise ValueError("nobody knows them")
        return name


@pytest.mark.parametrize("others", [0, 1], ids=["alone", "in a branch"])
async def test_a_wrong_answer_is_refused_or_put_aside_and_the_right_one_counts(ff, sim, others: int) -> None:
    @ff.handler
    async def agent(task: Task) -> bool:
        approval = task.wait_for_signal("approval", payload_type=Verdict)
        answers = await asyncio.gather(approval, asyncio.sleep(0)) if others else [await approval]
        return answers[0].payload.approved

    run = await ff.submit(agent)
    assert await settled(sim, run) is PublicState.SUSPENDED
    with pytest.raises(errors.InvalidInput, match=r"\$: 'approved' is missing"):
        await run.signal("approval", {"aproved": True})
    await run.signal("approval", {"approved": False, "by": "bob"})  # which only the handler finds out

    async def is_put_aside() -> bool:
        history = await ff.engine.execute(ListEventsArgs(execution_id=run.execution_id))
        return "signal_put_aside" in [getattr(event, "name", "") for event in history.events]

    await until(is_put_aside)
    await run.signal("approval", {"approved": True})
    assert await run.result() is True
    assert (await run.view()).total_attempt_count == 1


@pytest.mark.parametrize("others", [[], ["other"]])
@pytest.mark.parametrize("is_woken", [False, True])
@pytest.mark.parametrize(("after_ms", "expected"), [(59_000, ["bid", None]), (61_000, [None, "bid"])])
async def test_a_signal_after_the_timeout_is_left_for_the_next_wait(others, is_woken, after_ms, expected):
    clock, store = ManualClock(), MemoryStore()
    clock.attach(store)
    app = FlowFabric(store=store)

    @app.handler
    async def auction(task: Task) -> Any:
        async def bid(name: str, seconds: int) -> Any:
            try:
                return (await task.wait_for_signal(name, timeout=seconds)).payload
            except SignalTimeout:
                return None

        first, *_ = await task.gather(*(bid(name, 60) for name in ["bid", *others]))
        return [first, await bid("bid", 0)]

    async with app:
        async with working(app):
            run = await app.submit(auction)
            await until_state(run, PublicState.SUSPENDED)
        if is_woken:
            await run.signal("other")
        clock.advance(after_ms)
        await run.signal("bid", "bid")
        clock.advance(60_000)
        async with working(app):
            assert await run.result(timeout=60) == expected


def reminding(ff, mailed, timeout, **options):
    @ff.handler
    async def remind(task: Task) -> Any:
        question = await task.create_waitpoint("review", **options)
        for _ in range(3):
            await task.step("mail", mailed.append, question)
            with suppress(SignalTimeout):
                return (await task.wait_for_signal("review", waitpoint=question, timeout=timeout)).payload
        return "nobody"

    return remind


async def test_a_waitpoint_can_be_waited_on_again_after_a_timeout(ff, sim) -> None:
    mailed: list[PublishedWaitpoint] = []
    run = await ff.submit(reminding(ff, mailed, 60, expires_in=600))
    await sim.advance(150)
    await answer(ff, run.execution_id, mailed[0], b'"yes"')
    assert (await run.result(), len(mailed)) == ("yes", 3)


@pytest.mark.parametrize("timeout", [None, 400, 9_000])
async def test_a_waitpoint_expires_during_a_wait(ff, sim, timeout) -> None:
    mailed: list[PublishedWaitpoint] = []
    run = await ff.submit(reminding(ff, mailed, timeout, expires_in=600))
    await sim.advance(590)
    assert await run.state() == "suspended"
    await sim.advance(20)
    assert await run.state() == "failed"
    assert len(mailed) == (3 if timeout == 400 else 2)
    await run.replay(keep_journal=True)
    await sim.advance(100)
    await answer(ff, run.execution_id, mailed[0], b'"yes"')
    assert await run.result() == "yes"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["handler", "step", "branch"])
async def test_a_waitpoint_reports_its_expiry_as_a_timeout_only_once(ff, sim, place) -> None:
    @ff.handler
    async def remind(task: Task) -> Any:
        question = await task.create_waitpoint("review", expires_in=250)

        async def ask() -> str:
            try:
                return (await task.wait_for_signal("review", waitpoint=question, timeout=100)).payload
            except (SignalTimeout, errors.PendingWaitpointExpired) as error:
                return type(error).__name__

        seen = []
        for _ in range(5):
            if place == "branch":
                seen.append((await task.gather(ask(), task.sleep(1)))[0])
            else:
                seen.append(await (task.step("ask", ask) if place == "step" else ask()))
            await task.step("note", len, seen)
        await task.sleep(1_000)
        return seen

    run = await ff.submit(remind)
    await sim.advance(2_000)
    assert await run.result() == ["SignalTimeout"] * 3 + ["PendingWaitpointExpired"] * 2


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize(("expires_in", "tries"), [(100, 1), (150, 2), (9_000, 3)])
async def test_a_timeout_is_retried_only_until_its_waitpoint_expires(ff, sim, expires_in, tries, is_in_step):
    timeouts = []

    @ff.handler(retries=0 if is_in_step else 2)
    async def review(task: Task) -> None:
        question = await task.create_waitpoint("review", expires_in=expires_in)

        async def ask() -> None:
            try:
                await task.wait_for_signal("review", waitpoint=question, timeout=100)
            except SignalTimeout:
                timeouts.append(task.attempt)
                raise

        await (task.with_options(retries=2).step("ask", ask) if is_in_step else ask())

    run = await ff.submit(review)
    await sim.advance(1_000)
    assert (await run.state(), len(timeouts)) == ("failed", tries)


async def test_a_retry_of_the_code_that_handles_an_expiry_sees_the_timeout_again(ff, sim) -> None:
    @ff.handler(retries=1)
    async def review(task: Task) -> Any:
        question = await task.create_waitpoint("review", expires_in=100)
        try:
            return await task.wait_for_signal("review", waitpoint=question)
        except SignalTimeout as error:
            if not attempts:
                attempts.append(task.attempt)
                raise ConnectionError from error
            return "nobody"

    attempts: list[int] = []
    run = await ff.submit(review)
    await sim.advance(200)
    assert await run.result() == "nobody"


async def test_a_waitpoint_without_an_expiry_lasts_as_long_as_its_wait(ff, sim) -> None:
    mailed: list[PublishedWaitpoint] = []
    run = await ff.submit(reminding(ff, mailed, None))
    await sim.advance(3 * 86_400)
    await answer(ff, run.execution_id, mailed[0], b'"yes"')
    assert await run.result() == "yes"


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_replay_starts_the_lifetime_of_a_waitpoint_again(ff, sim, is_cancelled) -> None:
    mailed: list[PublishedWaitpoint] = []

    @ff.handler(retries=0)
    async def review(task: Task) -> Any:
        question = await task.create_waitpoint("review", expires_in=600)
        await task.step("mail", mailed.append, question)
        signal, _ = await task.gather(task.wait_for_signal("review", waitpoint=question), task.sleep(1))
        return signal.payload

    run = await ff.submit(review)
    await sim.advance(10)
    if is_cancelled:
        await run.cancel()
    await sim.advance(700)
    assert await run.state() == ("cancelled" if is_cancelled else "failed")
    await run.replay(keep_journal=True)
    await sim.advance(500)
    await answer(ff, run.execution_id, mailed[0], b'"yes"')
    assert await run.result() == "yes"


def asking_app(text: str):
    app = FlowFabric()

    @app.handler(name="review")
    async def review(task: Task) -> Any:
        question = await task.create_waitpoint("review", expires_in=600)
        answering = task.wait_for_signal("review", waitpoint=question, question=text)
        return (await task.gather(answering, task.sleep(100)))[0].payload

    return app, review


@pytest.mark.slow
async def test_a_changed_question_expires_with_its_published_waitpoint() -> None:
    app, review = asking_app("Pay 5?")
    async with simulate(app) as sim:
        run = await app.submit(review)
        await sim.deploy(asking_app("Pay 6?")[0])
        for _ in range(2):
            await sim.advance(590)
            assert await run.state() == "suspended"
            await sim.advance(20)
            assert await run.state() == "failed"
            await run.replay(keep_journal=True)
        await sim.advance(590)
        await run.signal("review", "yes")
        assert await run.result() == "yes"
