"""The tries of a step with ``process=True``, in a pool that starts no process."""

import asyncio

import pytest

from flowfabric import Task
from flowfabric.contracts.journal import ProcessUsage
from flowfabric.task.processes import Answer, ProcessPool
from tests.worker.reruns import entries_of

USAGE = ProcessUsage(pid=1)


@pytest.fixture
def answers(monkeypatch):
    """The pool's next answers. Without one, a call hangs."""
    answers = []

    async def call(*_, **__):
        return answers.pop(0) if answers else await asyncio.Future()

    monkeypatch.setattr(ProcessPool, "call", call)
    return answers


async def submit(ff, **options):
    @ff.handler
    async def job(task: Task):
        return await task.with_options(process=True, **options).step("compute", int)

    return await ff.submit(job)


async def test_an_error_is_retried_and_the_usage_of_each_try_is_recorded(ff, sim, answers):
    answers += [Answer(USAGE, error=OSError()), Answer(USAGE, value=7)]
    run = await submit(ff, retries=1, deadline=600)
    assert await run.result() == 7
    assert [entry.process for entry in await entries_of(sim, run) if entry.process] == [USAGE, USAGE]


@pytest.mark.central
@pytest.mark.parametrize(("took_ms", "tries"), [(59_999, 1), (60_000, 2)])
async def test_only_a_try_that_has_used_its_time_counts_as_timed_out(
    ff, sim, answers, monkeypatch, *, took_ms, tries
):
    monkeypatch.setattr("flowfabric.task.calls.tries.Tries.took_ms", took_ms)
    answers += [Answer(USAGE, error=TimeoutError()), Answer(USAGE, value=7)]
    await (await submit(ff, timeout=60, retry_on=["timeout"])).wait()
    assert len(answers) == 2 - tries


async def test_the_deadline_ends_a_try_that_hangs(ff, sim, answers):
    run = await submit(ff, deadline=0.02)
    assert "deadline of 0.02 s" in (await run.wait()).failure_reason
