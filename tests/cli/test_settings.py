"""Every command reads the same settings: a flag overrides a variable, which overrides the settings file."""

import json
import os
import sys
import tomllib
from pathlib import Path

import pytest

from flowfabric import SyncTask
from flowfabric.cli import main
from flowfabric.settings import COMMON
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate
from tests.cli.commands import PARSERS, words_of
from tests.server.threaded import served_from_a_thread

WITHOUT_STORE = {"init", "completion", "docs", "new-token", "schedule next"}
LISTENING = {"dev": [pytest.mark.server]}
SECRET = "ab" * 32
APP = """
from flowfabric import FlowFabric
from flowfabric.codec import Offload

ff = FlowFabric(codec=Offload("blobs"))
"""


@pytest.fixture
def configure(shell, monkeypatch):
    """A function that writes the settings file that ``FF_CONFIG`` names."""

    def configure(**settings):
        lines = [f"{name} = {json.dumps(value)}" for name, value in {"url": shell.url, **settings}.items()]
        Path("settings.toml").write_text("\n".join(lines))
        monkeypatch.setenv("FF_CONFIG", "settings.toml")

    return configure


@pytest.fixture
def out(capsys):
    def out(*words):
        capsys.readouterr()
        code, printed = main(words), capsys.readouterr()
        assert code == 0, printed.err
        return printed.out.strip()

    return out


@pytest.mark.exhaustive
@pytest.mark.parametrize("flag", [[], ["--config", "settings.toml"]], ids=["variable", "flag"])
@pytest.mark.parametrize(
    "command",
    [pytest.param(name, marks=LISTENING.get(name, [])) for name in PARSERS if name not in WITHOUT_STORE],
)
def test_every_command_opens_the_store_of_the_settings_file(command, flag, configure, capsys, monkeypatch):
    configure()
    if flag:
        monkeypatch.setenv("FF_CONFIG", "absent.toml")
    Path("work.db").write_bytes(b"this is no database " * 300)
    Path("flow.json").write_text('{"kind": "f", "members": {"a": {"kind": "order"}}}')
    Path("configured_app.py").write_text(APP)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("FF_LISTEN_ADDR", "127.0.0.1:0")
    try:
        code = main([*words_of(command, app="configured_app:ff"), *flag])
    finally:
        sys.modules.pop("configured_app", None)
    assert (code, "[store_corrupt]" in capsys.readouterr().err) == (3, True)
    assert not Path("flowfabric.db").exists()


@pytest.mark.parametrize(
    "text",
    [None, 'ulr = "memory://"', 'url = ""', r'token = "\u0000"'],
    ids=["absent", "typo", "empty", "nul"],
)
def test_a_wrong_settings_file_creates_no_default_store(text, shell, capsys):
    if text is not None:
        Path("settings.toml").write_text(text)
    assert main(["--config", "settings.toml", "migrate"]) == 2
    assert "settings" in capsys.readouterr().err
    assert not Path("flowfabric.db").exists()


def test_the_variable_of_another_engine_creates_no_default_store(shell, monkeypatch):
    monkeypatch.setenv("FF_SQLITE_PATH", "work.db")
    assert main(["migrate"]) == 2
    assert not Path("flowfabric.db").exists()


@pytest.mark.slow
def test_url_and_namespace_come_from_the_flag_the_variable_or_the_file(configure, out, monkeypatch):
    configure(url="sqlite:///file.db", namespace="file")
    runs = {"file": out("submit", "order")}
    monkeypatch.setenv("FF_URL", "sqlite:///variable.db")
    monkeypatch.setenv("FF_NAMESPACE", "variable")
    runs["variable"] = out("submit", "order")
    runs["flag"] = out("submit", "order", "--url", "sqlite:///flag.db", "--namespace", "flag")
    for name, run in runs.items():
        assert run in out("list", "--url", f"sqlite:///{name}.db", "--namespace", name)


def test_an_empty_variable_is_refused_and_not_replaced_by_the_file(configure, monkeypatch, out):
    configure(retention="0s")
    out("cancel", run := out("submit", "order"))
    monkeypatch.setenv("FF_RETENTION", "")
    assert main(["retention"]) == 2
    assert run in out("list")


def test_the_environment_is_restored_after_a_command(configure, out):
    configure(namespace="shop")
    before = dict(os.environ)
    out("migrate")
    assert dict(os.environ) == before


def test_every_shared_setting_is_tested_here_or_belongs_to_long_running_commands():
    tested = {
        "url",
        "namespace",
        "token",
        "public_url",
        "retention",
        "failed_retention",
        "waitpoint_hmac_secret",
    }
    of_processes = {"log_format", "log_level", "traces", "metrics_listen", "ignore_warnings"}
    assert {setting.name for setting in COMMON} == tested | of_processes


def test_a_new_token_is_for_the_namespace_of_the_file(configure, capsys):
    configure(namespace="shop")
    assert main(words_of("new-token")) == 0
    assert tomllib.loads(capsys.readouterr().err)["token"][0]["namespace"] == "shop"


@pytest.mark.slow
def test_retention_uses_the_periods_of_the_file(configure, out):
    configure(retention="1w")
    out("cancel", cancelled := out("submit", "order"))
    out("retention")
    assert cancelled in out("list")
    configure(retention="0s")
    out("retention")
    assert cancelled not in out("list")
    configure(failed_retention="soon")
    assert main(["retention"]) == 2


@pytest.mark.slow
def test_keys_use_the_secret_and_the_grace_period_of_the_file(configure, out):
    configure(waitpoint_hmac_secret=SECRET)
    out("keys", "seed")
    assert "the same secret" in out("keys", "seed")
    assert main(["keys", "rotate"]) == 2
    assert len(out("keys", "list").splitlines()) == 2
    configure(hmac_grace_ms=90 * 60_000, waitpoint_hmac_secret="cd" * 32)
    out("keys", "rotate")
    assert " in 1h " in out("keys", "list")


@pytest.mark.slow
def test_a_link_has_the_public_url_of_the_file(configure, out, shell):
    ff = FlowFabric()

    @ff.handler
    def order(task: SyncTask) -> None:
        task.wait_for_signal("paid", waitpoint=task.create_waitpoint("paid"))

    with simulate(ff, url=shell.url) as sim:
        run = ff.submit(order).execution_id
        sim.settle()
        configure(url=sim.url, public_url="https://file.example")
        assert out("link", run, "paid").startswith("https://file.example/")
        assert out("link", run, "paid", "--public-url", "https://flag.example").startswith("https://flag.")


@pytest.mark.server
def test_a_server_gets_the_token_of_the_file(configure, out):
    with served_from_a_thread(FF_API_TOKEN=SECRET) as address:
        configure(url=address)
        assert main(["list"]) != 0
        configure(url=address, token=SECRET)
        out("list")
