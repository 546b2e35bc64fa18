"""Exceptions that refer to each other, cannot be changed, or set their own delay."""

import pytest

from flowfabric import RunFailed, Task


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
