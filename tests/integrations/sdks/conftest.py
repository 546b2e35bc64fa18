import asyncio
import threading

import pytest

from flowfabric.contracts import ReadCostArgs
from tests.integrations.sdks.provider import Provider


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    with Provider() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.proceed.set()
        server.shutdown()


@pytest.fixture(autouse=True)
async def _close_connections(monkeypatch):
    """A simulated crash runs no ``finally``, so its sockets would be left to the garbage collector."""
    loop, transports = asyncio.get_running_loop(), []
    create_connection = loop.create_connection

    async def remember(*arguments, **options):
        transport, protocol = await create_connection(*arguments, **options)
        if type(protocol).__module__.startswith("anyio."):
            transports.append(transport)
        return transport, protocol

    monkeypatch.setattr(loop, "create_connection", remember)
    yield
    for transport in transports:
        if not transport.is_closing():
            transport.abort()
    await asyncio.sleep(0)


@pytest.fixture
async def outcome(ff, sim):
    """Runs a handler under a budget, and returns its result and the tokens counted."""

    async def run(handler):
        budget = await ff.create_budget("models", hard={"tokens": 1_000})
        submitted = await ff.submit(handler, budgets=["models"])
        result, tokens = await submitted.result(), (await budget.status()).usage.get("tokens", 0)
        cost = await sim.engine.execute(ReadCostArgs(execution_id=submitted.execution_id))
        assert cost.own.get("tokens", 0) == tokens
        return result, tokens

    return run


@pytest.fixture
def rerun(sim):
    """Makes an async handler run again from the top, once."""
    crashes = [sim.crash]

    async def crash(task):
        await task.step("continue", int)
        if crashes:
            await crashes.pop()()

    return crash
