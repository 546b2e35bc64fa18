"""Steps whose writes through Django's ORM are committed exactly once."""

import inspect
from collections.abc import Callable
from typing import Any

from django.db import DEFAULT_DB_ALIAS, IntegrityError, connections, transaction
from django.utils import timezone

from flowfabric import SyncTask, Task
from flowfabric.errors import InvalidInput
from flowfabric.task.calls.database_steps import (
    READ_SETTINGS,
    SETTINGS,
    TABLE,
    DatabaseStep,
    ends_transaction,
    have_settings_changed,
    needs_transactions,
)

# The statements do not use the model, so that they work without the app in `INSTALLED_APPS`.
_INSERT = f"INSERT INTO {TABLE} (step_key, created_at) VALUES (%s, %s)"  # noqa: S608 - the name is a constant
_SELECT = f"SELECT result FROM {TABLE} WHERE step_key = %s"  # noqa: S608
_UPDATE = f"UPDATE {TABLE} SET result = %s WHERE step_key = %s"  # noqa: S608
_UPSERT = f"{_INSERT} ON CONFLICT (step_key) DO UPDATE SET result = %s RETURNING result IS NOT NULL"
_CURRENT_SETTINGS = ", ".join(READ_SETTINGS)
_SET_LOCALLY = "SELECT " + ", ".join(f"set_config('{name}', %s, true)" for name in SETTINGS)


def once[**P, R](
    task: Task | SyncTask, function: Callable[P, R], *, using: str = DEFAULT_DB_ALIAS
) -> Callable[P, R]:
    """Return a step function whose database writes are committed exactly once, even after a crash.

    Call it inside a step, as ``once(task, extend)(user)``, and in an async step through
    ``sync_to_async``. The function runs in ``transaction.atomic``. Its writes, the step's key and its result
    are committed together, so a later try of the step returns that result without calling the function.
    If an ``on_commit`` callback raises, the error is logged and the step keeps its result.

    Args:
        task: the handler's task.
        function: a sync function. It must not commit, roll back, wait or make steps.
        using: the alias of the database, in which ``manage.py migrate`` has created the table.

    Raises:
        TypeError: the function is async.
    """
    step = DatabaseStep(task, function)
    if inspect.iscoroutinefunction(function):
        raise TypeError("Django has no async transactions; use a sync function and sync_to_async(once(...))")

    def run(*args: P.args, **kwargs: P.kwargs) -> Any:
        connection = connections[using]
        with step.running() as key:
            if not connection.get_autocommit() and not connection.settings_dict["AUTOCOMMIT"]:
                raise InvalidInput(
                    f"The database {using!r} has AUTOCOMMIT set to False, so Django would not commit the "
                    "function of once(...). Pass using= with an alias that has the default setting.",
                    field="using",
                )
            if not connection.get_autocommit():
                raise InvalidInput(
                    "A function of once(...) cannot run inside an open transaction, which could roll back "
                    "after the step is recorded. Move the step out of the atomic block.",
                    field="once",
                )
            # With this option, sqlite3 ignores Django's commit and rollback.
            if connection.vendor == "sqlite" and getattr(connection.connection, "autocommit", None) is True:
                raise needs_transactions(field="using")
            is_inserted = is_committed = False

            def note_commit() -> None:
                nonlocal is_committed
                is_committed = True

            try:
                with transaction.atomic(using=using):
                    transaction.on_commit(note_commit, using=using)  # runs before the function's callbacks
                    now = connection.ops.adapt_datetimefield_value(timezone.now())
                    settings = _insert_key(connection, key, now)
                    is_inserted = True
                    data = step.encode(function(*args, **kwargs))
                    if connection.needs_rollback or not _store_result(
                        connection, key, now, step.to_row(data), settings
                    ):
                        raise ends_transaction()  # noqa: TRY301 - it must leave the atomic block
                    step.require_awaited()
            except Exception as error:
                if is_committed:
                    step.log_failed_callback(error)
                    return step.decode(data)
                if is_inserted or not isinstance(error, IntegrityError):
                    raise
                with connection.cursor() as cursor:
                    cursor.execute(_SELECT, [key])
                    if (row := cursor.fetchone()) is None:
                        raise
                return step.decode(step.from_row(row[0]))
            return step.decode(data)

    return step.wrap(run)


def _insert_key(connection: Any, key: str, now: Any) -> list[Any]:
    """Insert the step's key, and return the row of ``READ_SETTINGS`` on PostgreSQL."""
    with connection.cursor() as cursor:
        if connection.vendor != "postgresql":
            cursor.execute(_INSERT, [key, now])
            return []
        cursor.execute(f"{_INSERT} RETURNING {_CURRENT_SETTINGS}", [key, now])
        return list(cursor.fetchone())


def _store_result(connection: Any, key: str, now: Any, data: bytes, settings: list[Any]) -> bool:
    """Return False if the key's row is gone, which means that the function has rolled back."""
    with connection.cursor() as cursor:
        if connection.vendor != "postgresql":
            cursor.execute(_UPDATE, [data, key])
            return bool(cursor.rowcount == 1)
        cursor.execute(f"SELECT {_CURRENT_SETTINGS}")
        current = list(cursor.fetchone())
        if has_changed := have_settings_changed(settings, current):
            cursor.execute(_SET_LOCALLY, settings[:-1])
        # An UPDATE reads the table, which makes unrelated SERIALIZABLE steps conflict. An upsert does not.
        cursor.execute(_UPSERT, [key, now, data])
        is_stored = bool(cursor.fetchone()[0])
        if has_changed:
            cursor.execute(_SET_LOCALLY, current[:-1])
        return is_stored
