"""The temporary store of a simulation."""

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.testing.scratch import scratch_url
from tests.support.simulations import on


async def test_a_server_is_refused_with_the_reason():
    with pytest.raises(errors.StoreUnusable, match="cannot control a server's clock"):
        async with scratch_url("http://localhost"):
            pass


@on("postgres", "valkey")
async def test_a_failed_test_keeps_its_error_and_leaves_no_run(sim_url):
    with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the error must pass through the block
        async with scratch_url(sim_url) as url, FlowFabric(url) as ff:
            run = await ff.submit("job")
            raise ZeroDivisionError
    async with FlowFabric(url) as ff:
        with pytest.raises(errors.ExecutionNotFound):
            await ff.run(run.execution_id).view()
