"""The ``on_start`` functions, which run whenever an app opens its store."""

import asyncio

import pytest

from flowfabric import Every, errors, sync
from tests.support.simulations import HttpSimulation


async def test_on_start_runs_once_for_each_opening_before_any_start_returns(ff):
    log = []

    @ff.on_start
    async def declare():
        async with ff:
            await ff.create_quota("imports", max_concurrent=1)
        log.append("declared")

    async def start():
        await ff.start()
        log.append("started")

    await asyncio.gather(start(), start())
    await asyncio.gather(ff.stop(), ff.stop())
    async with ff:
        assert log == ["declared", "started", "started", "declared"]


async def test_an_error_in_on_start_fails_the_start_and_leaves_the_app_stopped(ff, simulating):
    ff.on_start(lambda: 1 / 0)
    for block in (ff, simulating(ff)):
        with pytest.raises(ZeroDivisionError):
            await block.__aenter__()
        with pytest.raises(RuntimeError, match="not started"):
            _ = ff.engine


def test_a_blocking_app_declares_with_blocking_calls():
    ff = sync.FlowFabric("memory://")
    ff.on_start(lambda: ff.create_budget("team", hard={"tokens": 5}))
    with ff:
        assert ff.budget("team").status().hard_limits == {"tokens": 5}


def test_a_function_that_wants_arguments_is_refused(ff):
    with pytest.raises(TypeError, match="without arguments"):
        ff.on_start(lambda app: None)


@pytest.mark.central
@pytest.mark.parametrize(
    "declare",
    [
        lambda ff: ff.create_budget("team", hard={"tokens": 5}),
        lambda ff: ff.create_quota("team", max_concurrent=1),
        lambda ff: ff.create_schedule("team", Every(60), "report"),
    ],
    ids=["budget", "quota", "schedule"],
)
async def test_through_a_server_a_worker_may_declare_and_a_submitter_may_only_repeat_a_declaration(
    ff, declare
):
    sim = HttpSimulation(ff)
    sim.app_role = "submit"
    async with sim:
        for _ in range(2):
            with pytest.raises(errors.Unauthorized, match="'team' yet"):
                await declare(ff)
        for engine in (sim._worker_engine, sim._app_engine):
            ff._engines.simulated = engine
            await declare(ff)
