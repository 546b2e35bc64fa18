"""The settings and the tokens file of sign-in through a proxy."""

import logging

import httpx
import pytest

from flowfabric.cli import main
from flowfabric.cli.verbs.server import _announce
from flowfabric.errors import InvalidInput
from flowfabric.server import GroupEntry, Role, ServerOptions, SignInProxy, UserEntry, tokens_file
from flowfabric.server.auth import User, read_tokens, read_tokens_and_users
from flowfabric.server.settings import read_settings
from tests.server.listening import serving
from tests.support.polling import until

SECRET = "s3cr3t-" + "7f" * 16
PROXY = {"FF_USER_HEADER": "X-User", "FF_PROXY_SECRET": SECRET}
ADA = '[[user]]\nname = "ada"\nroles = ["admin"]\n'
STAFF = '[[group]]\nname = "staff"\nnamespace = "shop"\n'
TOKEN = f'[[token]]\nname = "ci"\nsha256 = "{"0" * 64}"\n'
AS_ADA = {"X-User": "ada", "X-FlowFabric-Proxy-Secret": SECRET}


@pytest.fixture
def path(tmp_path):
    (tmp_path / "tokens.toml").write_text(ADA)
    return tmp_path / "tokens.toml"


@pytest.mark.central
@pytest.mark.parametrize(
    ("environment", "text", "words"),
    [
        ({"FF_USER_HEADER": "X-User"}, ADA + TOKEN, "Set FF_PROXY_SECRET too"),
        ({"FF_PROXY_SECRET": SECRET}, ADA + TOKEN, "Set FF_USER_HEADER too"),
        ({"FF_GROUPS_HEADER": "X-Groups"}, STAFF + TOKEN, "Set FF_USER_HEADER too"),
        (PROXY, None, "needs a tokens file with"),
        (PROXY | {"FF_INSECURE": "on", "FF_API_TOKEN": "t"}, None, "needs a tokens file with"),
        (PROXY, TOKEN, "needs a tokens file with"),
        ({}, ADA, "Nobody could sign in"),
        (PROXY | {"FF_PROXY_SECRET": SECRET[:31]}, ADA, "32 or more"),
        (PROXY | {"FF_PROXY_SECRET": SECRET + "\né"}, ADA, "has a control character"),
        (PROXY | {"FF_PROXY_SECRET": SECRET + "é"}, ADA, "printable ASCII"),
        ({"FF_USER_HEADER": "", "FF_PROXY_SECRET": ""}, None, "is set but empty"),
        (PROXY | {"FF_USER_HEADER": f"X-User: {SECRET}"}, ADA, "the name of a header"),
        (PROXY | {"FF_USER_HEADER": "X-FlowFabric-Proxy-Secret"}, ADA, "no credential"),
        (PROXY | {"FF_GROUPS_HEADER": "Authorization"}, ADA, "no credential"),
        (PROXY | {"FF_GROUPS_HEADER": "x-user"}, ADA, "another header"),
    ],
)
def test_an_incomplete_set_up_is_refused_without_showing_the_secret(path, environment, text, words):
    path.write_text(text or "")
    with pytest.raises(InvalidInput, match=words) as refusal:
        read_settings({"tokens": text and str(path)}, environment, None)
    assert SECRET[:12] not in f"{refusal.value!r} {refusal.value} {refusal.value.details}"


def test_a_mounted_app_is_refused_a_proxy_without_users():
    with pytest.raises(InvalidInput, match="needs a tokens file with"):
        ServerOptions(proxy=SignInProxy(user_header="X-User", secret=SECRET))


def test_a_settings_file_sets_the_proxy_up_and_the_settings_do_not_hold_its_secret(path):
    file = path.with_name("flowfabric.toml")
    lines = [
        "listen = '0.0.0.0:9090'",
        f"tokens = '{path}'",
        "user_header = ' X-User '",
        "groups_header = 'X-G'",
    ]
    file.write_bytes("\r\n".join([*lines, f"proxy_secret = '{SECRET[:32]}'"]).encode("utf-8-sig"))
    settings = read_settings({}, {}, file)
    headers = [(b"x-user", b"ada"), (b"x-g", b"a,b"), (b"x-flowfabric-proxy-secret", SECRET[:32].encode())]
    assert settings.options.proxy.user_of(headers) == User("ada", frozenset("ab"))
    assert not settings.options.insecure
    assert SECRET[:12] not in f"{settings} {vars(settings.options.proxy)}"


@pytest.mark.slow
def test_the_command_refuses_a_short_secret_without_printing_it(path, capsys):
    file = path.with_name("flowfabric.toml")
    file.write_text(f"user_header = 'X-User'\nproxy_secret = '{SECRET[:20]}'\n")
    assert main(["server", "--config", str(file), "--tokens", str(path), "--url", "memory://"]) == 2
    printed = "".join(capsys.readouterr())
    assert ("FF_PROXY_SECRET" in printed, SECRET[:12] in printed) == (True, False)


@pytest.mark.parametrize(
    ("environment", "text", "words"),
    [
        (PROXY, ADA, "for 0 token(s) and 1 user(s) or group(s) behind a proxy"),
        (PROXY, STAFF, "Set FF_GROUPS_HEADER"),
        ({}, ADA + TOKEN, "Set FF_USER_HEADER and FF_PROXY_SECRET"),
    ],
)
async def test_the_start_names_the_users_and_entries_that_cannot_apply(
    engine, path, caplog, *, environment, text, words
):
    caplog.set_level(logging.INFO)
    path.write_text(text)
    _announce(
        engine.durability, read_settings({"tokens": str(path)}, environment, None), "memory://", as_json=False
    )
    assert (words in caplog.text, SECRET in caplog.text) == (True, False)


def test_users_and_groups_are_read_beside_tokens(path):
    path.write_text(STAFF + TOKEN + ADA)
    tokens, users = read_tokens_and_users(path)
    assert users == (UserEntry("ada", (Role.ADMIN,)), GroupEntry("staff", (Role.READ,), "shop"))
    assert [token.name for token in tokens] == [token.name for token in read_tokens(path)] == ["ci"]


def test_a_program_that_reads_only_tokens_does_not_get_none(path):
    with pytest.raises(InvalidInput, match="has no table"):
        read_tokens(path)


@pytest.mark.central
@pytest.mark.parametrize(
    ("text", "words"),
    [
        (ADA, "line 4 is not a valid user: 'ada' is listed twice"),
        (STAFF * 2, "line 7 is not a valid group: 'staff' is listed twice"),
        ("[[user]]\nroles = ['read']", "missing required field `name`"),
        ("[[user]]\nname = ''", "name needs"),
        ("[[user]]\nname = 'bob '", "no space"),
        ("[[user]]\nname = 'bob'\nroles = []", "no roles"),
        ("[[user]]\nname = 'bob'\nroles = ['king']", "king"),
        ("[[user]]\nname = 'bob'\nnamespaces = ['shop']", "unknown field"),
        ("[[user]]\nname = 'bob'\nnamespace = ''", "namespace is empty"),
        ("[[group]]\nname = 'cn=staff,dc=example'", "comma"),
        ("[group]\nname = 'staff'", "nothing else"),
        ("[[users]]\nname = 'bob'", "nothing else"),
    ],
)
def test_a_wrong_entry_is_refused(path, text, words):
    path.write_text(ADA + text)
    with pytest.raises(InvalidInput, match=words):
        read_tokens_and_users(path)


@pytest.mark.server
@pytest.mark.realtime
async def test_a_running_server_follows_the_file_and_ends_open_streams(path, monkeypatch, caplog):
    monkeypatch.setattr(tokens_file, "POLL_S", 0.005)
    monkeypatch.setattr(tokens_file, "SETTLE_S", 0.005)
    caplog.set_level(logging.DEBUG, "flowfabric")
    async with (
        serving(**PROXY, FF_TOKENS_FILE=path) as (_, port),
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", headers=AS_ADA, timeout=20) as client,
    ):
        async with client.stream("GET", "/v1/live/events") as stream:
            path.write_text("# nobody\n")
            await until(lambda: "was not reloaded" in caplog.text)
            assert (await client.get("/v1/server")).json()["name"] == "ada"
            twice = await client.get("/v1/server", headers=[("X-User", "eve"), ("x-user", "ada")])
            assert twice.status_code == 400
            path.write_text(TOKEN)
            assert b"rights were removed or changed" in await stream.aread()
        assert (await client.get("/v1/server")).status_code == 403
        path.write_text(ADA.replace("admin", "read"))
        await until(lambda: "reloaded 0 token(s) and 1 user(s)" in caplog.text)
        assert (await client.get("/v1/server")).json()["roles"] == ["read"]
    assert SECRET not in caplog.text
