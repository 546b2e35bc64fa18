"""An agent's messages get new ids and times in each re-run, which is no fault of the handler."""

import pytest
from pydantic_ai import Agent

from flowfabric import FlowFabric, Task
from flowfabric.integrations.pydantic_ai import FlowFabricDurability, run_agent
from flowfabric.testing import simulate


@pytest.mark.slow
async def test_a_strict_handler_may_save_and_return_a_conversation():
    ff, saved = FlowFabric(), []
    agent = Agent("test", name="chat", capabilities=[FlowFabricDurability()])

    @ff.handler
    async def chat(task: Task) -> bytes:
        messages = (await run_agent(task, agent, "Hello")).new_messages_json()
        await task.step("save", saved.append, messages)
        await task.sleep(60)
        return messages

    async with simulate(ff, strict=True):
        assert b"Hello" in await (await ff.submit(chat)).result()
    assert len(saved) == 1
