"""Pydantic AI's own conformance suite for durable execution engines."""

from typing import ClassVar

import pytest
from pydantic_ai.durable_exec import conformance
from pydantic_ai.durable_exec.conformance import EngineRun

from flowfabric import Task
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent

pytestmark = pytest.mark.library


class Engine:
    """Runs an agent in a handler that then waits. A signal makes the handler run again."""

    name = "FlowFabric"
    durability = FlowFabricDurability

    def __init__(self, ff, sim):
        self._ff, self._sim = ff, sim
        self._crash_after = None
        sim._activity.on_worker_command = self._note_step

        @ff.handler(version=1)
        async def converse(task: Task):
            self._output = (await run_agent(task, self._agent, self._prompt)).output
            while True:
                await task.wait_for_signal("again")

    async def run(self, agent, prompt):
        self._agent, self._prompt, self._units, self._output = agent, prompt, [], None
        return await self._outcome(await self._ff.submit("converse"))

    async def recover(self, run, *, after=None):
        if after is not None:
            self._crash_after = after
            return await self.run(self._agent, self._prompt)
        self._output = None
        await self._ff.run(run.id).signal("again")
        return await self._outcome(self._ff.run(run.id))

    def _note_step(self, command, is_done):
        if is_done and isinstance(command, RecordStepArgs) and command.took_ms is not None:
            self._units.append(command.name)
            if len(self._units) == self._crash_after:
                self._sim._kill()

    async def _outcome(self, run):
        await self._sim.settle()
        assert await run.state() == "suspended", await run.view()
        return EngineRun(run.execution_id, self._output, list(self._units))


class TestFlowFabric(conformance.DurableEngineSuite):
    # The case for MCP needs a server library that is no dependency of the tests.
    cases: ClassVar = {name: calls for name, calls in conformance.CALLS.items() if name != "MCP"}

    @pytest.fixture
    def engine(self, ff, sim):
        return Engine(ff, sim)
