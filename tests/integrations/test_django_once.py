"""Database steps that commit exactly once, with Django."""

from contextlib import suppress
from datetime import date

import pytest
from asgiref.sync import sync_to_async
from django.apps import apps
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction

from flowfabric import RunFailed, SyncTask, Task, sync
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
    with suppress(IntegrityError):
        execute("INSERT INTO once_payments VALUES (1)")


MISUSES = {
    "raises": (lambda task: 1 / 0, "ZeroDivisionError"),
    "violates a constraint": (lambda task: execute("INSERT INTO once_payments VALUES (1)"), "IntegrityError"),
    "swallows an error": (swallows_an_error, "transaction is aborted"),
    "returns what cannot be stored": (lambda task: object(), "cannot be recorded"),
    "commits": (lambda task: transaction.commit(), "forbidden"),
    "rolls back": (lambda task: transaction.set_rollback(True), "must not commit or roll back"),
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
