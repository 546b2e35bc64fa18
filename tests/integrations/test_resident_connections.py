"""A resident sync handler holds no database connection, and loses none that its code relies on."""

import gc
from contextlib import nullcontext
from functools import cache, partial

import pytest
from django.db import connection, connections, models, transaction
from flask import Flask, current_app
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker

from flowfabric import SyncTask
from flowfabric.integrations.flask import init_app
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.integrations.django_project import configure
from tests.support.caches import EVERY_RUN
from tests.support.polling import block_until

pytestmark = pytest.mark.library


def starts_of(ff, code, while_waiting=lambda: None, **options):
    """Run code that waits once, and return how often it has started, and its result."""
    starts = []

    @ff.handler(**options)
    def handler(task: SyncTask):
        starts.append(None)
        return code(task)

    with simulate(ff, **EVERY_RUN) as sim:
        run = ff.submit(handler)
        sim.settle()
        while_waiting()
        return (result := run.result()) and (len(starts), result)


@cache
def letters():
    """Return the rows ``b`` and ``a`` of a table that is made for them."""

    class Letter(models.Model):  # noqa: DJ008
        text = models.TextField()

        class Meta:
            app_label = "resident"

    with connection.schema_editor() as editor:
        editor.create_model(Letter)
    Letter.objects.bulk_create(Letter(text=text) for text in "ba")
    return Letter.objects


def select(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def rows_in_steps(task):
    task.step("before", select, "SELECT 1")
    task.sleep(1)
    return task.step("after", select, "SELECT 'a'")


def rows_of_the_orm(task):
    with transaction.atomic():
        letters().select_for_update().first()
        letters().create(text="c").delete()
        with transaction.atomic():
            letters().filter(text="c").update(text="d")
        transaction.on_commit(letters().count)
    task.sleep(1)
    return letters().last().text


def session_state(task):
    task.step("before", select, "SELECT 1")
    select("SELECT set_config('shop.tenant', 'a', false)")
    task.sleep(1)
    return task.step("after", select, "SELECT current_setting('shop.tenant')")


def session_state_from_raw(task):
    list(letters().raw("SELECT 1 AS id, set_config('shop.tenant', 'a', false) AS text"))
    task.sleep(1)
    return task.step("after", select, "SELECT current_setting('shop.tenant', true)")


def session_state_from_a_receiver(task):
    def set_tenant(**_):
        select("SELECT set_config('shop.tenant', 'a', false)")

    models.signals.post_init.connect(set_tenant, letters().model)
    letters().first()
    models.signals.post_init.disconnect(set_tenant, letters().model)
    task.sleep(1)
    return task.step("after", select, "SELECT current_setting('shop.tenant', true)")


def session_state_from_a_callback(task, block=transaction.atomic):
    with block():
        transaction.on_commit(lambda: select("SELECT set_config('shop.tenant', 'a', false)"))
    task.sleep(1)
    return task.step("after", select, "SELECT current_setting('shop.tenant', true)")


def open_cursor(task):
    task.step("count", letters().count)
    for row in letters().order_by("id").iterator(chunk_size=1):
        if row.text == "b":
            task.sleep(1)
    return row.text


@pytest.mark.server
@pytest.mark.filterwarnings("ignore:.*ServerSideCursor.*:ResourceWarning")  # that of an interrupted loop
@pytest.mark.parametrize(
    ("code", "resident", "starts", "is_closed"),
    [
        (rows_in_steps, None, 1, True),
        (rows_in_steps, True, 1, True),
        (rows_of_the_orm, None, 1, True),
        (session_state, None, 2, True),
        (session_state, True, 1, False),
        (session_state_from_raw, None, 2, True),
        (session_state_from_a_receiver, None, 2, True),
        (session_state_from_a_callback, None, 2, True),
        (partial(session_state_from_a_callback, block=nullcontext), None, 2, True),
        (open_cursor, None, 2, True),
    ],
)
def test_djangos_connections_are_closed_unless_the_handler_needs_their_session(
    code, resident, starts, is_closed
):
    configure()
    letters()
    used = []

    def noting(task):
        used.append(connections["default"])
        return code(task)

    def check():
        block_until(lambda: (used[0].connection is None) is is_closed)

    try:
        assert starts_of(FlowFabric(), noting, check, resident=resident) == (starts, "a")
    finally:
        connection.close()
        gc.collect()  # while the filter applies


@pytest.mark.parametrize(("commits", "starts"), [(True, 1), (False, 2)])
def test_an_open_scoped_session_means_a_re_run(tmp_path, commits, starts):
    engine = create_engine(
        f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool
    )  # A session may outlast the test.
    session = scoped_session(sessionmaker(engine))

    def read():
        value = session.scalar(text("SELECT 'a'"))
        if commits:
            session.commit()
        return value

    def code(task):
        value = task.step("read", read)
        task.sleep(1)
        return value

    assert starts_of(FlowFabric(), code) == (starts, "a")
    engine.dispose()


@pytest.mark.parametrize(("expires", "starts"), [(True, 1), (False, 2)])
def test_a_step_after_a_wait_reads_no_row_from_before_it(tmp_path, expires, starts):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)
        state: Mapped[str]

    Base.metadata.create_all(engine := create_engine(f"sqlite:///{tmp_path}/shop.db"))
    session, uncollected = scoped_session(sessionmaker(engine, expire_on_commit=expires)), []

    def store(state):
        with engine.begin() as other:
            other.execute(text("REPLACE INTO orders VALUES (1, :state)"), {"state": state})

    def read():
        uncollected.append(session.get(Order, 1))
        state = uncollected[-1].state
        session.commit()
        return state

    def code(task):
        task.step("before", read)
        task.sleep(1)
        return task.step("after", read)

    store("open")
    assert starts_of(FlowFabric(), code, lambda: store("paid")) == (starts, "paid")
    engine.dispose()


@pytest.mark.parametrize(("is_in_step", "starts"), [(True, 1), (False, 2)])
def test_a_flask_handler_stays_unless_its_session_holds_a_connection(tmp_path, is_in_step, starts):
    ff, app, db = FlowFabric(), Flask("a"), SQLAlchemy()
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db.init_app(app)
    init_app(ff, app)

    def read():
        return db.session.scalar(text("SELECT 1"))

    def code(task):
        task.step("read", read) if is_in_step else read()
        task.sleep(1)
        return current_app.name

    with app.app_context():
        engine = db.engine
    assert starts_of(ff, code, lambda: block_until(lambda: not engine.pool.checkedout())) == (starts, "a")
    engine.dispose()
