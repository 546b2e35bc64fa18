"""A password file works as libpq reads it."""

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
    ("text", "password"),
    [
        (r"*:*:*:shop:host\:5432/?a=b", "host:5432/?a=b"),
        (r"*:*:*:shop:a\\b", r"a\b"),
        (r"*:*:*:shop:a\b", "ab"),
        ("*:*:*:shop:word:a comment", "word"),
        ("*:*:*:shop:word \n", "word "),
        ("*:*:*:shop:wörd", "wörd"),
        ("broken:line\r\n#*:*:*:*:no\r\n*:*:*:other:no\r\n*:5432:postgres:shop:word\r\n", "word"),
        ("localhost:*:*:*:no\n{folder}:*:*:*:word", "word"),
    ],
)
async def test_an_entry_means_what_it_does_in_libpq(server, file, text, password):
    file.write_text(text.format(folder=server.folder), encoding="utf-8")
    url = url_of(server, password, passfile=str(file))
    psycopg.connect(url).close()
    await log_in(url)


async def test_a_wrong_password_costs_one_login(server, file):
    file.write_text("*:*:*:shop:host:5432")
    url, log = url_of(server, "host:5432"), server.folder / "log"
    before = log.read_text().count("authentication failed")
    with pytest.raises(errors.StoreError, match="password"):
        await log_in(url)
    assert log.read_text().count("authentication failed") - before == 1


@pytest.mark.parametrize("data", [b"\xef\xbb\xbf*:*:*:*:word", b"# caf\xe9\r*:*:*:*:word\r"])
async def test_a_byte_order_mark_or_a_comment_in_another_encoding_does_no_harm(server, file, data):
    file.write_bytes(data)
    await log_in(url_of(server, "word"))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
async def test_a_failed_login_names_a_file_in_another_encoding(server, file, encoding):
    file.write_text("*:*:*:*:wörd", encoding=encoding)
    with pytest.raises(errors.StoreUnusable, match=f"{file} is not UTF-8 text. Save it as UTF-8"):
        await log_in(url_of(server, "wörd"))


async def test_the_default_file_is_read_for_each_login_unless_a_password_is_given(server, file, monkeypatch):
    for password in ("first:1", "second:2"):
        file.write_text("*:*:*:*:" + password.replace(":", r"\:"))
        await log_in(url_of(server, password))
    monkeypatch.setenv("PGPASSWORD", "variable")
    await log_in(url_of(server, "variable"))
    await log_in(url_of(server, "given").replace("shop@", "shop:given@"))


def test_an_ipv6_address_is_matched_without_its_escapes(file):
    file.write_text(r"\:\:1:6000:shop:shop:word")
    assert PasswordFile({"user": "shop"}).password("::1", 6000) == "word"


@pytest.mark.parametrize(
    ("host", "password"), [(None, "local"), ("/run/postgresql", "local"), ("/srv", "any")]
)
def test_only_a_socket_in_a_default_folder_is_localhost(file, host, password):
    file.write_text("localhost:*:*:*:local\n*:*:*:*:any")
    assert PasswordFile({"user": "shop"}).password(host, None) == password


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
