"""Budgets with ``--per``, and limits of 0, on the command line."""

import json

import pytest


def shown(shell, name):
    return json.loads(shell.out("budget", "show", name, "--json"))


def test_a_budget_with_per_waits_by_default_and_shows_its_window_instead_of_a_reset(shell):
    shell.out("budget", "create", "month", "--hard", "tokens=5")
    assert "PER" not in shell.out("budget", "list")
    shell.out("budget", "create", "llm", "--hard", "requests=5", "--per", "90s")
    lines = [" ".join(line.split()) for line in shell.out("budget", "show", "llm").splitlines()]
    assert {"per 1m 30s", "held until not on hold", "enforcement strict, pause at a hard limit"} <= {*lines}
    assert not any("reset" in line for line in lines)
    assert "1m 30s" in shell.out("budget", "list")
    assert shown(shell, "month")["on_hard_limit"] == "deny"


def test_a_hold_is_shown_and_lasts_at_most_five_minutes(shell):
    shell.out("budget", "create", "llm", "--hard", "requests=5", "--per", "1m")
    until = (
        shell.out("budget", "hold", "llm", "--for", "1h", "--because", "outage").strip().split("before ")[1]
    )
    assert "at most 5m" in shell.err
    assert until in shell.out("budget", "show", "llm")
    assert until in shell.out("budget", "list")
    status = shown(shell, "llm")
    assert (int(status["held_until"]) - int(status["created_at"])) // 60_000 == 5


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("create new --per 0s", "above zero"),
        ("create new --per soon", "--per"),
        ("create new --per 500ms", "at least one second"),
        ("create new --per 1m --reset-every 1h", "without reset_every"),
        ("create new --per 1m --on-hard-limit cancel", "pause or deny"),
        ("hold month --for 30s", "a budget with per"),
        ("hold new --for 30s", "There is no budget 'new'"),
        ("hold month", "--for 30s"),
        ("hold month --for=-1s", "--for"),
    ],
)
def test_a_bad_window_or_hold_is_refused_and_changes_nothing(shell, command, message):
    shell.out("budget", "create", "month", "--hard", "tokens=5")
    before = shell.out("budget", "list", "--json")
    assert shell.run("budget", *command.split())[0] != 0
    assert message in shell.err
    assert shell.out("budget", "list", "--json") == before


def test_a_limit_of_zero_allows_nothing_and_none_lifts_it(shell):
    def limits():
        quota = json.loads(shell.out("quota", "show", "mail", "--json"))
        return shown(shell, "llm")["hard_limits"], quota["max_requests_per_window"], quota["max_concurrent"]

    shell.out("budget", "create", "llm", "--hard", "cents=0", "--hard", "tokens=5")
    shell.out("quota", "create", "mail", "--concurrent", "0")
    assert limits() == ({"cents": 0, "tokens": 5}, None, 0)
    assert shell.out("quota", "list").splitlines()[1].split() == ["mail", "no", "limit", "0", "-"]
    shell.out("budget", "limit", "llm", "--hard", "cents=none")
    shell.out("quota", "limit", "mail", "--requests", "0")
    assert limits() == ({"tokens": 5}, 0, 0)
    shell.out("quota", "limit", "mail", "--concurrent", "none")
    assert limits() == ({"tokens": 5}, 0, None)
