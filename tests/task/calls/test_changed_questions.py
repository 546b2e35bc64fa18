"""An answer counts only for the question that was shown."""

import asyncio
import itertools
from datetime import timedelta

import pytest

from flowfabric import Fatal, FixedBackoff, FlowFabric, SyncTask, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts import AnswerQuestionArgs, DeliverSignalArgs, ListQuestionsArgs, WaitpointToken
from flowfabric.engine.ids import new_signal_id
from tests.support.dry_runs import dry_run
from tests.support.simulations import also_served

HOUR, DAY = timedelta(hours=1), timedelta(days=1)


class Shop:
    """A handler that asks and then pays, and the people who answer it."""

    def __init__(self, ff, sim, kind):
        self.ff, self.sim, self.kind = ff, sim, kind
        self.price, self.wording, self.error = 100, "Pay {}?".format, None
        self.mails, self.paid, self.undone = [], [], []

    async def ask(self, task, text):
        if self.kind == "approval":
            await task.wait_for_approval(
                "pay", question=text, of=["ada"], notify=lambda one: self.mails.append(one.question)
            )
        else:
            waitpoint = await task.create_waitpoint("pay") if self.kind == "published" else None
            await task.wait_for_signal("pay", question=text, waitpoint=waitpoint)

    def pay(self, price):
        error, self.error = self.error, None
        if error is not None:
            raise error
        self.paid.append(price)

    def register(self, app, body, **options):
        @app.handler(**{"retries": 1, "backoff": FixedBackoff(delay_ms=3_600_000), **options})
        async def order(task: Task, price: int | None = None):
            await body(self, task, price or self.price)

        return order

    async def start(self, body, **options):
        self.body, self.options = body, options
        self.run = await self.ff.submit(self.register(self.ff, body, **options))
        await self.sim.settle()
        return self.run

    async def deploy(self):
        self.register(newer := FlowFabric(), self.body, **self.options)
        await self.sim.deploy(newer)

    async def inbox(self):
        return (await self.ff.engine.execute(ListQuestionsArgs())).questions

    async def send(self, asked):
        answer = {"name": asked.waitpoint_id, "by": "ada", "payload": b'{"approved": true}'}
        await self.ff.engine.execute(AnswerQuestionArgs(execution_id=asked.execution_id, **answer))

    async def answer(self):
        """Answer the only open question, and return its text."""
        await self.sim.settle()
        [asked] = await self.inbox()
        await self.send(asked)
        await self.sim.settle()
        return asked.question


@pytest.fixture(params=["approval", "signal", "published"])
async def shop(request, ff, sim):
    yield Shop(ff, sim, request.param)
    assert (await audit(sim.engine)).violations == ()


async def plainly(shop, task, price):
    await shop.ask(task, shop.wording(price))
    await task.step("pay it", shop.pay, price)


async def with_a_step_between(shop, task, price):
    await shop.ask(task, shop.wording(price))
    await task.step("log", int)
    await task.on_rollback("undo", shop.undone.append, "log")
    await task.sleep(60)
    await task.step("pay it", shop.pay, price)


async def in_branches(shop, task, price):
    await asyncio.gather(shop.ask(task, shop.wording(price)), task.step("beside", int), task.sleep(1))
    await task.gather(task.step("log", int), task.sleep(60))
    await task.step("pay it", shop.pay, price)


async def in_a_race(shop, task, price):
    await task.race(shop.ask(task, shop.wording(price)), task.sleep(DAY))
    await task.step("pay it", shop.pay, price)


@pytest.mark.exhaustive
@pytest.mark.parametrize("body", [plainly, with_a_step_between, in_branches, in_a_race])
@pytest.mark.parametrize("cause", ["retry", "replay", "fork"])
async def test_an_answer_is_not_reused_for_another_question(shop, sim, cause, body):
    if cause == "replay" and body is with_a_step_between:
        body = in_branches  # a rollback rules out a replay with the journal
    shop.error = Fatal("no") if cause == "replay" else ConnectionError()
    run = await shop.start(body, version=1)
    assert await shop.answer() == "Pay 100?"
    await sim.advance(120)
    if cause == "fork":
        fork = await run.fork("pay it", input=200)
        await run.cancel(rollback=False)
        run = fork
    else:
        shop.price = 200
        await (run.replay(keep_journal=True) if cause == "replay" else sim.advance(HOUR))
    assert (shop.paid.copy(), await shop.answer()) == ([], "Pay 200?")
    await run.result()
    assert (shop.paid, shop.mails) == ([200], ["Pay 100?", "Pay 200?"] if shop.kind == "approval" else [])


async def test_the_same_question_is_not_asked_again(shop, sim):
    shop.error = ConnectionError()
    run = await shop.start(plainly)
    await shop.answer()
    await shop.deploy()
    await run.result()
    await (await run.fork("pay it")).result()
    assert shop.paid == [100, 100]


@also_served
@pytest.mark.parametrize("shop", ["signal"], indirect=True)
async def test_a_changed_question_that_is_open_is_closed_and_its_answer_dropped(shop, sim):
    async def body(shop, task, price):
        await task.gather(shop.ask(task, shop.wording(price)), task.sleep(DAY))

    run = await shop.start(body)
    shop.price = 200
    await shop.deploy()
    await run.signal("pay", True)
    assert await shop.answer() == "Pay 200?"
    await run.result()


@pytest.mark.slow
async def test_the_id_of_a_withdrawn_question_answers_nothing(shop, sim):
    async def body(shop, task, price):
        await task.gather(shop.ask(task, shop.wording(price)), task.sleep(60))

    await shop.start(body)
    [old], shop.price = await shop.inbox(), 200
    await shop.deploy()
    await sim.advance(60)
    with pytest.raises(errors.WaitpointNotFound):
        await shop.send(old)
    assert await shop.answer() == "Pay 200?"


@pytest.mark.central
@pytest.mark.parametrize("is_deployed", [True, False])
async def test_an_answer_that_nothing_has_used_does_not_count_for_a_new_text(shop, is_deployed):
    run = await shop.start(plainly)
    shop.price = 200
    if is_deployed:
        await shop.deploy()
    assert [await shop.answer(), await shop.answer()] == ["Pay 100?", "Pay 200?"]
    await run.result()
    assert shop.paid == [200]


@pytest.mark.parametrize("body", [with_a_step_between, in_branches])
async def test_a_deployment_may_reword_a_question_that_steps_have_followed(shop, sim, body):
    run = await shop.start(body)
    await shop.answer()
    await sim.advance(2)
    shop.wording = "May we pay {}?".format
    await shop.deploy()
    await run.result()
    assert shop.paid == [100]


@pytest.mark.slow
@pytest.mark.parametrize("body", [with_a_step_between, in_branches])
async def test_a_retry_after_a_deployment_asks_a_changed_question_again(shop, sim, body):
    shop.error = ConnectionError()
    run = await shop.start(body)
    await shop.answer()
    await sim.advance(120)
    shop.price = 200
    await shop.deploy()
    await sim.advance(HOUR)
    assert shop.paid == []
    assert await shop.answer() == "Pay 200?"
    await run.result()
    assert shop.paid == [200]


@pytest.mark.slow
async def test_such_a_retry_asks_only_the_last_round_of_a_loop_again(shop, sim):
    async def twice(shop, task, price):
        await plainly(shop, task, price)
        await task.sleep(1)
        await plainly(shop, task, price + 1)

    run = await shop.start(twice)
    await shop.answer()
    await sim.advance(2)
    shop.error = ConnectionError()
    await shop.answer()
    shop.wording = "May we pay {}?".format
    await shop.deploy()
    await sim.advance(HOUR)
    assert await shop.answer() == "May we pay 101?"
    await run.result()
    assert shop.paid == [100, 101]


@pytest.mark.slow
@pytest.mark.parametrize("wording", ["Pay {}?", "May we pay {}?"])
async def test_an_earlier_deployment_does_not_excuse_a_question_that_a_retry_changes(shop, sim, wording):
    shop.error = ConnectionError()
    await shop.start(with_a_step_between)
    await shop.answer()
    shop.wording = wording.format
    await shop.deploy()
    await sim.advance(120)
    shop.price = 200
    await sim.advance(HOUR)
    assert await shop.answer() == wording.format(200)


@pytest.mark.slow
@pytest.mark.parametrize("body", [with_a_step_between, in_branches])
async def test_a_question_that_differs_in_every_run_is_asked_once(shop, sim, body):
    numbers = itertools.count()
    shop.wording, shop.error = lambda price: f"Pay {price}? ({next(numbers)})", ConnectionError()
    run = await shop.start(body)
    await sim.advance(2)
    assert await shop.answer() == "Pay 100? (0)"
    assert shop.paid == []
    await run.waive()
    await run.result()
    assert shop.paid == [100]


@pytest.mark.slow
async def test_a_question_with_the_time_is_not_asked_for_ever(shop, sim):
    shop.wording = lambda price: f"Pay {price} at {sim.now:%H:%M}?"
    run = await shop.start(plainly)
    for _ in range(2):
        await sim.advance(60)
        await shop.answer()
    assert (await shop.inbox(), shop.paid) == ((), [])
    assert "keeps changing" in str(await run.explain())


@pytest.mark.central
async def test_a_rollback_finds_its_compensations_behind_a_question_that_is_open_again(shop, sim):
    shop.error = ConnectionError()
    run = await shop.start(with_a_step_between)
    await shop.answer()
    await sim.advance(120)
    shop.price = 200
    await sim.advance(HOUR)
    await run.cancel()
    assert ((await run.wait()).public_state, shop.undone) == ("cancelled", ["log"])


async def test_a_dry_run_goes_past_an_answered_question(shop, ff):
    async def renamed(shop, task, price):
        await shop.ask(task, shop.wording(price))
        await task.step("write the log", int)

    run, newer = await shop.start(with_a_step_between, version=1), FlowFabric()
    await shop.answer()
    shop.register(newer, renamed, version=1)
    finding = await dry_run(ff.engine, newer.handlers, ff.namespace, run.execution_id)
    assert "'log' was recorded" in finding.reason


@pytest.mark.slow
async def test_another_try_of_a_step_asks_its_own_question(shop):
    async def attempt(task):
        await plainly(shop, task, shop.price)

    def fail_and_raise_the_price(_):
        del shop.pay
        shop.price = 200
        raise ConnectionError

    shop.pay = fail_and_raise_the_price
    await shop.start(lambda shop, task, _: task.with_options(retries=1, backoff=0).step("try", attempt, task))
    assert ([await shop.answer(), await shop.answer()], shop.paid) == (["Pay 100?", "Pay 200?"], [200])


async def test_other_choices_are_another_question_in_a_plain_handler(ff, sim):
    @ff.handler
    def ship(task: SyncTask, carriers: list[str]) -> str:
        return task.step("ship", str, task.wait_for_signal("carrier", choices=carriers).payload)

    run = await ff.submit(ship, ["rail", "air"])
    await run.signal("carrier", "air")
    await run.result()
    fork = await run.fork("ship", input=["air", "sea"])
    assert await sim.waits(fork) == ["carrier"]
    await fork.signal("carrier", "sea")
    assert await fork.result() == "sea"


@pytest.mark.parametrize("shop", ["signal", "published"], indirect=True)
@pytest.mark.parametrize("limit", ["race", "asyncio.timeout"])
@pytest.mark.parametrize("by_name", [False, True])
async def test_a_late_answer_reaches_the_next_question_only_by_name(shop, sim, limit, by_name):
    async def body(shop, task, _):
        for price in (100, 200):
            if limit == "race":
                await task.race(plainly(shop, task, price), task.sleep(HOUR))
            else:
                try:
                    async with asyncio.timeout(3_600):
                        await plainly(shop, task, price)
                except TimeoutError:
                    continue

    run = await shop.start(body)
    [asked] = await shop.inbox()
    await sim._stop_worker()
    await sim._jump(sim._clock.now_ms + 3_601_000)
    await (run.signal("pay", True) if by_name else shop.send(asked))
    await sim._start_worker()
    await run.result()
    assert shop.paid == ([200] if by_name else [])


@pytest.mark.parametrize("shop", ["signal", "published"], indirect=True)
async def test_an_answer_outlasts_a_cancellation_for_its_own_question(shop, sim):
    async def body(shop, task, price):
        await task.gather(plainly(shop, task, price), task.sleep(HOUR))

    run = await shop.start(body)
    [asked] = await shop.inbox()
    await sim._stop_worker()
    await shop.send(asked)
    await run.cancel()
    await run.replay(keep_journal=True)
    await sim._start_worker()
    await run.result()
    assert shop.paid == [100]


async def test_an_answer_through_a_link_reaches_no_other_wait(ff, sim):
    @ff.handler
    async def confirm(task: Task) -> None:
        waitpoints.append(await task.create_waitpoint("pay"))
        await task.race(task.wait_for_signal("pay", waitpoint=waitpoints[0]), task.sleep(HOUR))
        await task.wait_for_signal("pay")

    waitpoints, run = [], await ff.submit(confirm)
    await sim.settle()
    await sim._stop_worker()
    await sim._jump(sim._clock.now_ms + 3_601_000)
    answer = DeliverSignalArgs(
        execution_id=run.execution_id,
        waitpoint_id=waitpoints[0].waitpoint_id,
        waitpoint_token=WaitpointToken(waitpoints[0].token),
        signal_id=new_signal_id(),
        signal_name="pay",
        signal_category="human",
        source_type="link",
        source_identity="ada",
    )
    await ff.engine.execute(answer)
    await sim._start_worker()
    assert await sim.waits(run) == ["pay"]
