"""While no replica confirms a commit, repeating its command is not acknowledged either."""

import signal

import pytest

from flowfabric import FlowFabric, errors
from tests import postgres, valkey
from tests.hosted.load import patiently

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


async def assert_unconfirmed(make_store, lose_replica):
    """Send commands twice without a replica, the second time from another process that knows nothing."""
    async with FlowFabric(store=make_store()) as ff, FlowFabric(store=make_store()) as other:
        run = await ff.submit("order", idempotency_key="order 1")
        assert (await other.submit("order", idempotency_key="order 1")).execution_id == run.execution_id
        await lose_replica(ff, other)
        for send in (
            lambda app: app.run(run.execution_id).signal("paid", 100, idempotency_key="payment 7"),
            lambda app: app.submit("order", idempotency_key="order 2"),
            lambda app: app.run(run.execution_id).cancel(),
        ):
            for app in (ff, other):
                with pytest.raises(errors.StoreTimeout):
                    await send(app)
        assert await run.state() == "cancelled"


async def test_valkey_confirms_the_answer_to_a_repeated_command(tmp_path):
    primary = valkey.Server()
    try:
        with primary.replicated() as replica:

            async def lose_replica(*_):
                replica.stop(signal.SIGKILL)

            await assert_unconfirmed(
                lambda: primary.store(tmp_path, replicas=1, timeout_ms=3_000), lose_replica
            )
    finally:
        primary.remove()


async def test_postgres_confirms_the_answer_to_a_repeated_command(tmp_path):
    primary = postgres.Server({"synchronous_commit": "on"})

    async def require_standby(*apps):
        primary.run("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
        primary.stop()
        primary.start()
        for app in apps:
            await patiently(app.engine.attest)

    try:
        await assert_unconfirmed(lambda: primary.store(tmp_path, timeout_ms=2_000), require_standby)
    finally:
        primary.remove()
