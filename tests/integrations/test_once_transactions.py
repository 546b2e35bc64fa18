"""``once`` with SQLAlchemy runs a function in the transaction that it asked for, or refuses."""

from contextlib import suppress

import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from flowfabric import RunFailed, Task
from flowfabric.errors import InvalidInput
from flowfabric.integrations.sqlalchemy import once, step_table
from flowfabric.task.journal.step_values import step_bytes
from tests.integrations.payments import Database, Payment, pay
from tests.support.postgres import schema_of

pytestmark = pytest.mark.library

SQLITE = ["pysqlite", "aiosqlite"]
POSTGRES = ["psycopg", "async psycopg", "psycopg2", "asyncpg"]
SERIALIZABLE = {"isolation_level": "SERIALIZABLE"}
AUTOCOMMIT = {"isolation_level": "AUTOCOMMIT"}


class Shop(Database):
    """A database whose sessions a test configures. ``engine`` keeps the default settings."""

    def __init__(self, driver, folder, ff):
        super().__init__("sqlite" if driver in SQLITE else "psycopg", folder)
        self.driver, self.schema, self.ff = driver, schema_of(folder), ff
        self.is_async = driver in ("aiosqlite", "async psycopg", "asyncpg")
        self.configure()

    def configure(self, *, query=(), connect_args=(), **options):
        """Make the sessions from a new engine, and return the engine that takes listeners."""
        name = f"{self.engine.name}+{self.driver.removeprefix('async ')}"
        url, arguments = (
            self.engine.url.set(drivername=name).update_query_dict(dict(query)),
            dict(connect_args),
        )
        if self.driver == "asyncpg":
            arguments["server_settings"] = {"search_path": self.schema}
        elif self.driver in POSTGRES:
            arguments["options"] = f"-c search_path={self.schema}"
        create = create_async_engine if self.is_async else create_engine
        self.bind = create(url, connect_args=arguments, poolclass=NullPool, **options)
        sync_sessions = self.sync_sessions = sessionmaker(self.bind)
        self.sessions = sync_sessions
        if self.is_async:
            self.sessions = async_sessionmaker(self.bind, sync_session_class=sync_sessions.class_)
        return self.bind.sync_engine if self.is_async else self.bind

    async def run(self, function, retries=0):
        @self.ff.handler
        async def checkout(task: Task):
            return await task.with_options(retries=retries).step("pay", self.once(task, function))

        return await (await self.ff.submit(checkout)).result()

    async def refuses(self, function, words, retries=0):
        with pytest.raises(RunFailed, match=words):
            await self.run(function, retries)
        assert self.counts() == (0, 0)


@pytest.fixture
def shop(request, tmp_path, ff, sim):
    yield (made := Shop(request.param, tmp_path, ff))
    made.engine.dispose()


def on(*drivers):
    marks = {driver: [pytest.mark.server] if driver in POSTGRES else [] for driver in drivers}
    cases = [pytest.param(driver, marks=marks[driver]) for driver in drivers]
    return pytest.mark.parametrize("shop", cases, indirect=True)


def at_begin(engine, statement):
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(statement))


def set_on_driver(engine, moment, **attributes):
    def set_attributes(connection, *_):
        for name, value in attributes.items():
            setattr(connection, name, value)

    event.listen(engine, moment, set_attributes)
    return engine


def pay_and_show_level(session):
    pay(session)
    return session.scalar(text("SHOW transaction_isolation"))


def failing_once():
    failures = [ConnectionError()]

    def pay_twice(session) -> int:
        pay(session)
        if failures:
            raise failures.pop()
        return pay(session).number

    return pay_twice


def set_on_sessions(shop, options):
    shop.sessions.configure(bind=shop.bind.execution_options(**options))


WAYS_TO_SET = {
    "engine": lambda shop, options: shop.configure(**options),
    "options of the engine": lambda shop, options: shop.configure(execution_options=options),
    "copy of the engine": set_on_sessions,
    "binds": lambda shop, options: shop.sessions.configure(
        binds=dict.fromkeys([Payment, step_table], bind := shop.bind.execution_options(**options)), bind=bind
    ),
    "listener": lambda shop, options: event.listen(
        shop.configure(), "engine_connect", lambda connection: connection.execution_options(**options)
    ),
}
if hasattr(sessionmaker()(), "execution_options"):  # since SQLAlchemy 2.1
    WAYS_TO_SET["sessions"] = lambda shop, options: shop.sessions.configure(execution_options=options)


@on(*POSTGRES)
@pytest.mark.parametrize("way", WAYS_TO_SET)
async def test_a_configured_isolation_level_applies(shop, way):
    WAYS_TO_SET[way](shop, SERIALIZABLE)
    assert await shop.run(pay_and_show_level) == "serializable"


@on(*SQLITE, *POSTGRES)
@pytest.mark.parametrize("way", WAYS_TO_SET)
async def test_configured_autocommit_is_refused(shop, way):
    WAYS_TO_SET[way](shop, AUTOCOMMIT)
    await shop.refuses(pay, "AUTOCOMMIT")


@on(*POSTGRES)
@pytest.mark.parametrize("moment", ["connect", "checkout"])
async def test_autocommit_that_a_listener_sets_on_a_postgres_driver_is_refused(shop, moment):
    def enable(connection, *_):
        engine.dialect.set_isolation_level(connection, "AUTOCOMMIT")

    event.listen(engine := shop.configure(), moment, enable)
    await shop.refuses(pay, "AUTOCOMMIT")


@on("psycopg", "async psycopg")
@pytest.mark.parametrize(
    "options", [{"connect_args": {"autocommit": True}}, {"query": {"autocommit": "true"}}], ids=str
)
async def test_autocommit_as_an_argument_of_psycopg_is_refused(shop, options):
    shop.configure(**options)
    await shop.refuses(pay, "AUTOCOMMIT")


@on("psycopg", "async psycopg")
async def test_psycopg_in_autocommit_mode_works_if_a_listener_begins(shop):
    at_begin(shop.configure(connect_args={"autocommit": True}), "BEGIN")
    await shop.run(failing_once(), retries=1)
    assert shop.counts() == (2, 1)


@on("psycopg2", "asyncpg")
async def test_a_driver_that_would_ignore_the_commit_is_refused(shop):
    at_begin(set_on_driver(shop.configure(), "connect", autocommit=True), "BEGIN")
    await shop.refuses(pay, "AUTOCOMMIT")


# The arguments of `sqlite3.connect`, a listener's first statement, and whether that gives a transaction.
SQLITE_MODES = [
    ({}, None, True),
    ({"isolation_level": "IMMEDIATE"}, None, True),
    ({"isolation_level": None}, None, False),
    ({"isolation_level": None}, "BEGIN", True),
    ({"isolation_level": None}, "BEGIN IMMEDIATE", True),
    ({"autocommit": False}, None, True),
    ({"autocommit": False, "isolation_level": None}, None, True),
    ({"autocommit": True}, None, False),
    ({"autocommit": True}, "BEGIN", False),
]


@on(*SQLITE)
@pytest.mark.parametrize(("arguments", "statement", "is_atomic"), SQLITE_MODES, ids=str)
async def test_each_mode_of_sqlite_is_atomic_or_refused(shop, arguments, statement, is_atomic):
    engine = shop.configure(connect_args=arguments)
    if statement:
        at_begin(engine, statement)
    if is_atomic:
        assert (await shop.run(failing_once(), retries=1), shop.counts()) == (2, (2, 1))
    else:
        await shop.refuses(pay, "AUTOCOMMIT")


@on(*POSTGRES)
async def test_a_listener_may_set_the_isolation_level_with_sql(shop):
    at_begin(shop.configure(), "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    assert await shop.run(pay_and_show_level) == "serializable"


@on(*POSTGRES)
async def test_the_function_chooses_its_transaction_and_keeps_what_it_and_listeners_did_before(shop):
    @event.listens_for(shop.sync_sessions, "after_begin")
    def name_tenant(session, transaction, connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'acme'")

    with sessionmaker(shop.engine, expire_on_commit=False).begin() as setup:
        setup.add_all([changed := Payment(id=8, cents=1), deleted := Payment(id=9, cents=1)])

    def choose(session):
        changed.cents = 20
        session.add_all([Payment(cents=300), changed])
        session.delete(deleted)
        session.connection(execution_options={**SERIALIZABLE, "postgresql_deferrable": True})
        names = "transaction_isolation", "transaction_deferrable", "app.tenant"
        return [session.scalar(text(f"SHOW {name}")) for name in names]

    assert await shop.run(choose) == ["serializable", "on", "acme"]
    with shop.engine.connect() as connection:
        assert sorted(connection.scalars(text("SELECT cents FROM payments"))) == [20, 300]
    assert shop.counts() == (2, 1)


@on("aiosqlite", "asyncpg")
async def test_an_async_session_chooses_its_transaction(shop):
    async def choose(session):
        connection = await session.connection(execution_options=SERIALIZABLE)
        await session.run_sync(pay)
        return connection.sync_connection.get_execution_options()["isolation_level"]

    shop.once = lambda task, function: once(task, shop.sessions, function)
    assert (await shop.run(choose), shop.counts()) == ("SERIALIZABLE", (1, 1))


@on("psycopg")
async def test_the_schema_that_the_function_chooses_does_not_move_the_step_table(shop):
    tenant = f"{shop.schema}_t"
    with shop.engine.begin() as connection:
        connection.execute(text(f"CREATE SCHEMA {tenant} CREATE TABLE payments (id serial, cents integer)"))

    def pay_for_tenant(session):
        session.connection(execution_options={"schema_translate_map": {None: tenant}})
        pay(session)
        return session.query(Payment).count()

    assert (await shop.run(pay_for_tenant), shop.counts()) == (1, (0, 1))


@on("pysqlite", *POSTGRES)
@pytest.mark.parametrize("action", [pay, lambda session: session.commit()], ids=["writes", "commits"])
@pytest.mark.parametrize("swallowed", [(), (Exception,)], ids=["raising", "swallowing"])
async def test_a_try_that_commits_while_the_function_chooses_its_transaction_wins(shop, swallowed, action):
    engine, keys = shop.configure(), []

    @event.listens_for(engine, "before_execute")
    def note_key(connection, statement, *_):
        if getattr(statement, "table", None) is step_table and statement.is_insert:
            keys.append(statement.compile().params)

    @event.listens_for(engine, "set_connection_execution_options")
    def commit_as_rival(*_):
        with shop.engine.begin() as connection:
            connection.execute(
                step_table.insert().values({**keys[0], "result": step_bytes("choose", 7, int)})
            )

    def choose(session) -> int:
        with suppress(*swallowed):
            session.connection(execution_options=SERIALIZABLE)
        pay(session)
        action(session)
        return 1

    assert (await shop.run(choose), shop.counts()) == (7, (0, 1))


@on(*SQLITE, *POSTGRES)
@pytest.mark.parametrize("swallowed", [(), (Exception,)], ids=["raising", "swallowing"])
async def test_a_function_that_asks_for_autocommit_is_refused(shop, swallowed):
    def choose(session):
        with suppress(*swallowed):
            session.connection(execution_options=AUTOCOMMIT)
        pay(session)

    await shop.refuses(choose, "must not commit" if swallowed else "AUTOCOMMIT")


REQUESTS = {
    "read-only": (
        lambda session: session.connection(execution_options={"postgresql_readonly": True}),
        "plain step",
    ),
    "read-only as SQL": (lambda session: session.execute(text("SET TRANSACTION READ ONLY")), "read-only"),
    "level as SQL": (
        lambda session: session.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")),
        "before any query.* execution_options",
    ),
    "level after a write": (
        lambda session: [pay(session), session.connection(execution_options=SERIALIZABLE)],
        "first use of the session",
    ),
    "level after taking the connection": (
        lambda session: [session.connection(), session.connection(execution_options=SERIALIZABLE)],
        "first use of the session",
    ),
    "level in a savepoint": (
        lambda session: [session.begin_nested(), session.connection(execution_options=SERIALIZABLE)],
        "first use of the session",
    ),
    "level on the connection": (
        lambda session: session.connection().execution_options(**SERIALIZABLE),
        "may not be altered",
    ),
}


@on(*POSTGRES)
@pytest.mark.parametrize("request_name", REQUESTS)
async def test_a_transaction_that_the_function_cannot_get_is_refused(shop, request_name):
    ask, words = REQUESTS[request_name]
    await shop.refuses(lambda session: [ask(session), pay(session)][1], words)


@on("psycopg")
@pytest.mark.filterwarnings("ignore:Connection is already established")
async def test_asking_again_for_the_same_level_is_allowed(shop):
    def choose_twice(session):
        for _ in range(2):
            session.connection(execution_options=SERIALIZABLE)
            level = pay_and_show_level(session)
        return level

    assert (await shop.run(choose_twice), shop.counts()) == ("serializable", (2, 1))


@on("psycopg")
async def test_a_second_bind_gets_its_own_options_and_its_writes_are_not_discarded(shop):
    shop.sessions.configure(binds={Payment: shop.engine})

    def choose(session):
        other = session.connection({"mapper": Payment}, SERIALIZABLE)
        pay(session)
        with pytest.raises(InvalidInput, match="first use of the session"):
            session.connection(execution_options=SERIALIZABLE)
        return other.get_isolation_level()

    assert (await shop.run(choose), shop.counts()) == ("SERIALIZABLE", (1, 1))


@on(*POSTGRES)
async def test_the_step_is_not_recorded_if_a_second_bind_fails_to_commit(shop):
    with shop.engine.begin() as connection:
        connection.execute(text("ALTER TABLE payments ADD UNIQUE (cents) DEFERRABLE INITIALLY DEFERRED"))
    shop.sessions.configure(binds={Payment: shop.bind.execution_options(**SERIALIZABLE)})

    # SQLAlchemy commits a session's binds in an arbitrary order, so one try could pass by chance.
    await shop.refuses(lambda session: [pay(session), pay(session)], "IntegrityError", retries=7)


@on(*POSTGRES)
@pytest.mark.parametrize("options", [{"stream_results": True}, {"yield_per": 10}], ids=str)
async def test_the_function_may_ask_for_server_side_cursors(shop, options):
    def count(session):
        session.connection(execution_options=options)
        return 0 if shop.is_async else session.scalar(text("SELECT count(*) FROM payments"))

    assert (await shop.run(count), shop.counts()) == (0, (0, 1))


@on("psycopg")
async def test_the_callers_open_transaction_is_not_restarted(shop):
    with shop.engine.begin() as connection:
        connection.execute(Payment.__table__.insert().values(cents=1))
        shop.sessions.configure(bind=connection, join_transaction_mode="create_savepoint")
        await shop.refuses(lambda session: session.connection(execution_options=SERIALIZABLE), "first use")
    assert shop.counts() == (1, 0)


@on(*POSTGRES)
async def test_a_serialization_failure_at_the_commit_rolls_back_and_is_retried(shop):
    counted, count = [], text("SELECT count(*) FROM payments")

    @event.listens_for(shop.sync_sessions, "before_commit")
    def let_the_rival_win(session):
        rival.commit()

    def pay_if_first(session) -> int:
        session.connection(execution_options=SERIALIZABLE)
        counted.append(session.scalar(count))
        if not counted[-1]:
            rival.scalar(count)
            pay(rival)
            pay(session)
        return counted[-1]

    with sessionmaker(shop.engine.execution_options(**SERIALIZABLE))() as rival:
        assert await shop.run(pay_if_first, retries=1) == 1
    assert (counted, shop.counts()) == ([0, 1], (1, 1))


@on(*SQLITE, *POSTGRES)
@pytest.mark.parametrize("moment", ["after_commit", "after_transaction_end"])
async def test_a_listener_that_raises_after_the_commit_is_logged_and_the_result_is_kept(shop, caplog, moment):
    @event.listens_for(shop.sync_sessions, moment)
    def fail(session, transaction=None):
        if transaction is None or transaction.parent is None:
            raise ZeroDivisionError

    assert (await shop.run(lambda session: pay(session).number), shop.counts()) == (1, (1, 1))
    assert "ZeroDivisionError" in caplog.text


@on(*SQLITE, *POSTGRES)
async def test_a_listener_that_raises_before_the_commit_fails_the_step(shop):
    event.listen(shop.sync_sessions, "before_commit", lambda session: 1 / 0)
    await shop.refuses(pay, "ZeroDivisionError")


@on(*POSTGRES)
async def test_the_step_table_causes_no_serialization_failure(shop):
    with shop.engine.begin() as connection:
        connection.execute(text("ANALYZE flowfabric_step"))  # the planner now prefers to scan all of it

    def pay_beside_a_rival(session):
        session.connection(execution_options=SERIALIZABLE)
        rival.execute(text("INSERT INTO flowfabric_step VALUES ('rival', NULL, now())"))
        rival.execute(step_table.select())
        pay(session)

    with shop.engine.execution_options(**SERIALIZABLE).begin() as rival:
        await shop.run(pay_beside_a_rival)
    assert shop.counts() == (1, 2)


@on(*SQLITE, *POSTGRES)
async def test_a_rollback_that_the_function_sends_as_sql_fails_the_step(shop):
    with pytest.raises(RunFailed, match="must not commit or roll back"):
        await shop.run(lambda session: [pay(session), session.execute(text("ROLLBACK"))][0])
    assert shop.counts()[0] == 0


def note_tenants(shop):
    """Return the list of the tenants that a listener finds when transactions begin."""
    seen = []
    event.listen(
        shop.sync_sessions, "after_begin", lambda session, *_: seen.append(session.info.get("tenant"))
    )
    return seen


FIRST_USES = {
    "flush": pay,
    "commit": lambda session: session.add(Payment(cents=1)),
    "connection": lambda session: session.connection() and None,
}


@on(*SQLITE, "psycopg", "asyncpg")
@pytest.mark.parametrize("use", FIRST_USES)
async def test_info_that_comes_too_late_for_a_listener_is_refused(shop, use):
    note_tenants(shop)

    def choose(session):
        session.info["tenant"] = "acme"
        FIRST_USES[use](session)

    await shop.refuses(choose, "an after_begin listener had read it")


INFO_IN_TIME = {
    "another key": lambda session: session.info.update(user="ada"),
    "the same value": lambda session: session.info.update(tenant="ACME".lower()),
    "after a statement": lambda session: [session.scalar(text("SELECT 1")), session.info.update(tenant="b")],
    "after the connection": lambda session: [session.connection(), session.info.update(tenant="b")],
}


@on(*SQLITE, "psycopg", "asyncpg")
@pytest.mark.parametrize("change", INFO_IN_TIME)
async def test_info_that_would_not_affect_a_listener_may_change(shop, change):
    seen = note_tenants(shop)
    shop.sessions.configure(info={"tenant": "acme"})

    def choose(session):
        INFO_IN_TIME[change](session)
        pay(session)
        return type(session.info).__name__

    assert (await shop.run(choose), seen, shop.counts()) == ("dict", ["acme"], (1, 1))


@on("pysqlite", "asyncpg")
async def test_listeners_see_the_info_of_a_function_that_chooses_its_transaction(shop):
    seen = note_tenants(shop)

    def choose(session):
        session.info["tenant"] = "acme"
        session.connection(execution_options=SERIALIZABLE)
        pay(session)

    await shop.run(choose)
    assert (seen[-1], shop.counts()) == ("acme", (1, 1))


@on(*SQLITE)
@pytest.mark.parametrize("pragma", ["PRAGMA foreign_keys=ON", " pragma main.foreign_keys (1)"])
async def test_a_pragma_that_sqlite_would_ignore_is_refused(shop, pragma):
    await shop.refuses(lambda session: [session.execute(text(pragma)), pay(session)][1], "connect event")


@on(*SQLITE)
async def test_a_pragma_that_changes_nothing_in_a_plain_session_is_allowed(shop):
    def load(session):
        session.execute(text("PRAGMA foreign_keys=OFF"))
        pay(session)
        session.execute(text("PRAGMA foreign_keys=ON"))

    await shop.run(load)
    assert shop.counts() == (1, 1)


@on(*POSTGRES)
@pytest.mark.parametrize("setting", ["search_path", "role"])
async def test_the_functions_path_and_role_last_until_the_commit_and_do_not_affect_the_key(shop, setting):
    value, at_commit = {"search_path": "pg_catalog", "role": "pg_monitor"}[setting], []

    def switch(session) -> int:
        pay(session)
        session.execute(text(f"SET LOCAL {setting} TO {value}"))
        show = text(f"SHOW {setting}")
        event.listen(session, "before_commit", lambda _: at_commit.append(session.scalar(show)))
        return 7

    assert (await shop.run(switch), at_commit, shop.counts()) == (7, [value], (1, 1))


@on(*POSTGRES)
async def test_a_path_with_a_second_step_table_is_refused(shop):
    tenant = f"{shop.schema}_t"
    with shop.engine.begin() as connection:
        connection.execute(text(f"CREATE SCHEMA {tenant} CREATE TABLE flowfabric_step (step_key text)"))

    def switch(session):
        pay(session)
        session.execute(text(f"SET search_path TO {tenant}"))

    await shop.refuses(switch, "has another table flowfabric_step")
