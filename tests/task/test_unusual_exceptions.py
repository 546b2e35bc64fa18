"""Exceptions that refer to each other, cannot be changed, or set their own delay."""

import dataclasses
from datetime import timedelta

import pytest

from flowfabric import Retry, RunFailed, Task


@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_member_that_is_raised_out_of_its_group_fails_the_run_once(ff, sim, did, is_caught):
    def fetch():
        did.append("fetch")
        try:
            raise ExceptionGroup("several", [KeyError("sku"), OSError("down")])  # noqa: TRY301
        except ExceptionGroup as group:
            raise group.exceptions[0] from group

    @ff.handler
    async def order(task: Task):
        try:
            await task.step("fetch", fetch)
        except KeyError:
            if is_caught:
                await task.sleep(60)
            raise

    with pytest.raises(RunFailed, match="KeyError: 'sku'"):
        await (await ff.submit(order)).result(timeout=10)
    assert did == ["fetch"]


@dataclasses.dataclass(frozen=True)
class Declined(Exception):
    code: int


def decline(*_):
    raise Declined(402)


CALLS = {
    "step": lambda task: task.step("charge", decline),
    "retried step": lambda task: task.with_options(retries=1, timeout=60).step("charge", decline),
    "gather": lambda task: task.gather(task.step("charge", decline)),
    "map": lambda task: task.map(decline, [1]),
    "notify": lambda task: task.wait_for_approval(of=["ana"], notify=decline),
}


@pytest.mark.parametrize("how", CALLS)
async def test_a_frozen_exception_keeps_its_class(ff, sim, did, how):
    @ff.handler
    async def order(task: Task):
        try:
            await CALLS[how](task)
        except Declined as error:
            did.append(error.code)
        await task.sleep(60)

    await (await ff.submit(order)).result()
    assert set(did) == {402}


class Throttled(Retry):
    after = timedelta(hours=1)


@pytest.mark.parametrize("in_step", [False, True])
async def test_a_subclass_of_retry_may_set_its_delay(ff, sim, did, in_step):
    def call():
        did.append(sim.now)
        if len(did) == 1:
            raise Throttled

    @ff.handler(retries=1)
    async def order(task: Task):
        await task.with_options(retries=int(in_step)).step("call", call)

    await (await ff.submit(order)).result()
    assert did[1] - did[0] >= Throttled.after
