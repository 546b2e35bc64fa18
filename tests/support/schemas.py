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
from tests.support.postgres import schema_of, server

USES_MAX = 25
"""Nothing vacuums here, so a schema is given up before its dead rows slow it down."""

_lent = {}
_free = []
_uses = Counter()


def store(place, **options):
    """An unopened store that is empty at first, and has the same data for this place until ``release``."""
    if place not in _lent:
        schema = _emptied_schema() or schema_of(f"reused {len(_uses)}")
        _lent[place] = schema
        _uses[schema] += 1
    return server().store(place, schema=_lent[place], **options)


def release():
    """Take back the schemas of the test that has ended.

    It does not use the server: it runs in a hook of pytest, where an exception ends the whole run.
    """
    _free.extend(schema for schema in _lent.values() if _uses[schema] < USES_MAX)
    _lent.clear()


def _emptied_schema():
    """A schema that was taken back, or None. One whose store was never opened does not exist."""
    while _free:
        schema = _free.pop()
        [exists] = _connection().execute("SELECT to_regnamespace(%s)", [schema]).fetchone()
        if exists:
            _connection().execute(_reset_script().format(schema=schema))
            return schema
    return None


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
    copying = [statements[kind].replace("NAME", name) for name, kind in found if kind in statements]
    # Otherwise the copy would be taken for a restored backup, and its counters would leap.
    return ";".join([*copying, "UPDATE {schema}.state SET table_oid = tableoid"])
