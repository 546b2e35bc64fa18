"""A failure that a handler has caught is raised again in later runs; one that ended an attempt is not."""

import asyncio
import logging
import threading
from collections import Counter
from typing import Any

import pytest

from flowfabric import FixedBackoff, Retry
from flowfabric.contracts.executions import ReplayExecutionArgs
from flowfabric.task import SyncTask, Task
from tests.worker.stage import run_once

AT_ONCE = FixedBackoff(delay_ms=0)


class CardDeclined(Exception):
    def __init__(self, card: str, *, code: int) -> None:
        super().__init__(f"{card} was declined")
        self.code = code


class Bank:
    """Declines a card the first time that it is charged, and takes it ever after."""

    def __init__(self) -> None:
        self.asked: Counter[str] = Counter()

    def charge(self, card: str) -> str:
        self.asked[card] += 1
        if card == "bad" and self.asked[card] == 1:
            raise CardDeclined(card, code=51)
        return card

    async def charge_slowly(self, card: str) -> str:
        await asyncio.sleep(0)
        return self.charge(card)


async def one_after_another(task: Task, bank: Bank) -> str:
    try:
        return await task.step("charge", bank.charge, "bad")
    except CardDeclined as error:
        return await task.step("charge", bank.charge, f"good {error.code}")


async def in_a_branch(task: Task, bank: Bank) -> str:
    async def pay(card: str) -> str:
        return await task.step("charge", bank.charge_slowly, card)

    paid = await asyncio.gather(pay("bad"), pay("other"), return_exceptions=True)
    others = await asyncio.gather(*(pay(f"good {one.code}") for one in paid if isinstance(one, CardDeclined)))
    return others[0]


async def in_a_group(task: Task, bank: Bank) -> str:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(task.step("charge", bank.charge_slowly, "bad"))
    except* CardDeclined as errors:
        codes = [error.code for error in errors.exceptions if isinstance(error, CardDeclined)]
    return await task.step("charge", bank.charge, f"good {codes[0]}")


@pytest.mark.parametrize("pay", [one_after_another, in_a_branch, in_a_group])
async def test_a_caught_failure_happens_once(ff, sim, pay: Any) -> None:
    bank = Bank()

    @ff.handler(retries=2, backoff=AT_ONCE)
    async def paying(task: Task) -> str:
        card = await pay(task, bank)
        if task.attempt < 2:
            raise Retry("again")
        return str(card)

    assert (await run_once(ff, paying)).result == b'"good 51"'
    assert set(bank.asked.values()) == {1}


async def test_a_caught_failure_is_on_record_before_the_next_step_takes_effect(ff, sim) -> None:
    """The second run begins where the first one was when its worker died in the second step."""
    bank = Bank()
    seen: list[str] = []

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def paying(task: Task) -> str:
        async def charge_or_die() -> str:
            seen.append("in the second step")
            if task.attempt == 0:
                raise Retry("the worker dies")
            return "good"

        try:
            return await task.step("first", bank.charge, "bad")
        except CardDeclined:
            return await task.step("second", charge_or_die)

    assert (await run_once(ff, paying)).result == b'"good"'
    assert (bank.asked, seen) == ({"bad": 1}, ["in the second step"] * 2)


@pytest.mark.parametrize("how", ["at once", "after another step"])
async def test_a_failure_that_ends_the_attempt_is_tried_again(ff, sim, how: str) -> None:
    bank = Bank()
    told: list[int] = []

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def paying(task: Task) -> str:
        try:
            return await task.step("charge", bank.charge, "bad")
        except CardDeclined:
            if how == "after another step":
                await task.step("tell", told.append, task.attempt)
            raise

    assert (await run_once(ff, paying)).result == b'"bad"'
    assert bank.asked == {"bad": 2}


async def test_a_replay_that_keeps_the_journal_repeats_only_the_step_that_ended_the_run(ff, sim) -> None:
    bank = Bank()

    @ff.handler
    async def paying(task: Task) -> list[str]:
        try:
            await task.step("first", bank.charge, "bad")
        except CardDeclined:
            kept = await task.step("second", bank.charge, "good")
        bank.asked["bad"] = 0 if bank.asked["last"] == 0 else 1
        bank.asked["last"] += 1
        return [kept, await task.step("third", bank.charge, "bad")]

    run = await ff.submit(paying)
    assert "bad was declined" in (await run.wait()).failure_reason
    await ff.engine.execute(ReplayExecutionArgs(execution_id=run.execution_id, keep_journal=True))
    assert await run.result() == ["good", "bad"]
    assert bank.asked["good"] == 1


async def test_a_step_that_ran_out_of_time_does_so_in_later_runs(ff, sim) -> None:
    begun: list[int] = []

    async def never(attempt: int) -> None:
        begun.append(attempt)
        await asyncio.Event().wait()

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def patient(task: Task) -> str:
        try:
            async with asyncio.timeout(0.02):
                await task.step("ask", never, task.attempt)
        except TimeoutError:
            answer = await task.step("guess", lambda: "a guess")
        if task.attempt == 0:
            raise Retry("again")
        return answer

    assert (await run_once(ff, patient)).result == b'"a guess"'
    assert begun == [0]


async def test_a_plain_handler_takes_the_same_way_again(ff, sim) -> None:
    bank = Bank()

    @ff.handler(retries=1, backoff=AT_ONCE)
    def paying(task: SyncTask) -> str:
        try:
            card = task.step("charge", bank.charge_slowly, "bad")
        except CardDeclined:
            card = task.step("charge", bank.charge, "good")
        if task.attempt == 0:
            raise Retry("again")
        return card

    assert (await run_once(ff, paying)).result == b'"good"'
    assert bank.asked == {"bad": 1, "good": 1}


async def test_a_failure_whose_class_has_no_name_is_raised_again(ff, sim) -> None:
    runs: list[int] = []

    nameless: type[Exception] = type("Nameless", (Exception,), {})

    def failing(attempt: int) -> None:
        runs.append(attempt)
        raise nameless

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def catching(task: Task) -> str:
        try:
            await task.step("fail", failing, task.attempt)
        except nameless:
            await task.step("go on", int)
        if task.attempt == 0:
            raise Retry("again")
        return "done"

    assert (await run_once(ff, catching)).result == b'"done"'
    assert runs == [0]


async def test_an_unstored_attribute_is_logged_and_using_it_holds_the_execution_back(ff, sim, caplog) -> None:
    def failing() -> None:
        error = CardDeclined("bad", code=51)
        error.lock = threading.Lock()
        raise error

    @ff.handler
    async def catching(task: Task, uses_lock: bool) -> int:
        try:
            await task.step("fail", failing)
        except CardDeclined as error:
            await task.sleep(60)
            return error.lock.locked() if uses_lock else error.code
        return 0

    caplog.set_level(logging.WARNING, "flowfabric.worker")
    reading, locking = await ff.submit(catching, False), await ff.submit(catching, True)
    await sim.advance(61)
    assert await reading.result() == 51
    assert await locking.state() not in ("completed", "failed")
    assert caplog.text.count("the CardDeclined of step 'fail' is stored without lock (lock)") == 1
    assert "the handler uses lock.locked" in caplog.text


async def test_a_note_that_the_handler_adds_to_a_caught_exception_is_not_added_twice(ff, sim) -> None:
    @ff.handler
    async def catching(task: Task) -> list[str]:
        with pytest.raises(ValueError, match="invalid literal") as caught:
            await task.step("parse", int, "x")
        caught.value.add_note("while parsing")
        await task.sleep(60)
        return caught.value.__notes__

    assert await (await ff.submit(catching)).result() == ["while parsing"]


async def test_a_failure_whose_class_is_defined_in_the_handler_is_raised_again(ff, sim) -> None:
    runs: list[int] = []
    classes = []

    @ff.handler(retries=2, backoff=AT_ONCE)
    async def catching(task: Task) -> bool:
        class Local(Exception):
            pass

        def failing() -> None:
            runs.append(task.attempt)
            raise Local

        classes.append(Local)
        with pytest.raises(Local) as caught:
            await task.step("fail", failing)
        await task.step("go on", int)
        if task.attempt < 2:
            raise Retry("again")
        return caught.type is Local

    assert (await run_once(ff, catching)).result == b"true"
    assert runs == [0]


@pytest.mark.parametrize("raised", [Retry("later"), LookupError("wrapped")], ids=repr)
async def test_an_error_raised_in_an_except_block_has_the_step_tried_again(ff, sim, raised) -> None:
    bank = Bank()

    @ff.handler(retries=1, backoff=AT_ONCE, version=1)
    async def paying(task: Task) -> str:
        try:
            card = await task.step("charge", bank.charge, "bad")
        except CardDeclined:
            await asyncio.gather(task.step("alert", int), task.note(declined=True))
            await task.sleep(60)
            raise raised from None
        return await task.step("ship", str, card)

    assert (await run_once(ff, paying)).result == b'"bad"'


async def test_all_failures_of_a_gather_are_tried_again_by_one_retry(ff, sim) -> None:
    banks = [Bank() for _ in range(3)]

    @ff.handler(retries=1, backoff=AT_ONCE)
    async def paying(task: Task) -> list[str]:
        try:
            return await asyncio.gather(*(task.step("charge", bank.charge_slowly, "bad") for bank in banks))
        finally:
            await task.step("log", int)
            await task.step("log", int)

    assert (await run_once(ff, paying)).result == b'["bad","bad","bad"]'


async def test_a_signal_that_was_accepted_stays_so_when_its_validator_would_refuse_it_now(ff, sim) -> None:
    import pydantic

    is_over = []

    class Offer(pydantic.BaseModel):
        cents: int

        @pydantic.model_validator(mode="after")
        def still_valid(self):
            assert not is_over
            return self

    @ff.handler
    async def paying(task: Task) -> int:
        offer = await task.wait_for_signal("offer", payload_type=Offer)
        await task.step("accept", is_over.append, True)
        await task.sleep(60)
        return offer.payload.cents

    run = await ff.submit(paying)
    await run.signal("offer", {"cents": 5})
    assert await run.result() == 5
