"""Handlers, steps and branches have their own Flask contexts, and views need not start the app."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask, current_app, has_app_context
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import make_url, text, update
from sqlalchemy.orm import object_session

import flowfabric
from flowfabric import Depends, RunFailed, SyncTask, Task, step
from flowfabric.errors import UnusableConnection
from flowfabric.integrations.flask import init_app
from flowfabric.integrations.sqlalchemy import once, step_table, within
from flowfabric.sync import FlowFabric
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.editions import earlier_workers
from tests.support.postgres import server

pytestmark = pytest.mark.library

db = SQLAlchemy()


class FlaskRow(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    note = db.Column(db.String)


def create_app(ff, database):
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = database
    db.init_app(app)
    init_app(ff, app)
    with app.app_context():
        db.create_all()
    return app


@pytest.fixture
def ff(tmp_path):
    ff = FlowFabric(f"sqlite:///{tmp_path}/store.db", strict=True)
    yield ff
    ff.stop()


@pytest.fixture
def app(ff, tmp_path):
    yield (app := create_app(ff, f"sqlite:///{tmp_path}/shop.db"))
    with app.app_context():
        db.engine.dispose()


class Sessions:
    def __init__(self):
        self.seen = []

    def use(self, item=None):
        FlaskRow.query.count()
        self.seen.append(db.session())

    async def use_async(self, item=None):
        await asyncio.sleep(0)
        self.use()

    @step(undo=lambda self, *_: self.use())
    def use_declared(self, item=None):
        self.use()

    def assert_separate_and_closed(self, count):
        assert len(self.seen) == len(set(self.seen)) == count
        assert not any(session.in_transaction() for session in self.seen)


CALLS = {
    "map": (3, lambda task, s: task.map(s.use, [1, 2, 3])),
    "async map": (3, lambda task, s: task.map(s.use_async, [1, 2, 3])),
    "step": (1, lambda task, s: task.step("use", s.use)),
    "returned coroutine": (1, lambda task, s: task.step("use", lambda: s.use_async(1))),
    "timeout": (1, lambda task, s: task.with_options(timeout=60).step("use", s.use)),
    "to_thread": (1, lambda task, s: task.step("use", asyncio.to_thread, s.use, item=1)),
    "compensation": (1, lambda task, s: task.on_end("use", s.use)),
    "declared": (1, lambda task, s: task.step(s.use_declared)),
    "declared map": (3, lambda task, s: task.map(s.use_declared, [1, 2, 3])),
    "wait": (1, lambda task, s: task.sleep(3_600)),
}
SYNC_CALLS = CALLS | {
    "gather": (2, lambda task, s: task.gather(s.use, s.use)),
    "quorum": (2, lambda task, s: task.quorum(2, [s.use, s.use])),
    "race": (1, lambda task, s: task.race(s.use)),
}


@pytest.mark.parametrize("name", SYNC_CALLS)
def test_each_part_of_a_sync_handler_has_its_own_session(ff, app, name):
    sessions, (count, call) = Sessions(), SYNC_CALLS[name]

    @ff.handler
    def work(task: SyncTask) -> None:
        sessions.use()
        call(task, sessions)

    with simulate(ff):
        ff.submit(work).result()
        sessions.assert_separate_and_closed(1 + count)


@pytest.mark.parametrize("name", CALLS)
def test_each_part_of_an_async_handler_has_its_own_session(ff, app, name):
    sessions, (count, call) = Sessions(), CALLS[name]

    @ff.handler
    async def work(task: Task) -> None:
        sessions.use()
        await call(task, sessions)

    with simulate(ff):
        ff.submit(work).result()
        sessions.assert_separate_and_closed(1 + count)


def test_a_rollback_has_contexts(ff, app):
    in_handler, in_compensation = Sessions(), Sessions()

    @ff.handler
    def work(task: SyncTask) -> None:
        in_handler.use()
        task.on_rollback("use", in_compensation.use)
        raise ValueError("sold out")

    with simulate(ff):
        ff.submit(work).wait()
    in_compensation.assert_separate_and_closed(1)
    assert in_compensation.seen[0] not in in_handler.seen


def test_a_declared_step_and_its_undo_write_through_sessions_of_their_own(ff, app):
    def remove(row_id: int) -> None:
        db.session.delete(db.session.get(FlaskRow, row_id))
        db.session.commit()

    @step(undo=remove)
    def insert() -> int:
        db.session.add(row := FlaskRow())
        db.session.commit()
        return row.id

    @ff.handler
    def work(task: SyncTask) -> None:
        raise ValueError(f"row {insert()}")

    with simulate(ff):
        assert "row 1" in ff.submit(work).wait().failure_reason
    with app.app_context():
        assert FlaskRow.query.count() == 0


def test_a_simulation_may_follow_a_first_use(ff, app):
    @ff.handler
    def work() -> str:
        return current_app.name

    real = ff.submit(work)
    with simulate(ff):
        assert ff.submit(work).result() == "shop"
    assert [run.execution_id for run in ff.runs()] == [real.execution_id]


@pytest.mark.realtime
def test_a_worker_block_ends_delays_in_an_app_that_starts_on_first_use(ff, app):
    @ff.handler
    def work(task: SyncTask) -> str:
        task.sleep(0.5)
        return current_app.name

    with ff.worker():
        assert ff.submit(work).result(60) == "shop"


def test_a_retry_does_not_commit_the_rows_of_the_failed_try(ff, app):
    failures = [ConnectionError()]

    def insert() -> int:
        db.session.add(FlaskRow())
        if failures:
            raise failures.pop()
        db.session.commit()
        return FlaskRow.query.count()

    @ff.handler
    def work(task: SyncTask) -> int:
        return task.with_options(retries=1).step("insert", insert)

    with simulate(ff):
        assert ff.submit(work).result() == 1


@pytest.mark.parametrize("kind", ["blocking", "awaiting"])
def test_a_database_step_writes_once_through_crashes(ff, app, kind):
    def insert(session) -> None:
        session.add(FlaskRow())

    @ff.handler
    def blocking(task: SyncTask) -> None:
        task.step("insert", once(task, db.session.session_factory, insert))

    @ff.handler
    async def awaiting(task: Task) -> None:
        await task.step("insert", once(task, db.session.session_factory, insert))

    with app.app_context():
        step_table.create(db.engine)
    counts = set()
    for _ in crash_at_each_step(ff, ff.handlers[kind]):
        with app.app_context():
            counts.add(FlaskRow.query.delete())
            db.session.commit()
    assert counts == {1}


def test_providers_get_one_context_of_the_latest_app():
    events = []
    ff = FlowFabric(dependencies=[Depends(lambda: events.append(current_app.name))])
    for name in ("first", "second"):
        init_app(ff, app := Flask(name))
        app.teardown_appcontext(lambda _: events.append("closed"))

    @ff.handler
    def work() -> None:
        events.append("handler")

    with simulate(ff):
        ff.submit(work).result()
    assert events == ["second", "handler", "closed"]


def test_another_app_is_unaffected(app):
    other = FlowFabric()

    @other.handler
    def work(task: SyncTask) -> bool:
        return task.step("look", has_app_context)

    with pytest.raises(RuntimeError, match="not started"):
        other.submit(work)
    with simulate(other):
        assert other.submit(work).result() is False


def test_concurrent_first_requests_open_the_store_once(ff, app, tmp_path):
    starts = []
    ff.on_start(lambda: starts.append(1))
    app.post("/")(lambda: ff.submit("work").execution_id)
    assert not (tmp_path / "store.db").exists()
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: app.test_client().post("/").status_code, range(8))) == {200}
    assert (starts, len(list(ff.runs()))) == ([1], 8)


def test_wrong_arguments_are_refused(ff, app):
    for arguments in ((app, ff), (flowfabric.FlowFabric(), app), (ff, create_app), (ff, current_app)):
        with app.app_context(), pytest.raises(TypeError, match="and a Flask app, but got"):
            init_app(*arguments)


@pytest.mark.server
def test_a_run_commits_or_rolls_back_with_the_request():
    ff = FlowFabric(server().url(schema="flask", durability="D1"))
    app = create_app(ff, make_url(server().url()).set(drivername="postgresql+psycopg"))

    @ff.handler
    def work(row_id: int) -> str:
        return "done"

    @app.post("/<ending>")
    def order(ending):
        db.session.add(row := FlaskRow())
        run = within(ff, db.session).submit("work", row.id)
        if ending == "commit":
            db.session.commit()
        return run.execution_id

    try:
        with simulate(ff), app.app_context(), pytest.raises(UnusableConnection):
            order("commit")
        with simulate(ff, url=server().url(durability="D1")) as sim:
            assert ff.run(app.test_client().post("/commit").text).result() == "done"
            assert sim.warnings == []
        assert app.test_client().post("/leave").status_code == 200
        committed = app.test_client().post("/commit").text
        assert [run.execution_id for run in ff.runs()] == [committed]
        with app.app_context():
            assert FlaskRow.query.count() == 2
    finally:
        ff.stop()
        with app.app_context():
            db.drop_all()
            db.engine.dispose()


def read():
    return db.session.get_one(FlaskRow, 1)


def change(row=None):
    (row or read()).id = 2
    db.session.commit()


def savepoint_that_is_undone():
    savepoint = db.session.begin_nested()
    db.session.add(FlaskRow())
    db.session.flush()
    savepoint.rollback()


HELD, UNSAVED = "session_held", "session_unsaved"
OWN_SESSIONS = {
    "a read before a step": (lambda task: [read(), task.step("a", int), task.step("b", int)], [HELD]),
    "a read before a branch": (lambda task: [read(), task.gather(lambda: task.step("a", int))], [HELD]),
    "a read in a branch": (lambda task: task.gather(lambda: [read(), task.step("a", int)]), [HELD]),
    "no commit": (lambda task: db.session.add(FlaskRow()), [UNSAVED]),
    "only a flush": (lambda task: [db.session.add(FlaskRow()), db.session.flush()], [UNSAVED]),
    "a deletion in a branch": (lambda task: task.gather(lambda: db.session.delete(read())), [UNSAVED]),
    "steps alone": (lambda task: [task.step("change", change), task.sleep(60), task.step("a", int)], []),
    "a read and close": (lambda task: [read(), db.session.close(), task.step("a", int)], []),
    "a read and remove": (lambda task: [read(), db.session.remove(), task.step("a", int)], []),
    "a commit": (lambda task: [change(), task.step("a", int)], []),
    "a read after the last step": (lambda task: [task.step("a", int), read()], []),
    "a read before a recorded step": (
        lambda task: [task.resumed and read(), task.step("a", int), task.sleep(60)],
        [],
    ),
    "an added row holds no connection": (
        lambda task: [db.session.add(FlaskRow()), task.step("a", int), db.session.commit()],
        [],
    ),
    "a rollback": (lambda task: [db.session.add(FlaskRow()), db.session.flush(), db.session.rollback()], []),
    "a savepoint that is undone": (lambda task: savepoint_that_is_undone(), []),
    "an equal value": (lambda task: [setattr(read(), "id", 1), db.session.flush()], []),
    "an exception": (lambda task: [db.session.add(FlaskRow()), 1 / 0], []),
    "a step that drops its changes": (lambda task: task.step("a", lambda: db.session.add(FlaskRow())), []),
    "a step inside a step": (lambda task: task.step("a", lambda: read() and task.step("b", int)), []),
}


@pytest.fixture
def _row(app):
    with app.app_context():
        db.session.add(FlaskRow())
        db.session.commit()


@pytest.mark.usefixtures("_row")
@pytest.mark.parametrize("name", OWN_SESSIONS)
def test_a_handlers_own_session_is_reported_if_it_is_held_or_unsaved(ff, name):
    program, codes = OWN_SESSIONS[name]

    @ff.handler
    def work(task: SyncTask) -> None:
        program(task)

    with simulate(ff, strict=False) as sim:
        assert bool(ff.submit(work).wait().failure_reason) == (name == "an exception")
        assert [one.code for one in sim.warnings] == codes


@pytest.mark.usefixtures("_row")
def test_so_is_that_of_an_async_handlers_dependency_and_its_step_that_blocks(ff, monkeypatch):
    monkeypatch.setattr("flowfabric.task.calls.tries.COUNTED_S", -1)
    monkeypatch.setattr("flowfabric.task.calls.blocking_steps.AT_ONCE_S", 0)

    @ff.handler
    async def work(task: Task, row=Depends(read)) -> None:
        await task.step("change", change, row)

    with simulate(ff) as sim:
        with pytest.raises(RunFailed, match="unsaved changes"):
            ff.submit(work).result()
        assert [one.code for one in sim.warnings] == [HELD, "step_blocks_loop"]


def note(row, value="step"):
    row.note = value


def note_in_step(task, row):
    task.step("a", lambda: note(row))


def note_and_fail_once(row):
    is_first = row.note is None
    note(row)
    if is_first:
        raise ValueError("once")


def write_beside_a_step(task, row):
    has_begun, has_written = threading.Event(), threading.Event()
    task.gather(
        lambda: task.step("a", lambda: has_begun.set() or has_written.wait(30)),
        lambda: [has_begun.wait(30), note(row, "handler"), has_written.set()],
    )


CHANGE_ALL = update(FlaskRow).values(note="step")
LOST_WRITES = {
    "a row": lambda task, row: task.step("a", change, row),
    "a closure": lambda task, row: task.step("a", lambda: note(row)),
    "a changed row": lambda task, row: [note(row, "handler"), task.step("a", note, row)],
    "a flush": lambda task, row: task.step("a", lambda: note(row) or object_session(row).flush()),
    "a deletion": lambda task, row: task.step("a", db.session().delete, row),
    "a new row": lambda task, row: task.step("a", db.session().add, FlaskRow()),
    "a statement": lambda task, row: task.step("a", lambda: object_session(row).execute(CHANGE_ALL).rowcount),
    "a branch": lambda task, row: task.map(lambda one: task.step("a", note, one), [row]),
    "a branch's own row": lambda task, _: task.gather(lambda: note_in_step(task, read())),
    "a retry": lambda task, row: task.with_options(retries=3, backoff=0).step("a", note_and_fail_once, row),
}
SAVED_WRITES = {
    "a read": lambda task, row: task.step("a", lambda: row.id),
    "an equal value": lambda task, row: task.step("a", note, row, None),
    "a query": lambda task, row: task.step("a", lambda: object_session(row).scalar(text("SELECT 1"))),
    "a commit": lambda task, row: task.step("a", lambda: note(row) or object_session(row).commit()),
    "a rollback": lambda task, row: task.step("a", lambda: note(row) or object_session(row).rollback()),
    "a merged row": lambda task, row: task.step(
        "a", lambda: note(db.session.merge(row)) or db.session.commit()
    ),
    "a detached row": lambda task, row: [db.session.close(), task.step("a", note, row)],
    "the handler's change": lambda task, row: [note(row, "handler"), task.step("a", lambda: row.id)],
    "a flush of the handler's changes": lambda task, row: [
        [note(row, "handler"), db.session.add(FlaskRow())],
        task.step("a", lambda: object_session(row).query(FlaskRow).count()),
    ],
    "a change beside the step": write_beside_a_step,
}


@pytest.mark.usefixtures("_row")
@pytest.mark.parametrize("name", LOST_WRITES | SAVED_WRITES)
def test_a_step_fails_for_good_only_if_it_leaves_writes_in_its_handlers_session(ff, name):
    @ff.handler(retries=2)
    def work(task: SyncTask) -> None:
        (LOST_WRITES | SAVED_WRITES)[name](task, read())
        db.session.commit()

    with simulate(ff):
        view = ff.submit(work).wait()
    assert (view.public_state, view.total_attempt_count) == (
        "failed" if name in LOST_WRITES else "completed",
        1,
    )
    assert ("unsaved changes" in view.failure_reason) == (name in LOST_WRITES)


@pytest.mark.usefixtures("_row")
def test_an_async_handler_may_write_while_a_step_runs_in_another_task(ff):
    @ff.handler
    async def work(task: Task) -> None:
        row, has_begun, has_written = read(), asyncio.Event(), asyncio.Event()

        async def wait() -> None:
            has_begun.set()
            await has_written.wait()

        waiting = asyncio.ensure_future(task.step("a", wait))
        await has_begun.wait()
        note(row, "handler")
        has_written.set()
        await waiting
        db.session.commit()

    with simulate(ff):
        ff.submit(work).result()


def test_a_step_may_write_to_the_session_that_a_provider_commits(ff, app):
    def session():
        yield db.session()
        db.session.commit()

    @ff.handler
    def work(task: SyncTask, own=Depends(session)) -> None:
        task.step("add", own.add, FlaskRow())

    with simulate(ff), app.app_context():
        ff.submit(work).result()
        assert FlaskRow.query.count() == 1


@pytest.mark.usefixtures("_row")
def test_a_run_of_an_earlier_release_is_only_warned_of_a_steps_writes(ff):
    @ff.handler
    def work(task: SyncTask) -> None:
        task.step("change", change, read())

    with earlier_workers(), simulate(ff) as sim:
        ff.submit(work).result()
        assert [one.code for one in sim.warnings] == [HELD, UNSAVED]


def test_an_app_may_commit_when_its_context_is_torn_down(ff, app):
    app.teardown_appcontext(lambda _: db.session.commit())

    @ff.handler
    def work() -> None:
        db.session.add(FlaskRow())

    with simulate(ff) as sim, app.app_context():
        ff.submit(work).result()
        assert (FlaskRow.query.count(), sim.warnings) == (1, [])
