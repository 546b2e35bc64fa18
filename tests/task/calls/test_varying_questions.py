"""A run is held back before it uses an answer for a question whose text keeps changing."""

import asyncio
import itertools

import pytest

from flowfabric import Fatal, FixedBackoff, FlowFabric, SyncTask, Task
from flowfabric.contracts import AnswerQuestionArgs, ListQuestionsArgs
from tests.support.simulations import also_served


class Bank:
    """A handler that asks about a moving amount, and pays it."""

    def __init__(self, ff, sim):
        self.ff, self.sim, self.rates = ff, sim, itertools.count(100, 100)
        self.shown, self.paid, self.error = [], [], None

    async def moving(self, task):
        return next(self.rates)

    async def from_a_step(self, task):
        return await task.step("rate", lambda: next(self.rates))

    async def fixed(self, task):
        return 100

    def pay(self, cents):
        error, self.error = self.error, None
        if error is not None:
            raise error
        self.paid.append(cents)

    def register(self, app, amount):
        @app.handler(**self.options)
        async def transfer(task: Task):
            await self.body(self, task, amount)

        return transfer

    async def start(self, body, ask=None, amount=None, **options):
        self.body, self.ask, self.options = body, ask or approval, options
        self.run = await self.ff.submit(self.register(self.ff, amount or self.moving))
        return self.run

    async def deploy(self, amount):
        self.register(newer := FlowFabric(), amount)
        await self.sim.deploy(newer)

    async def answer(self, times=5):
        """Approve whatever is asked, until nothing is."""
        for _ in range(times):
            await self.sim.settle()
            for question in (await self.ff.engine.execute(ListQuestionsArgs())).questions:
                self.shown.append(question)
                answer = {"name": question.waitpoint_id, "by": "ada", "payload": b'{"approved": true}'}
                await self.ff.engine.execute(AnswerQuestionArgs(execution_id=question.execution_id, **answer))

    async def is_held(self):
        return "differs from the one that was answered" in str(await self.run.explain())


@pytest.fixture
def bank(ff, sim):
    return Bank(ff, sim)


def pay(cents: int) -> None: ...


async def approval(task, cents):
    await task.wait_for_approval(question=f"Pay {cents}?")


async def signal(task, cents):
    await task.wait_for_signal("pay", question=f"Pay {cents}?")


async def published(task, cents):
    await task.wait_for_signal("pay", question=f"Pay {cents}?", waitpoint=await task.create_waitpoint("pay"))


async def choice(task, cents):
    await task.wait_for_signal("pay", choices={f"Pay {cents}": {"approved": True}})


async def form(task, cents):
    await task.wait_for_signal("pay", schema={"properties": {"approved": {"title": f"Pay {cents}?"}}})


async def call(task, cents):
    await task.approve_call(pay, {"cents": 1}, question=f"Pay {cents}?")


async def plainly(bank, task, amount):
    cents = await amount(task)
    await bank.ask(task, cents)
    await task.step("pay it", lambda: bank.pay(cents))


async def after_a_sleep(bank, task, amount):
    cents = await amount(task)
    await bank.ask(task, cents)
    await task.step("log", int)
    await task.on_rollback("undo", bank.paid.append, "undone")
    await task.sleep(60)
    await task.step("pay it", lambda: bank.pay(cents))


async def in_a_step(bank, task, amount):
    await task.step("transfer", plainly, bank, task, amount)


async def in_a_branch(bank, task, amount):
    await asyncio.gather(plainly(bank, task, amount), task.step("beside", int), task.sleep(1))


@also_served
@pytest.mark.parametrize("ask", [approval, signal, published, choice, form, call])
async def test_an_amount_that_nobody_saw_is_not_paid_until_a_waiver(bank, ask):
    run = await bank.start(plainly, ask)
    await bank.answer()
    assert (await bank.is_held(), bank.paid, len(bank.shown)) == (True, [], 1)
    await run.waive()
    await run.result()
    assert len(bank.paid) == 1


@pytest.mark.parametrize("body", [plainly, after_a_sleep, in_a_step, in_a_branch])
@pytest.mark.parametrize("strict", [True, False])
async def test_an_amount_from_a_step_is_asked_about_after_the_repair(bank, body, strict):
    run = await bank.start(body, strict=strict)
    await bank.answer()
    assert (await bank.is_held(), bank.paid) == (True, [])
    await bank.deploy(bank.from_a_step)
    await bank.answer()
    await run.result()
    assert [f"Pay {cents}?" for cents in bank.paid] == [bank.shown[-1].question]


async def test_code_that_asks_the_shown_question_gets_its_answer(bank):
    run = await bank.start(plainly)
    await bank.answer()
    await bank.deploy(bank.fixed)
    await run.result()
    assert (bank.paid, len(bank.shown)) == ([100], 1)


async def test_a_sync_handler_is_held_back_too(bank, ff):
    @ff.handler
    def transfer(task: SyncTask):
        cents = next(bank.rates)
        task.wait_for_approval(question=f"Pay {cents}?")
        task.step(bank.pay, cents)

    bank.run = await ff.submit(transfer)
    await bank.answer()
    assert (await bank.is_held(), bank.paid) == (True, [])


async def acted_on(bank, *, is_deployed):
    """Return a run whose amount begins to move after a step has followed the answer."""
    bank.rates = itertools.repeat(100)
    run = await bank.start(after_a_sleep)
    await bank.answer(2)
    bank.rates = itertools.count(200, 100)
    if is_deployed:
        await bank.deploy(bank.moving)
    await bank.sim.advance(60)
    return run


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_steps_after_the_answer_do_not_excuse_a_moving_amount(bank, is_deployed):
    run = await acted_on(bank, is_deployed=is_deployed)
    assert (await bank.is_held(), bank.paid) == (True, [])
    await run.cancel()
    assert ((await run.wait()).public_state, bank.paid) == ("cancelled", ["undone"])


@pytest.mark.central
@pytest.mark.parametrize(
    ("amount", "is_held"),
    [(300, True), ("100.50", True), ("100.00 euros for order 7", False), ("0100", False)],
)
async def test_a_deployment_may_reword_an_answered_question_but_not_replace_its_amount(bank, amount, is_held):
    bank.rates = itertools.repeat(100)
    await bank.start(after_a_sleep)
    await bank.answer(2)
    bank.rates = itertools.repeat(amount)
    await bank.deploy(bank.moving)
    await bank.sim.advance(3_600)
    assert (await bank.is_held(), bank.paid) == (is_held, [] if is_held else [amount])


async def test_a_deployment_does_not_pass_off_the_held_question_as_reworded(bank):
    run = await acted_on(bank, is_deployed=False)
    bank.rates = itertools.repeat(900)
    await bank.deploy(bank.moving)
    await bank.answer()
    await run.result()
    assert (bank.paid, bank.shown[-1].question) == ([900], "Pay 900?")


@pytest.mark.slow
@pytest.mark.parametrize("body", [plainly, in_a_step, in_a_branch])
@pytest.mark.parametrize("cause", ["retry", "replay"])
async def test_no_later_attempt_pays_a_moving_amount(bank, sim, body, cause):
    bank.rates, bank.error = itertools.repeat(100), Fatal("no") if cause == "replay" else ConnectionError()
    run = await bank.start(body, retries=1, backoff=FixedBackoff(delay_ms=60_000))
    await bank.answer(2)
    await sim.advance(2)
    bank.rates = itertools.count(200, 100)
    await (run.replay(keep_journal=True) if cause == "replay" else sim.advance(60))
    await bank.answer()
    assert (await bank.is_held(), bank.paid) == (True, [])


@pytest.mark.slow
async def test_a_fork_pays_no_moving_amount(bank):
    bank.rates = itertools.repeat(100)
    run = await bank.start(plainly)
    await bank.answer(2)
    bank.rates = itertools.count(200, 100)
    bank.run = await run.fork("pay it")
    await bank.answer()
    assert (await bank.is_held(), bank.paid) == (True, [100])


@pytest.mark.slow
async def test_each_new_release_may_ask_its_own_question(bank):
    run = await bank.start(plainly, amount=bank.fixed)

    async def current(task):
        return cents

    for cents in range(200, 700, 100):  # noqa: B007 - the handler reads it
        await bank.sim.settle()
        await bank.deploy(current)
        await bank.answer(1)
    await bank.answer()
    await run.result()
    assert (bank.paid, bank.shown[-1].question) == ([600], "Pay 600?")


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_an_approved_call_returns_the_shown_arguments_however_they_move(bank, sim, is_deployed):
    async def body(bank, task, amount):
        arguments = await task.approve_call(pay, {"cents": await amount(task)})
        await task.step("log", int)
        await task.sleep(60)
        await task.step(bank.pay, **arguments)

    run = await bank.start(body)
    await bank.answer(2)
    if is_deployed:
        await bank.deploy(bank.moving)
    await run.result()
    assert (bank.paid, len(bank.shown)) == ([100], 1)


async def test_a_run_of_the_last_release_keeps_its_answer(bank, monkeypatch, caplog):
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    run = await bank.start(plainly)
    await bank.answer()
    await run.result()
    assert (len(bank.paid), len(bank.shown)) == (1, 1)
    assert "differs from the one that was answered" in caplog.text
