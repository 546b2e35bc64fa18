"""An option that a command cannot follow is refused if that would do harm, and otherwise gets a warning."""

import asyncio

import pytest

from flowfabric import FlowFabric
from flowfabric.cli.ignored_options import check_ignored_options
from flowfabric.cli.parser import parse_arguments
from flowfabric.contracts import ReportUsageAdminArgs
from tests.cli.commands import ARGUMENTS, words_of
from tests.server.threaded import served_from_a_thread

pytestmark = pytest.mark.slow

TRIM = ("retention", "--older-than", "0s")


def finish_a_run(shell, namespace):
    shell.out("cancel", shell.submit("mail", None, "--namespace", namespace), "--namespace", namespace)


def test_only_commands_that_cover_the_store_warn_of_global_options(shell, capsys):
    finish_a_run(shell, "staging")
    warned = []
    for command in sorted(ARGUMENTS):
        words = ["--url", shell.url, "--namespace", "staging", "--json", *words_of(command)]
        check_ignored_options(parse_arguments(words))
        warned += [command] if capsys.readouterr().err else []
    assert (
        ", ".join(warned)
        == "backup, copy, keys list, keys rotate, keys seed, migrate, retention, server, sweep-blobs"
    )


@pytest.mark.parametrize("words", [TRIM, ("retention",), ("keys", "rotate")])
def test_a_namespace_is_refused_if_the_command_would_harm_another(shell, words):
    finish_a_run(shell, "production")
    before = shell.out("events", "--everywhere")
    for line in ("--namespace", "staging", *words), (*words, "--namespace", "staging"):
        assert shell.run(*line)[0] == 2
        assert "including 'production'" in shell.err
    assert shell.out("events", "--everywhere") == before


@pytest.mark.server
def test_the_only_namespace_of_a_server_may_be_named(shell):
    with served_from_a_thread() as shell.url:
        finish_a_run(shell, "production")
        assert shell.run(*TRIM, "--namespace", "staging")[0] == 2
        assert shell.json(*TRIM, "--namespace", "production")["Trimmed"]["executions"] == 1


@pytest.mark.parametrize(("variable", "value"), [("FF_NAMESPACE", "staging"), ("FF_CONFIG", "ff.toml")])
def test_a_configured_namespace_stops_no_command(shell, monkeypatch, variable, value):
    finish_a_run(shell, "production")
    (shell.folder / "ff.toml").write_text('namespace = "staging"')
    monkeypatch.setenv(variable, value)
    assert (shell.json(*TRIM)["Trimmed"]["executions"], shell.err) == (1, "")


@pytest.mark.parametrize(
    "line",
    [
        "migrate --namespace staging",
        "backup copy.db --namespace staging",
        "audit --everywhere --namespace staging",
        "new-token ana --role read --everywhere --namespace staging",
        "export --format csv --json",
        "budget list llm",
        "quota list mail",
    ],
)
def test_a_harmless_option_gets_a_warning(shell, line):
    finish_a_run(shell, "production")
    shell.out(*line.split())
    assert "' ignores " in shell.err


def test_a_reset_of_one_dimension_is_refused_if_another_has_usage(shell):
    async def spend():
        async with FlowFabric(shell.url) as ff:
            usage = ReportUsageAdminArgs(
                budget_id=ff.budget("llm").budget_id, dimensions=("cents",), deltas=(3,)
            )
            await ff.engine.execute(usage)

    shell.out("budget", "create", "llm", "--hard", "tokens=5", "--hard", "cents=5")
    asyncio.run(spend())
    assert shell.run("budget", "reset", "llm", "--dimension", "tokens")[0] == 2
    assert shell.json("budget", "show", "llm")["usage"]["cents"] == 3
    shell.out("budget", "reset", "llm", "--dimension", "cents")
