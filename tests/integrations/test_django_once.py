"""Database steps that commit exactly once, with Django."""

import contextlib
import sqlite3
import threading
import unittest
from datetime import date

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.apps import apps
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction
from django.test import TestCase
from psycopg import IsolationLevel

from flowfabric import RunFailed, SyncTask, Task, step, sync
from flowfabric.codec import Encrypt
from flowfabric.integrations.django import once
from flowfabric.testing import crash_at_each_step, simulate
from tests.integrations.django_project import configure

pytestmark = pytest.mark.server


def execute(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def counts():
    return execute("SELECT count(*) FROM once_payments"), apps.get_model("flowfabric.Step").objects.count()


def pay() -> tuple[int, date]:
    return execute("INSERT INTO once_payments DEFAULT VALUES RETURNING id"), date(2027, 1, 1)


@pytest.fixture
def ff():
    configure()
    call_command("migrate", verbosity=0)
    execute("DROP TABLE IF EXISTS once_payments; CREATE TABLE once_payments (id serial PRIMARY KEY)")
    execute("TRUNCATE flowfabric_step")
    yield sync.FlowFabric("memory://")
    connection.close()


def closing(function):
    def call() -> tuple[int, date]:
        try:
            return function()
        finally:
            connection.close()

    return call


def test_the_migration_matches_the_model(ff):
    call_command("makemigrations", "flowfabric", check=True, dry_run=True, verbosity=0)
    assert counts() == (0, 0)


@pytest.mark.parametrize("style", ["sync", "async"])
def test_every_round_commits_once_whichever_step_a_crash_hits(ff, style):
    def in_thread(task: SyncTask) -> list[int]:
        return [task.step("pay", closing(once(task, pay)))[0] for _ in range(2)]

    async def in_loop(task: Task) -> list[int]:
        return [(await task.step("pay", sync_to_async(closing(once(task, pay)))))[0] for _ in range(2)]

    paid = 0
    for crash in crash_at_each_step(ff, ff.handler(in_thread if style == "sync" else in_loop)):
        paid += 2
        assert (crash.result, counts()) == ([paid - 1, paid], (paid, paid)), crash.place
    assert paid >= 10


def swallows_an_error(task):
    with contextlib.suppress(IntegrityError):
        execute("INSERT INTO once_payments VALUES (1)")


MISUSES = {
    "raises": (lambda task: 1 / 0, "ZeroDivisionError"),
    "violates a constraint": (lambda task: execute("INSERT INTO once_payments VALUES (1)"), "IntegrityError"),
    "swallows an error": (swallows_an_error, "transaction is aborted"),
    "returns what cannot be stored": (lambda task: object(), "cannot be recorded"),
    "commits": (lambda task: transaction.commit(), "forbidden"),
    "rolls back": (lambda task: transaction.set_rollback(True), "must not commit or roll back"),
    "rolls back with SQL": (lambda task: execute("ROLLBACK"), "must not commit or roll back"),
    "waits": (lambda task: task.sleep(1), "inside the transaction of once"),
}


@pytest.mark.parametrize("misuse", MISUSES)
def test_nothing_is_committed_unless_the_function_returns_a_result(ff, misuse):
    action, words = MISUSES[misuse]

    @ff.handler
    def checkout(task: SyncTask):
        task.step("pay", closing(once(task, lambda: [pay(), action(task)])))

    with simulate(ff), pytest.raises(RunFailed, match=words):
        ff.submit(checkout).result()
    assert counts() == (0, 0)


def test_a_step_inside_an_atomic_block_is_refused(ff):
    @ff.handler
    def checkout(task: SyncTask):
        try:
            with transaction.atomic():
                task.step("pay", once(task, pay))
        finally:
            connection.close()

    with simulate(ff), pytest.raises(RunFailed, match="out of the atomic block"):
        ff.submit(checkout).result()
    assert counts() == (0, 0)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_plain_step_inside_an_atomic_block_is_refused_before_it_runs(ff, is_nested):
    calls = []

    @ff.handler
    def checkout(task: SyncTask):
        block = transaction.atomic(lambda: task.step("pay", calls.append, 1))
        return task.step("outer", block) if is_nested else block()

    with simulate(ff), pytest.raises(RunFailed, match="out of the atomic block"):
        ff.submit(checkout).result()
    assert calls == []


def test_a_step_may_share_the_transaction_of_a_test_case_and_open_its_own_block(ff):
    shared = connections["default"]

    @ff.handler
    def checkout(task: SyncTask):
        connections["default"] = shared
        return task.step("pay", transaction.atomic(pay))[0]

    class Checkout(TestCase):
        def test_it(self):
            with simulate(ff):
                assert (ff.submit(checkout).result(), counts()) == (1, (1, 0))

    shared.inc_thread_sharing()
    result = unittest.TestResult()
    unittest.TestSuite([Checkout("test_it")]).run(result)
    shared.dec_thread_sharing()
    assert (result.testsRun, result.errors, result.failures, counts()) == (1, [], [], (0, 0))


def run(ff, function, using="default", retries=0):
    @ff.handler
    def checkout(task: SyncTask):
        try:
            return task.with_options(retries=retries).step("pay", once(task, function, using=using))
        finally:
            connections.close_all()

    with simulate(ff):
        return ff.submit(checkout).result()


@pytest.fixture
def add_database():
    """Return a function that adds the alias ``other``, with the default's settings and some changes."""

    def add(**changes):
        connections.settings["other"] = {**connections.settings["default"], **changes}

    yield add
    connections["other"].close()
    del connections["other"], connections.settings["other"]


@pytest.mark.parametrize("error", [ConnectionError, IntegrityError])
def test_a_callback_that_raises_after_the_commit_is_logged_and_the_result_is_kept(ff, caplog, error):
    def send_mail():
        raise error("no mail today")

    def pay_and_mail() -> int:
        transaction.on_commit(send_mail)
        return pay()[0]

    assert (run(ff, pay_and_mail), counts()) == (1, (1, 1))
    assert "no mail today" in caplog.text


def test_a_commit_that_fails_runs_no_callback_and_fails_the_step(ff):
    execute("ALTER TABLE once_payments ADD code integer DEFAULT 1 UNIQUE DEFERRABLE INITIALLY DEFERRED")
    mails = []

    def pay_twice() -> None:
        transaction.on_commit(lambda: mails.append("paid"))
        pay()
        pay()

    with pytest.raises(RunFailed, match="IntegrityError"):
        run(ff, pay_twice)
    assert (mails, counts()) == ([], (0, 0))


def test_the_isolation_level_of_the_database_applies(ff, add_database):
    add_database(OPTIONS={"isolation_level": IsolationLevel.SERIALIZABLE})

    def show_level():
        with connections["other"].cursor() as cursor:
            return cursor.execute("SHOW transaction_isolation").fetchone()[0]

    assert run(ff, show_level, "other") == "serializable"


def test_an_isolation_level_that_the_function_sends_as_sql_is_refused(ff):
    with pytest.raises(RunFailed, match=r"before any query.* OPTIONS"):
        run(ff, lambda: [execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"), pay()])
    assert counts() == (0, 0)


def test_a_database_that_django_does_not_commit_is_refused(ff, add_database):
    add_database(AUTOCOMMIT=False)
    with pytest.raises(RunFailed, match="AUTOCOMMIT set to False"):
        run(ff, pay, "other")
    assert counts() == (0, 0)


SQLITE_OPTIONS = [
    {},
    {"transaction_mode": "IMMEDIATE"},
    {"transaction_mode": "EXCLUSIVE"},
    {"autocommit": True},
]


@pytest.mark.parametrize("options", SQLITE_OPTIONS, ids=str)
def test_each_mode_of_sqlite_is_atomic_or_refused(ff, add_database, tmp_path, options):
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "shop.db"}
    with contextlib.closing(sqlite3.connect(sqlite["NAME"])) as other:
        other.execute("CREATE TABLE flowfabric_step (step_key PRIMARY KEY, result, created_at)")
        other.execute("CREATE TABLE payments (cents)")
        add_database(**sqlite, OPTIONS=options)
        failures = [ConnectionError()]

        def pay_or_fail() -> None:
            with connections["other"].cursor() as cursor:
                cursor.execute("INSERT INTO payments VALUES (1)")
            if failures:
                raise failures.pop()

        is_refused = "autocommit" in options
        with pytest.raises(RunFailed, match="AUTOCOMMIT") if is_refused else contextlib.nullcontext():
            run(ff, pay_or_fail, "other", retries=1)
        assert other.execute("SELECT cents FROM payments").fetchall() == ([] if is_refused else [(1,)])


def test_the_step_table_causes_no_serialization_failure(ff, add_database):
    add_database(OPTIONS={"isolation_level": IsolationLevel.SERIALIZABLE})
    execute("ANALYZE flowfabric_step")  # the planner now prefers to scan all of it

    def act_as_rival() -> None:
        rival.execute("INSERT INTO flowfabric_step (step_key, created_at) VALUES ('rival', now())")
        rival.execute("SELECT * FROM flowfabric_step")

    with psycopg.connect(**connection.get_connection_params()) as rival:
        rival.isolation_level = IsolationLevel.SERIALIZABLE
        run(ff, act_as_rival, "other")
    assert counts() == (0, 2)


@pytest.mark.realtime
def test_a_try_that_has_timed_out_does_not_commit(ff):
    go_on, ended = threading.Event(), threading.Event()

    @ff.handler
    def checkout(task: SyncTask):
        def pay_late():
            try:
                once(task, lambda: [pay(), go_on.wait(30)])()
            finally:
                ended.set()

        with pytest.raises(TimeoutError):
            task.with_options(timeout=0.05).step("pay", pay_late)
        go_on.set()
        return ended.wait(30)

    with simulate(ff):
        assert (ff.submit(checkout).result(), counts()) == (True, (0, 0))


def test_the_result_of_an_app_that_encrypts_is_encrypted_in_the_table(ff):
    encrypting = sync.FlowFabric("memory://", codec=Encrypt({"k": b"k" * 32}))

    @encrypting.handler
    def checkout(task: SyncTask) -> date:
        return task.step("pay", closing(once(task, pay)))[1]

    for paid, crash in enumerate(crash_at_each_step(encrypting, checkout), 1):
        assert (crash.result, counts()) == (date(2027, 1, 1), (paid, paid)), crash.place
    assert b"2027-01" not in execute("SELECT string_agg(result, '') FROM flowfabric_step")


@pytest.mark.parametrize("setting", ["search_path TO pg_catalog", "ROLE pg_monitor"])
def test_the_functions_path_and_role_do_not_affect_the_key(ff, setting):
    @ff.handler
    def checkout(task: SyncTask):
        return task.step("pay", closing(once(task, lambda: [pay(), execute(f"SET LOCAL {setting}")][0])))[0]

    with simulate(ff):
        assert ff.submit(checkout).result() == 1
    assert counts() == (1, 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_declared_step_commits_once_and_is_undone_after_any_crash(ff, is_async):
    def refund(payment: tuple[int, date], task) -> None:
        execute(f"DELETE FROM once_payments WHERE id = {payment[0]}")  # noqa: S608 - a number

    @step(undo=refund)
    def charge(task) -> tuple[int, date]:
        return once(task, pay)()

    def in_thread(task: SyncTask) -> None:
        raise ValueError(charge(task))

    async def in_loop(task: Task) -> None:
        raise ValueError(await task.step(charge, task))

    for number, crash in enumerate(crash_at_each_step(ff, ff.handler(in_loop if is_async else in_thread)), 1):
        assert (f"({number}, datetime" in str(crash.result), counts()) == (True, (0, number)), crash
