"""A worker that has a run in memory forgets the turns that a real failover has lost."""

import pytest

from flowfabric import FlowFabric
from flowfabric.core.records import Execution, key_for
from tests.campaigns.failover.recovery import until_reachable
from tests.campaigns.failover.rounds import SHARDS
from tests.support.caches import EVERY_RUN
from tests.support.polling import until
from tests.worker.chats import STYLES, chat_on
from tests.worker.stage import working

pytestmark = [pytest.mark.server, pytest.mark.slow]


@STYLES
async def test_a_conversation_continues_from_the_last_turn_that_was_replicated(cluster, tmp_path, style):
    store, heard = cluster.store(tmp_path, shards=SHARDS, timeout_ms=5_000), []
    ff = FlowFabric(store=store)
    chat = chat_on(ff, style, heard)

    async def is_waiting():
        return await until_reachable(run.state) == "suspended" and not worker.leases

    async def say(word):
        await until(is_waiting)
        await until_reachable(lambda: run.signal("say", word, idempotency_key=word))
        await until(lambda: heard and heard[-1].startswith(word))
        await until(is_waiting)

    async with ff, working(ff, **EVERY_RUN) as worker:
        run = await ff.submit(chat)
        await say("a")
        state = store._shards.all[store.place_of(key_for(Execution, run.execution_id))].state
        with cluster.unreplicated(cluster.owner_of(state), f"{state}:filler"):
            await say("b")
            await say("c")
        assert heard == ["a0", "b1", "c2"]
        await say("z")
        assert heard == ["a0", "z3"]
