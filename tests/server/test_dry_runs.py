"""A dry run through a server does not judge code by data that the server has masked."""

import httpx
import pydantic
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.remote import HttpEngine
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.worker.debugging.recordings import RecordingError, read_recording
from tests.support.dry_runs import dry_run
from tests.support.planted_secrets import PASSWORD, TOKEN


class Login(pydantic.BaseModel):
    pin: pydantic.SecretStr | None = pydantic.Field(None, min_length=8)
    user: str = ""


def register(app, step, result):
    @app.handler(version=2)
    async def connect(task: Task, login: Login) -> None:
        await task.step("send", len, await task.step(step, lambda: result))
        await task.wait_for_signal("first")
        await task.wait_for_approval("go", of=["ana"])

    return app


async def begin(app, sim, value):
    await sim.advance(1)
    run = await app.submit("connect", value)
    await sim.advance(1)
    await run.signal("first")
    await sim.advance(1)
    return run


async def check(app, sim, run, role, *, records=False):
    options = ServerOptions(tokens=[entry_for("secret", "somebody", (role,), None)])
    transport = httpx.ASGITransport(make_app(Service(sim.engine, options)))
    async with HttpEngine("http://localhost", token="secret", transport=transport) as engine:
        if records:
            return await read_recording(engine, "default", run.execution_id, None)
        return await dry_run(engine, app.handlers, "default", run.execution_id)


@pytest.mark.central
@pytest.mark.parametrize(
    ("value", "step", "result", "part"),
    [
        ({"pin": PASSWORD}, "open", "", "input"),
        ({}, f"open pwd={PASSWORD}", "", "journal"),
        ({}, "open", TOKEN, "journal"),
    ],
    ids=["password field", "step name", "answer token"],
)
async def test_a_run_with_masked_data_is_not_checked(ff, sim, *, value, step, result, part):
    run = await begin(register(ff, step, result), sim, value)
    finding = await check(ff, sim, run, Role.READ)
    assert not finding.held_back
    assert f"masked secrets in its {part}" in finding.reason
    assert await check(ff, sim, run, Role.OPERATOR) is None
    with pytest.raises(RecordingError, match="masked secrets"):
        await check(ff, sim, run, Role.READ, records=True)
    assert (await check(ff, sim, run, Role.WORKER, records=True)).journal.entries


@pytest.mark.slow
async def test_a_run_whose_own_data_has_asterisks_is_checked(ff, sim):
    run = await begin(register(ff, "open pwd=***", "***"), sim, {"user": "***"})
    assert await check(ff, sim, run, Role.READ) is None
    assert (await check(register(FlowFabric("memory://"), "renamed", ""), sim, run, Role.READ)).held_back
