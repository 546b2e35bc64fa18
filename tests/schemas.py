"""PostgreSQL schemas that tests reuse, because emptying one is much quicker than migrating one.

They are for tests that only go through the store. A test that alters tables needs ``server().store``.
"""

import asyncio
import atexit
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import psycopg

from flowfabric.stores.postgres.schema import migrate
from tests.postgres import schema_of, server

USES_MAX = 25
"""Nothing vacuums here, so a schema is given up before its dead rows slow it down."""

_lent = {}
_free = []
_uses = Counter()


def store(place, **options):
    """An unopened store that is empty at first, and has the same data for this place until ``release``."""
    if place not in _lent:
        if _free:
            schema = _free.pop()
            _connection().execute(_reset_script().format(schema=schema))
        else:
            schema = schema_of(f"reused {len(_uses)}")
        _lent[place] = schema
        _uses[schema] += 1
    return server().store(place, schema=_lent[place], **options)


def release():
    """Take back the schemas of the test that has ended, but for those that it never opened."""
    while _lent:
        _, schema = _lent.popitem()
        [exists] = _connection().execute("SELECT to_regnamespace(%s)", [schema]).fetchone()
        if exists and _uses[schema] < USES_MAX:
            _free.append(schema)


@cache
def _connection():
    connection = psycopg.connect(server().url(), autocommit=True)
    atexit.register(connection.close)
    return connection


@cache
def _reset_script():
    """Statements that give every table and sequence of ``{schema}`` what those of a new schema hold."""
    with ThreadPoolExecutor() as thread:  # this one may be running an event loop
        thread.submit(asyncio.run, migrate(server().store("", schema="pristine").settings)).result()
    statements = {
        "r": 'DELETE FROM {schema}."NAME"; INSERT INTO {schema}."NAME" TABLE pristine."NAME"',
        "S": """SELECT setval('{schema}."NAME"', last_value, is_called) FROM pristine."NAME" """,
    }
    found = _connection().execute(
        "SELECT relname, relkind FROM pg_class WHERE relnamespace = 'pristine'::regnamespace"
    )
    return ";".join(statements[kind].replace("NAME", name) for name, kind in found if kind in statements)
