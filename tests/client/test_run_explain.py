"""``run.explain()``, in a program and in a handler."""

import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.testing import simulate


async def test_a_run_is_explained_until_it_is_deleted():
    async with FlowFabric("memory://") as ff:
        run = await ff.submit("job", delay=60, idempotency_key="one")
        assert (await ff.run(idempotency_key="one").explain()).code == "not_due"
        await run.cancel()
        await run.delete()
        with pytest.raises(errors.ExecutionNotFound):
            await run.explain()


async def test_a_handler_sees_the_same_explanation_when_it_is_re_run():
    ff, seen = FlowFabric("memory://"), []

    @ff.handler
    async def watch(task: Task) -> None:
        run = ff.run(idempotency_key="one")
        seen.append(await run.explain())
        await run.cancel()
        await task.sleep(10)

    async with simulate(ff):
        await ff.submit("job", delay=60, idempotency_key="one")
        await (await ff.submit(watch)).result()
    assert seen[0].code == "not_due"
    assert seen[0] == seen[1]
