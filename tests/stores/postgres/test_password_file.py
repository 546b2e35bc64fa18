"""A password file works as libpq reads it, and as asyncpg does."""

import asyncpg
import psycopg
import pytest

from flowfabric import errors
from flowfabric.stores.postgres.connections import Connections
from flowfabric.stores.postgres.password_file import PasswordFile
from flowfabric.stores.postgres.settings import Settings
from flowfabric.util.user_warnings import WarningLog
from tests.support import postgres

pytestmark = pytest.mark.server


@pytest.fixture(scope="module")
def server():
    made = postgres.Server()
    (made.data / "pg_hba.conf").write_text("local all shop password\nlocal all postgres trust\n")
    made.run("CREATE ROLE shop LOGIN; SELECT pg_reload_conf()")
    yield made
    made.remove()


@pytest.fixture
def file(tmp_path, monkeypatch):
    for name in ("PGPASSWORD", "PGPASSFILE", "PGUSER", "PGDATABASE", "PGPORT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".pgpass").touch(0o600)
    return tmp_path / ".pgpass"


def url_of(server, password, **options):
    server.run(f"ALTER ROLE shop PASSWORD '{password}'")
    return server.url(**options).replace("postgres@", "shop@")


async def log_in(url):
    async with Connections(Settings(url=url)):
        pass


@pytest.mark.parametrize(
    ("reader", "text", "password", "failed_logins"),
    [
        ("libpq", r"*:*:*:shop:host\:5432/?a=b", "host:5432/?a=b", 0),
        ("libpq", r"*:*:*:shop:a\\b", r"a\b", 0),
        ("libpq", "*:*:*:shop:word:a comment", "word", 1),
        ("libpq", "*:*:*:shop:word \n", "word ", 1),
        ("libpq", "broken:line\r\n#*:*:*:*:no\r\n*:*:*:other:no\r\n*:5432:postgres:shop:word\r\n", "word", 0),
        ("libpq", "{folder}:*:*:*:word", "word", 0),
        ("libpq", "localhost:*:*:*:no\n{folder}:*:*:*:word", "word", 1),
        ("driver", "*:*:*:shop:host:5432/?a=b", "host:5432/?a=b", 0),
        ("driver", r"*:*:*:shop:a\b", r"a\b", 0),
        ("driver", r"*:*:*:shop:a\\b", r"a\\b", 1),
        ("driver", r"*:*:*:shop:a\:b", r"a\:b", 1),
        ("driver", "  *:*:*:shop:word  \n", "word", 0),
        ("driver", "localhost:5432:*:*:word\n*:*:*:*:no", "word", 0),
    ],
)
async def test_an_entry_that_either_reader_accepts_works(
    server, file, *, reader, text, password, failed_logins
):
    file.write_text(text.format(folder=server.folder))
    url, log = url_of(server, password, passfile=str(file)), server.folder / "log"
    if reader == "libpq":
        psycopg.connect(url).close()
    else:
        await (await asyncpg.connect(url)).close()
    before = log.read_text().count("authentication failed")
    await log_in(url)
    assert log.read_text().count("authentication failed") - before == failed_logins


async def test_the_default_file_is_read_for_each_login_unless_a_password_is_given(server, file, monkeypatch):
    for password in ("first:1", "second:2"):
        file.write_text("*:*:*:*:" + password.replace(":", r"\:"))
        await log_in(url_of(server, password))
    monkeypatch.setenv("PGPASSWORD", "variable")
    await log_in(url_of(server, "variable"))
    await log_in(url_of(server, "given").replace("shop@", "shop:given@"))


def test_an_ipv6_address_is_matched_without_its_escapes(file):
    file.write_text(r"\:\:1:6000:shop:shop:word")
    assert PasswordFile({"user": "shop"}).passwords("::1", 6000) == ["word"]


async def test_a_file_that_others_may_read_is_named_and_not_used(server, file, caplog):
    file.write_text("*:*:*:*:secret")
    file.chmod(0o640)
    with (
        WarningLog().applied(),
        pytest.raises(errors.StoreUnusable, match=f"{file} is ignored.*0640") as raised,
    ):
        await log_in(url_of(server, "secret"))
    assert f"{file} is ignored" in caplog.text
    assert "[setting_ignored]" in caplog.text
    assert "secret" not in f"{caplog.text}{raised.value}"
