"""Locks, overlap policies and failure hooks on the command line."""

import pytest


def test_a_lock_is_shown_with_its_holder_and_its_queue(shell):
    holder, waiting = (shell.submit("greet", number, "--lock", "cart/7") for number in range(2))
    lock = shell.json("lock", "cart/7")
    assert (lock["holder_id"], lock["waiting"], lock["state"]) == (holder, 1, None)
    assert holder in shell.out("lock", "cart/7")
    assert holder in shell.out("show", waiting).partition("lock holder")[2]


@pytest.mark.parametrize(
    ("overlap", "shown"),
    [
        ("skip", "skip"),
        ("debounce:1m:1h", "debounce of 2 submissions"),
        ("batch:9:1m", "batch with 2 of 9 items"),
    ],
)
def test_a_submission_joins_an_open_run(shell, overlap, shown):
    first, second = (shell.submit("greet", [item], "--lock", "a", "--overlap", overlap) for item in range(2))
    assert first == second
    assert shown in shell.out("show", first)


@pytest.mark.central
@pytest.mark.parametrize("overlap", ["allow", "batch:9", "batch:0:1m", "debounce:1h:1m"])
def test_an_invalid_overlap_is_refused(shell, overlap):
    assert shell.run("submit", "greet", "[1]", "--lock", "a", "--overlap", overlap)[0] != 0
    assert "overlap" in shell.err


def test_a_failure_hook_is_given_and_shown(shell):
    execution_id = shell.submit("greet", 1, "--on-failure", "report")
    shell.out("cancel", execution_id)
    assert "failure hook" in shell.out("show", execution_id)
    assert "report" in shell.out("list")
