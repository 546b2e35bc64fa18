"""A ``frozendict``, which exists from Python 3.15 on, is compared and stored like a ``dict``."""

import builtins
from datetime import datetime
from functools import partial
from types import MappingProxyType
from zoneinfo import ZoneInfo

import pydantic
import pytest

from flowfabric import Task
from flowfabric.task.matching.bound_values import bound_digest
from flowfabric.task.matching.fingerprints import fingerprinted_values, step_digest
from flowfabric.task.matching.sources import Sources


@pytest.fixture(params=[name for name in ("frozendict", "dict") if hasattr(builtins, name)])
def kind(request):
    return getattr(builtins, request.param)


def of_step(*arguments):
    return step_digest("step", fingerprinted_values(partial(print, *arguments)))


def of_compensation(*arguments):
    return bound_digest(partial(print, *arguments), Sources(print, {}, {}))


async def test_a_retry_repeats_only_the_call_whose_items_have_changed(ff, sim, did, kind):
    outages = [OSError()]

    def work():
        if outages:
            raise outages.pop()

    @ff.handler(retries=1)
    async def job(task: Task):
        state = "failed"
        try:
            await task.step("work", work)
            state = "done"
        finally:
            await task.step("count", did.append, kind(jobs=1))
            await task.step("report", did.append, kind(state=state))

    await (await ff.submit(job)).result()
    assert did == [{"jobs": 1}, {"state": "failed"}, {"state": "done"}]


@pytest.mark.parametrize("keys", [[1, 2], ["a", "b"], [f"key {number}" for number in range(200)]])
def test_the_items_count_for_drift_and_in_a_compensation(kind, keys):
    one, same, other = (kind.fromkeys(keys, value) for value in (1, 1, 2))
    assert of_step(one) == of_step(same) != of_step(other)
    assert of_compensation(one) == of_compensation(same) != of_compensation(other)


def test_a_subclass_and_a_proxy_count_with_their_items(kind):
    class Prices(kind):
        items = keys = __iter__ = None  # no code of the subclass may run

    assert (
        of_compensation(Prices(a=1))
        == of_compensation(MappingProxyType(kind(a=1)))
        == of_compensation({"a": 1})
    )


def test_a_closure_counts_only_with_the_key_that_it_reads(kind):
    def refund(**fields):
        order = kind(fields)
        return of_compensation(lambda: order["cents"])

    assert refund(cents=1, city="Bern") == refund(cents=1, city="Oslo") != refund(cents=2, city="Oslo")


class Patch(pydantic.BaseModel):
    count: int = 0


async def test_the_values_keep_their_time_zones_and_unset_fields(ff, sim, kind):
    @ff.handler
    async def job(times: kind[str, datetime], patches: kind[int, Patch]):
        return [type(times).__name__, str(times["a"].tzinfo), patches[1].model_dump(exclude_unset=True)]

    times = kind(a=datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Paris")))
    run = await ff.submit(job.bind(times, kind({1: Patch()})))
    assert await run.result() == [kind.__name__, "Europe/Paris", {}]
