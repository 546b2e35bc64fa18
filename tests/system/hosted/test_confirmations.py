"""While no replica confirms a commit, repeating its command is not acknowledged either."""

import asyncio
import signal
from contextlib import suppress

import asyncpg
import pytest

from flowfabric import FlowFabric, errors
from flowfabric.contracts import DeleteFlowArgs, ReplayFlowArgs
from tests.support import postgres, valkey

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.realtime]


async def assert_unconfirmed(make_store, lose_replica):
    """Send commands twice without a replica, the second time from another process that knows nothing."""
    async with FlowFabric(store=make_store()) as ff, FlowFabric(store=make_store()) as other:
        run = await ff.submit("order", idempotency_key="order 1")
        assert (await other.submit("order", idempotency_key="order 1")).execution_id == run.execution_id
        flow, deleted = ff.flow("orders"), await ff.submit("order")
        flow.add("order")
        kept_flow, deleted_flow = await ff.submit_flow(flow), await ff.submit_flow(flow)
        for gone in (deleted, deleted_flow):
            await gone.cancel()
        await deleted.delete()
        await ff.engine.execute(deletion := DeleteFlowArgs(flow_id=deleted_flow.flow_id))
        await lose_replica()
        for send in (
            lambda app: app.run(run.execution_id).signal("paid", 100, idempotency_key="payment 7"),
            lambda app: app.submit("order", idempotency_key="order 2"),
            lambda app: app.run(run.execution_id).cancel(),
        ):
            for app in (ff, other):
                with pytest.raises(errors.StoreTimeout):
                    await send(app)
        # These find nothing left to do, without sending a command to a rule.
        answers = await asyncio.gather(
            deleted.delete(),
            ff.engine.execute(deletion),
            ff.engine.execute(ReplayFlowArgs(flow_id=kept_flow.flow_id)),
            return_exceptions=True,
        )
        assert [type(answer) for answer in answers] == [errors.StoreTimeout] * 3
        assert await run.state() == "cancelled"


async def test_valkey_confirms_the_answer_to_a_repeated_command(tmp_path):
    primary = valkey.Server()
    try:
        with primary.replicated() as replica:

            async def lose_replica():
                replica.stop(signal.SIGKILL)

            await assert_unconfirmed(
                lambda: primary.store(tmp_path, replicas=1, timeout_ms=3_000), lose_replica
            )
    finally:
        primary.remove()


@pytest.fixture
def primary():
    server = postgres.Server({"synchronous_commit": "on"})
    yield server
    server.remove()


async def require_standby(primary):
    """Name a standby that does not exist, without a restart, and wait until commits wait for it."""
    admin = await asyncpg.connect(primary.url())
    await admin.execute("CREATE TABLE probe ()")
    await admin.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
    await admin.execute("SELECT pg_reload_conf()")
    with suppress(TimeoutError):
        while True:
            await admin.execute("INSERT INTO probe DEFAULT VALUES", timeout=1)
    await admin.close()


async def test_postgres_confirms_the_answer_to_a_repeated_command(primary, tmp_path):
    await assert_unconfirmed(
        lambda: primary.store(tmp_path, timeout_ms=2_000), lambda: require_standby(primary)
    )


async def test_a_transaction_that_only_repeats_a_command_waits_at_its_commit(primary, tmp_path):
    async with FlowFabric(store=primary.store(tmp_path, timeout_ms=2_000)) as ff:
        await ff.submit("order", idempotency_key="order 1")
        await require_standby(primary)
        connection = await asyncpg.connect(primary.url())
        await connection.execute("BEGIN")
        assert (await ff.within(connection).submit("order", idempotency_key="order 1")).duplicate
        with pytest.raises(TimeoutError):
            await connection.execute("COMMIT", timeout=2)
        await connection.close()
