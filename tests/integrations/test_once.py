"""Database steps that commit exactly once, with SQLAlchemy."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy import Insert, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

from flowfabric import Fatal, FlowFabric, RunFailed, SyncTask, Task
from flowfabric.codec import Encrypt, Offload
from flowfabric.contracts import ExplainExecutionArgs, RevokeLeaseArgs
from flowfabric.errors import InvalidInput
from flowfabric.integrations.sqlalchemy import once, step_table
from flowfabric.testing import crash_at_each_step, simulate
from tests.integrations.payments import Database, Payment, Receipt, pay
from tests.support.simulations import everywhere
from tests.support.untyped import ROW

pytestmark = pytest.mark.library


@pytest.fixture(params=["sqlite", "psycopg", "async psycopg", "asyncpg"])
def database(request, tmp_path):
    yield (made := Database(request.param, tmp_path))
    made.engine.dispose()


def only(*drivers):
    return pytest.mark.parametrize("database", drivers, indirect=True)


async def test_every_round_commits_once_whichever_step_a_crash_hits(ff, database):
    @ff.handler
    async def subscription(task: Task) -> list[int]:
        receipts = [await task.step("pay", database.once(task, pay), 5) for _ in range(2)]
        return [receipt.number for receipt in receipts]

    paid = 0
    async for crash in crash_at_each_step(ff, subscription):
        paid += 2
        assert (crash.result, database.counts()) == ([paid - 1, paid], (paid, paid)), crash.place
    assert paid >= 10


@only("sqlite")
async def test_an_untyped_result_keeps_its_classes_whichever_step_a_crash_hits(ff, database):
    @ff.handler
    async def report(task: Task):
        return await task.step("load", database.once(task, lambda _session: ROW))

    async for crash in crash_at_each_step(ff, report):
        assert repr(crash.result) == repr(ROW), crash.place


@only("sqlite")
@everywhere
async def test_a_retry_or_a_replay_with_the_journal_reuses_the_commit_and_a_fresh_run_does_not(
    ff, sim, database
):
    failures = []

    @ff.handler(retries=1)
    def checkout(task: SyncTask) -> int:
        def pay_then_fail() -> Receipt:
            receipt = database.once(task, pay)()
            if len(failures) < 5:
                failures.append(receipt)
                raise ConnectionError
            return receipt

        return task.with_options(retries=1).step("pay", pay_then_fail).number

    run = await ff.submit(checkout)
    await run.wait()
    await run.replay(keep_journal=True)
    assert (await run.result(), failures) == (1, [Receipt(1)] * 5)
    assert await (await run.fork("pay")).result() == 2
    await run.replay()
    assert await run.result() == 3


@only("psycopg")
@pytest.mark.slow
async def test_a_superseded_worker_and_its_successor_commit_once(ff, database):
    inside, go_on, calls = asyncio.Event(), asyncio.Event(), []
    loop = asyncio.get_running_loop()

    def pay_slowly(session: Session) -> Receipt:
        calls.append(pay(session))
        loop.call_soon_threadsafe(inside.set)
        asyncio.run_coroutine_threadsafe(go_on.wait(), loop).result()
        return calls[-1]

    @ff.handler
    def checkout(task: SyncTask) -> int:
        return task.step("pay", database.once(task, pay_slowly)).number

    def is_successor_waiting():
        waiting = (
            "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%flowfabric_step%'"
        )
        with database.engine.connect() as connection:
            return connection.scalar(text(waiting))

    async with ff, ff.worker() as first:
        run = await ff.submit(checkout)
        await inside.wait()
        first.stop()
        revoke = RevokeLeaseArgs(
            execution_id=run.execution_id, worker_instance_id=first.instance_id, reason=""
        )
        await ff.engine.execute(revoke)
        async with ff.worker():
            while not is_successor_waiting():
                await asyncio.sleep(0.01)
            go_on.set()
            assert await run.result(timeout=60) == 1
    assert (calls, database.counts()) == ([Receipt(1)], (1, 1))


def raises(session):
    raise Fatal("declined")


def swallows_the_refusal(session):
    with suppress(InvalidInput):
        session.commit()


def rolls_back_and_goes_on(session):
    session.rollback()
    pay(session)


def rolls_back_and_commits(session):
    rolls_back_and_goes_on(session)
    session.commit()


def rolls_back_and_commits_the_connection(session):
    rolls_back_and_goes_on(session)
    session.connection().commit()


def commits_from_a_savepoint(session):
    session.begin_nested()
    session.commit()


MISUSES = {
    "raises": (raises, "declined"),
    "returns what cannot be stored": (lambda session: object(), "cannot be recorded"),
    "returns too much": (lambda session: "x" * 2_000_000, "the limit is"),
    "adds an invalid row": (
        lambda session: session.add(Payment(id=1, cents=1)),
        "IntegrityError|FlushError|SAWarning",
    ),
    "commits": (Session.commit, "must not commit"),
    "commits the connection": (lambda session: session.connection().commit(), "must not commit"),
    "swallows the refusal": (swallows_the_refusal, "must not commit"),
    "commits from a savepoint": (commits_from_a_savepoint, "must not commit"),
    "rolls back": (rolls_back_and_goes_on, "must not commit or roll back"),
    "rolls back and commits": (rolls_back_and_commits, "must not commit or roll back"),
    "rolls back and commits the connection": (rolls_back_and_commits_the_connection, "must not commit"),
    "closes": (Session.close, "must not commit or roll back"),
}


@pytest.mark.parametrize("misuse", MISUSES)
async def test_nothing_is_committed_unless_the_function_returns_a_result(ff, sim, database, misuse):
    action, words = MISUSES[misuse]

    def pay_and_act(session: Session):
        pay(session)
        return action(session)

    @ff.handler
    async def checkout(task: Task, is_sound: bool):
        await task.step("pay", database.once(task, pay if is_sound else pay_and_act))

    with pytest.raises(RunFailed, match=words):
        await (await ff.submit(checkout, False)).result()
    # The next transaction would also commit any writes that were left open on a pooled connection.
    await (await ff.submit(checkout, True)).result()
    assert database.counts() == (1, 1)


async def test_a_savepoint_undoes_a_part(ff, sim, database):
    def pay_twice(session: Session) -> None:
        with session.begin_nested():
            pay(session)
        with suppress(LookupError), session.begin_nested():
            pay(session)
            raise LookupError

    @ff.handler
    async def checkout(task: Task):
        await task.step("pay", database.once(task, pay_twice))

    await (await ff.submit(checkout)).result()
    assert database.counts() == (1, 1)


CALLS = {
    "sleep": lambda task: task.sleep(1),
    "signal": lambda task: task.wait_for_signal("go"),
    "approval": lambda task: task.wait_for_approval(),
    "step": lambda task: task.step("inner", int),
    "child": lambda task: task.call("checkout"),
}


@only("asyncpg")
@pytest.mark.parametrize("call", CALLS)
async def test_a_wait_or_a_step_inside_the_transaction_is_refused(ff, sim, database, call):
    @ff.handler
    async def checkout(task: Task):
        async def pay_and_wait(session: AsyncSession):
            await session.run_sync(pay)
            await CALLS[call](task)

        await task.step("pay", once(task, database.sessions, pay_and_wait))

    with pytest.raises(RunFailed, match="inside the transaction of once"):
        await (await ff.submit(checkout)).result()
    assert database.counts() == (0, 0)


@pytest.mark.central
@only("sqlite")
async def test_use_outside_a_step_twice_in_a_step_or_without_transactions_is_refused(ff, sim, database):
    autocommit = sessionmaker(database.engine.execution_options(isolation_level="AUTOCOMMIT"))

    @ff.handler
    async def checkout(task: Task):
        paying = database.once(task, pay)
        with pytest.raises(InvalidInput, match="must run as a step"):
            paying()
        with pytest.raises(InvalidInput, match="its own step"):
            await task.step("twice", lambda: [paying(1), paying(2)])
        with pytest.raises(InvalidInput, match="AUTOCOMMIT"):
            await task.step("autocommit", once(task, autocommit, pay))
        with pytest.raises(TypeError, match="not a Engine"):
            once(task, database.engine, pay)
        with pytest.raises(TypeError, match="needs an async_sessionmaker"):
            once(task, database.sessions, asyncio.sleep)
        with pytest.raises(TypeError, match="the handler's task first"):
            once(database.sessions, database.sessions, pay)

    await (await ff.submit(checkout)).result()
    assert database.counts() == (1, 1)


@only("sqlite")
async def test_a_database_step_keeps_its_result_type_in_a_thread_and_in_a_map(ff, sim, database):
    @ff.handler
    async def checkout(task: Task) -> list[int]:
        first = await task.step("pay", asyncio.to_thread, database.once(task, pay), 5)
        others = await task.map(database.once(task, pay), [1, 2], concurrency=1)
        await task.sleep(1)
        return [receipt.number for receipt in (first, *others)]

    assert await (await ff.submit(checkout)).result() == [1, 2, 3]
    with database.engine.connect() as connection:
        assert all(connection.scalars(select(step_table.c.created_at)))


@pytest.mark.central
@only("sqlite")
async def test_a_stored_result_that_no_longer_fits_holds_the_execution_back(ff, sim, database):
    def pay_as_text(session: Session) -> str:
        raise AssertionError

    @ff.handler(retries=1)
    async def checkout(task: Task):
        await task.step("pay", lambda: 1 / len(database.once(task, pay_as_text if task.attempt else pay)()))

    run = await ff.submit(checkout)
    await sim.advance(10)
    found = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert "the stored result of 'pay_as_text' does not fit" in found.sentence


@only("sqlite")
@pytest.mark.realtime
@pytest.mark.slow
async def test_a_function_that_outlasts_the_cancellation_of_its_run_does_not_commit(ff, database, caplog):
    inside, go_on, ended = threading.Event(), threading.Event(), threading.Event()

    def pay_slowly(session: Session) -> None:
        pay(session)
        inside.set()
        go_on.wait(30)

    @ff.handler
    def checkout(task: SyncTask) -> None:
        try:
            task.step("pay", database.once(task, pay_slowly))
        finally:
            ended.set()

    async with ff, ff.worker(lease_ttl_ms=1_000), asyncio.timeout(30):
        run = await ff.submit(checkout)
        await asyncio.to_thread(inside.wait, 30)
        await run.cancel()
        while "is stopped: cancelled" not in caplog.text:
            await asyncio.sleep(0.01)
        go_on.set()
        await asyncio.to_thread(ended.wait, 30)
    assert database.counts() == (0, 0)


class AsyncReverse:
    name = "reverse"

    async def encode(self, data):
        await asyncio.sleep(0)
        return data[::-1]

    decode = encode


@pytest.mark.central
@pytest.mark.parametrize(
    ("database", "codec", "timeout"),
    [
        ("sqlite", Encrypt({"k": b"k" * 32}), None),
        ("sqlite", AsyncReverse(), 30),
        ("asyncpg", Encrypt({"k": b"k" * 32}), None),
        ("asyncpg", AsyncReverse(), None),
    ],
    indirect=["database"],
)
async def test_the_table_has_results_after_all_codecs_but_offload(database, codec, timeout, tmp_path):
    ff, addresses = FlowFabric("memory://", codec=[codec, Offload(tmp_path, above=0)]), ["ada@example.org"]

    @ff.handler
    async def checkout(task: Task) -> str:
        def read(session: Session) -> str:
            return addresses.pop()

        return await task.with_options(timeout=timeout).step("read", database.once(task, read))

    async for crash in crash_at_each_step(ff, checkout):
        assert (crash.result, addresses) == ("ada@example.org", []), crash.place
        addresses.append("ada@example.org")
    with database.engine.connect() as connection:
        stored = b"".join(connection.scalars(select(step_table.c.result)))
    assert (codec.name.encode() in stored, b"offload" in stored, b"ada@" in stored) == (True, False, False)


class ReturningAnAwaitable(AsyncReverse):
    def encode(self, data):
        return super().encode(data)


@pytest.mark.central
@only("sqlite")
@pytest.mark.parametrize(
    ("codec", "returns", "calls"),
    [(AsyncReverse(), Receipt, 0), (ReturningAnAwaitable(), Receipt, 1), (AsyncReverse(), None, 1)],
)
async def test_a_sync_function_in_the_loop_is_refused_with_an_async_codec(database, codec, returns, calls):
    ff, receipts = FlowFabric("memory://", codec=codec), []

    def pay_and_note(session: Session) -> returns:
        receipts.append(pay(session))
        return receipts[-1]

    @ff.handler
    async def checkout(task: Task) -> None:
        await task.step("pay", database.once(task, pay_and_note))

    async with simulate(ff):
        with pytest.raises(RunFailed, match=r"'reverse' is async.*asyncio\.to_thread"):
            await (await ff.submit(checkout)).result()
    assert (database.counts(), len(receipts)) == ((0, 0), calls)


@pytest.mark.central
@only("sqlite")
@pytest.mark.parametrize("case", ["no result", "a thread", "an earlier release"])
async def test_an_async_codec_refuses_no_other_sync_function(database, case, monkeypatch, caplog):
    ff = FlowFabric("memory://", codec=AsyncReverse())

    def pay_silently(session):
        pay(session)

    @ff.handler
    async def checkout(task: Task) -> None:
        function = database.once(task, pay_silently if case == "no result" else pay)
        await task.step("pay", partial(asyncio.to_thread, function) if case == "a thread" else function)

    if case == "an earlier release":
        monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 6)
    async with simulate(ff):
        await (await ff.submit(checkout)).result()
    assert ("stored without the codec" in caplog.text) == (case == "an earlier release")
    assert database.counts() == (1, 1)


@only("sqlite")
@pytest.mark.parametrize("kind", ["routing", "no autobegin", "binds"])
async def test_the_key_goes_to_the_database_that_the_session_writes_to(ff, database, kind):
    replica = create_engine("sqlite://")

    class Routing(Session):
        def get_bind(self, mapper=None, *, clause=None, **_):
            return database.engine if self._flushing or isinstance(clause, Insert) else replica

    sessions = {
        "routing": sessionmaker(class_=Routing),
        "no autobegin": sessionmaker(database.engine, autobegin=False),
        "binds": sessionmaker(binds={Payment: database.engine, step_table: database.engine}),
    }[kind]

    @ff.handler
    async def checkout(task: Task) -> int:
        return (await task.step("pay", once(task, sessions, pay))).number

    paid = 0
    async for crash in crash_at_each_step(ff, checkout):
        paid += 1
        assert (crash.result, database.counts()) == (paid, (paid, paid)), crash.place
    assert paid > 1


@only("sqlite")
async def test_sessions_without_a_database_for_the_table_are_refused(ff, sim, database):
    @ff.handler
    async def checkout(task: Task) -> None:
        await task.step("pay", once(task, sessionmaker(binds={Payment: database.engine}), pay))

    with pytest.raises(RunFailed, match="add step_table to their binds"):
        await (await ff.submit(checkout)).result()
    assert database.counts() == (0, 0)
