"""The long polls that name changed topics and wait for a worker's turn."""

import pytest

from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.core.topics import execution_topic
from flowfabric.engine.notifications.topics import REMOTE_WORKERS
from flowfabric.server import Role, ServerOptions, entry_for, notices
from flowfabric.stores.notifications import parse_digests
from flowfabric.stores.topics import topic_digest
from tests.server.calls import emit
from tests.server.conftest import CREATION, ID

FREE, BOUND, OWNER = ({"Authorization": f"Bearer token-{name}"} for name in "fbo")
CLAIM = ClaimBatchArgs(
    lanes=(CREATION["lane_id"],), worker_id="w", worker_instance_id="w-1", lease_ttl_ms=30_000
)


@pytest.fixture
def options():
    return ServerOptions(
        tokens=(
            entry_for("token-f", "free", (Role.ADMIN,), None),
            entry_for("token-b", "bound", (Role.ADMIN,), "other"),
            entry_for("token-o", "owner", (Role.ADMIN,), CREATION["namespace"]),
        )
    )


async def poll(client, headers=FREE, **query):
    return (await client.get("/v1/changes", params=query, headers=headers)).json()


async def create(client):
    (await client.post("/v1/executions", json=CREATION, headers=FREE)).raise_for_status()


async def test_a_poll_names_the_topics_since_its_mark(client):
    mark = (await poll(client, topics=1))["mark"]
    assert await poll(client, topics=1, after=mark) == {"mark": mark, "topics": ""}
    await create(client)
    reply = await poll(client, topics=1, after=mark)
    assert topic_digest(execution_topic(ID)) in parse_digests(reply["topics"])


async def test_a_mark_that_the_server_cannot_place_names_no_topics(client, service):
    mark = (await poll(client, topics=1))["mark"]
    await create(client)
    service.topics._history.clear()
    for after in (mark, f"{mark}999", "another-0", "-"):
        assert (await poll(client, topics=1, after=after))["topics"] == "*"


async def test_a_token_with_a_namespace_gets_no_digests_of_events(client):
    mark = (await poll(client, BOUND, topics=1))["mark"]
    await create(client)
    assert (await poll(client, BOUND, topics=1, after=mark))["topics"] == "*"


async def test_a_frame_is_announced_only_to_tokens_of_its_own_namespace(client, engine):
    await create(client)
    [work] = (await engine.execute(CLAIM, namespace=CREATION["namespace"])).claims
    mark = (await poll(client, BOUND, topics=1))["mark"]
    await emit(engine, work, b"word")
    assert (await poll(client, BOUND, topics=1, after=mark))["topics"] == ""
    reply = await poll(client, OWNER, topics=1, after=mark, wait_ms=30_000)
    assert parse_digests(reply["topics"]) == {topic_digest(execution_topic(ID))}


async def test_a_frame_of_an_uncached_execution_is_announced_without_digests(client, engine):
    await create(client)
    [work] = (await engine.execute(CLAIM, namespace=CREATION["namespace"])).claims
    engine.commit_listeners.insert(0, lambda _: engine.cache.clear())
    mark = (await poll(client, OWNER, topics=1))["mark"]
    await emit(engine, work, b"word")
    assert (await poll(client, OWNER, topics=1, after=mark))["topics"] == "*"


async def test_a_turn_between_two_polls_is_kept_and_stays_in_its_namespace(client):
    demo = FREE | {"FlowFabric-Namespace": CREATION["namespace"]}
    for headers in (demo, BOUND):
        assert [(await poll(client, headers, worker="w"))["mark"] for _ in range(2)] == ["turn", ""]
    await create(client)
    assert (await poll(client, demo, worker="w", wait_ms=30_000))["mark"] == "turn"
    assert (await poll(client, BOUND, worker="w"))["mark"] == ""


async def test_the_subscriptions_of_remote_workers_are_bounded(client, engine, monkeypatch):
    monkeypatch.setattr(notices, "WORKERS_MAX", 2)
    for worker in "abca":
        assert (await poll(client, worker=worker))["mark"] == "turn"
    assert len(engine.notifier.subscribers(REMOTE_WORKERS)) == 2
