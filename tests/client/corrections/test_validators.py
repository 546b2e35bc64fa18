"""A corrected input must pass its validators once, like a submitted one."""

import json

import pydantic
import pytest

from flowfabric import Fatal, Task
from flowfabric.contracts.executions import INPUT_MISFIT, ReplayExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs


@pytest.fixture
def closed():
    return {"closed"}


@pytest.fixture
def paid():
    return []


@pytest.fixture
async def run(ff, sim, closed, paid):
    class Payment(pydantic.BaseModel):
        account: str

        @pydantic.field_validator("account")
        @classmethod
        def is_open(cls, account):
            if account in closed:
                raise ValueError("the account is closed")
            return account

    async def pay(task: Task, payment: Payment) -> None:
        await task.step("quote", lambda: 1)
        await task.step("check", lambda: 2)
        if payment.account == "first":
            raise Fatal("declined")
        await task.wait_for_signal("go")
        paid.append(payment.account)

    run = await ff.submit(ff.handler(pay), Payment(account="first"))
    await run.wait()
    return run


async def correct(sim, run, account):
    payload = json.dumps({"account": account}).encode()
    await sim.engine.execute(
        ReplayExecutionArgs(
            execution_id=run.execution_id, keep_journal=True, input_payload=payload, payload_encoding="json"
        )
    )
    await sim.settle()


async def test_an_invalid_correction_is_held_back_although_the_journal_is_kept(sim, run, paid):
    await correct(sim, run, "closed")
    assert (
        INPUT_MISFIT
        in (await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))).sentence
    )
    await correct(sim, run, "second")
    await run.signal("go")
    await run.result()
    assert paid == ["second"]


async def test_a_validator_cannot_reject_a_correction_that_it_has_accepted(sim, run, closed, paid):
    await correct(sim, run, "second")
    closed.add("second")
    await run.signal("go")
    await run.result()
    assert paid == ["second"]


async def test_a_fork_with_an_invalid_input_is_held_back(sim, run):
    fork = await run.fork("check", input={"account": "closed"})
    await sim.settle()
    explanation = await sim.engine.execute(ExplainExecutionArgs(execution_id=fork.execution_id))
    assert INPUT_MISFIT in explanation.sentence
