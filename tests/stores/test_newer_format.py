"""A worker or a server whose store is upgraded by a newer version says so once, and exits."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from flowfabric.cli.exits import STORE
from flowfabric.stores.valkey.keys import Keys
from flowfabric.stores.valkey.upgrade import LAYOUT
from tests.cli.conftest import APP
from tests.support import postgres, valkey
from tests.support.ports import free_port

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.slow]

# Like the upgrades so far, this one makes the statements of the version before it fail.
UPGRADE = """
ALTER TABLE {0}state RENAME COLUMN {1} TO clock_of_the_future;
INSERT INTO {0}migration VALUES (99, 'future', '', {2});
"""


def on_sqlite(folder):
    def upgrade():
        with closing(sqlite3.connect(folder / "work.db", timeout=60)) as connection:
            connection.executescript(f"BEGIN IMMEDIATE; {UPGRADE.format('', 'clock_seen_ms', 0)} COMMIT")

    return f"sqlite:///{folder}/work.db", upgrade


def on_postgres(folder):
    server, schema = postgres.durable_server(), postgres.schema_of(folder)
    script = UPGRADE.format(f'"{schema}".', "clock_moved_ms", "now()")
    return server.url(schema=schema), lambda: server.run(script)


def on_valkey(folder):
    server, prefix = valkey.server(), valkey.prefix_of(folder)
    fields = ("layout", str(LAYOUT + 1), "commits", "retired", "events", "retired", "trimmed", "retired")
    return server.url(prefix=prefix), lambda: server.ask("HSET", Keys(prefix, 0).state, *fields)


@pytest.mark.parametrize("verb", ["worker", "server"])
@pytest.mark.parametrize("store", [on_sqlite, on_postgres, on_valkey], ids=["sqlite", "postgres", "valkey"])
def test_a_process_exits_when_its_store_is_upgraded(tmp_path, store, verb):
    (tmp_path / "app.py").write_text(APP)
    url, upgrade = store(tmp_path)
    words = ["app:ff"] if verb == "worker" else ["--listen", f"127.0.0.1:{free_port()}"]
    command = [sys.executable, "-m", "flowfabric", verb, *words, "--url", url, "--json"]
    pipes = dict.fromkeys(("stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=tmp_path, text=True, **pipes) as process:
        try:
            assert "started" in process.stdout.readline()
            upgrade()
            log = process.communicate(timeout=60)[1]
        finally:
            process.kill()
    assert (process.returncode, log.count("upgraded by a newer version")) == (STORE, 1), log
    assert "Traceback" not in log
