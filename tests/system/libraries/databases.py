"""Steps that insert a row into PostgreSQL or SQLite. A refused one violates a check constraint."""

import asyncio
import atexit
import shutil
import tempfile
import time
from functools import cache

import asyncpg
import django.core.exceptions
import django.db
import psycopg
import sqlalchemy
from asgiref.sync import sync_to_async
from sqlalchemy.ext.asyncio import create_async_engine

from tests.integrations.django_project import configure
from tests.support import postgres
from tests.system.libraries.cases import Case, Receipt, delay_s

COLUMNS = "key text, cents integer CONSTRAINT positive CHECK (cents > 0)"
INSERT = sqlalchemy.text("INSERT INTO booking (key, cents) VALUES (:key, :cents) RETURNING key")


@cache
def engine(driver, create=sqlalchemy.create_engine):
    if driver == "sqlite":
        folder = tempfile.mkdtemp(prefix="flowfabric-bookings-")
        atexit.register(shutil.rmtree, folder)
        url, columns = f"sqlite:///{folder}/bookings.db", COLUMNS
    else:
        url = postgres.server().url().replace("postgresql:", f"postgresql+{driver}:")
        columns = f"id serial, {COLUMNS}"
    made = create(url, poolclass=sqlalchemy.NullPool)
    if driver != "asyncpg":
        with made.begin() as connection:
            connection.exec_driver_sql(f"CREATE TABLE booking ({columns})")
    return made


def rows(key, driver="psycopg"):
    with engine(driver).connect() as connection:
        return connection.scalar(
            sqlalchemy.text("SELECT count(*) FROM booking WHERE key = :key"), {"key": key}
        )


def row(key, refused):
    return {"key": key, "cents": 0 if refused else 110}


def with_sqlalchemy_on_sqlite(key: str, refused: bool) -> Receipt:
    time.sleep(delay_s(key))
    with engine("sqlite").begin() as connection:
        return Receipt.of(connection.scalar(INSERT, row(key, refused)))


def with_sqlalchemy_on_psycopg(key: str, refused: bool) -> Receipt:
    time.sleep(delay_s(key))
    with engine("psycopg").begin() as connection:
        return Receipt.of(connection.scalar(INSERT, row(key, refused)))


async def with_sqlalchemy_on_asyncpg(key: str, refused: bool) -> Receipt:
    await asyncio.sleep(delay_s(key))
    async with engine("asyncpg", create_async_engine).begin() as connection:
        return Receipt.of(await connection.scalar(INSERT, row(key, refused)))


async def with_asyncpg(key: str, refused: bool) -> Receipt:
    async with asyncpg.create_pool(postgres.server().url(), min_size=1, max_size=1) as pool:
        await pool.execute("SELECT pg_sleep($1)", delay_s(key))
        insert = "INSERT INTO booking (key, cents) VALUES ($1, $2) RETURNING key"
        return Receipt.of(await pool.fetchval(insert, *row(key, refused).values()))


@cache
def booking_model():
    engine("psycopg")
    configure()
    from tests.system.libraries.models import Booking

    return Booking


def in_django(action):
    """Each thread has a connection of its own, which nothing else would close."""
    try:
        return action(booking_model())
    finally:
        django.db.connection.close()


def with_django(key: str, refused: bool) -> Receipt:
    time.sleep(delay_s(key))
    return Receipt.of(in_django(lambda model: model.objects.create(**row(key, refused))).key)


def with_django_validation(key: str, refused: bool) -> Receipt:
    in_django(lambda model: model(**row(key, refused)).full_clean())
    return with_django(key, refused)


async def with_async_django(key: str, refused: bool) -> Receipt:
    await asyncio.sleep(delay_s(key))
    bookings = booking_model().objects
    try:
        return Receipt.of((await (bookings.aget if refused else bookings.acreate)(**row(key, refused))).key)
    finally:
        await sync_to_async(django.db.connections.close_all)()


def read_psycopg(error):
    return type(error), error.sqlstate, error.diag.constraint_name


def on_postgres():
    return engine("psycopg")


CHECK_VIOLATION = (psycopg.errors.CheckViolation, "23514", "positive")

CASES = [
    Case(
        with_sqlalchemy_on_sqlite,
        sqlalchemy.exc.IntegrityError,
        lambda error: (error.orig.sqlite_errorname, error.orig is error.__cause__, error.params[1]),
        ("SQLITE_CONSTRAINT_CHECK", True, 0),
        lambda key: rows(key, "sqlite"),
        lambda: engine("sqlite"),
    ),
    Case(
        with_sqlalchemy_on_psycopg,
        sqlalchemy.exc.IntegrityError,
        lambda error: read_psycopg(error.orig),
        CHECK_VIOLATION,
        rows,
        on_postgres,
    ),
    Case(
        with_sqlalchemy_on_asyncpg,
        sqlalchemy.exc.IntegrityError,
        lambda error: (error.orig.sqlstate, type(error.orig.__cause__), error.orig.__cause__.constraint_name),
        ("23514", asyncpg.CheckViolationError, "positive"),
        rows,
        on_postgres,
    ),
    Case(
        with_asyncpg,
        asyncpg.CheckViolationError,
        lambda error: (error.sqlstate, error.constraint_name, error.as_dict()["table_name"]),
        ("23514", "positive", "booking"),
        rows,
        on_postgres,
    ),
    Case(
        with_django,
        django.db.IntegrityError,
        lambda error: read_psycopg(error.__cause__),
        CHECK_VIOLATION,
        rows,
        booking_model,
    ),
    Case(
        with_django_validation,
        django.core.exceptions.ValidationError,
        lambda error: (error.message_dict, error.error_dict["cents"][0].code),
        ({"cents": ["Ensure this value is greater than or equal to 1."]}, "min_value"),
        rows,
        booking_model,
    ),
    Case(
        with_async_django,
        django.core.exceptions.ObjectDoesNotExist,
        lambda error: type(error) is booking_model().DoesNotExist,
        True,
        rows,
        booking_model,
    ),
]
