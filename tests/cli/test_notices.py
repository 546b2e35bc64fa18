"""A command says on standard error what its user may not expect."""

import pytest

FROM_THE_START = "Every step will run again, including the recorded ones."
FROM_THE_JOURNAL = "Recorded results are kept: only the failed and the remaining work will run."


@pytest.mark.parametrize(
    "command", ["submit greet", "submit greet --json", "quota create mail --requests 1 --per 1w", "migrate"]
)
def test_a_command_that_creates_a_store_names_its_file(shell, command):
    shell.url = "sqlite:///new.db"
    assert "new.db" not in shell.out(*command.split())
    assert shell.err == f"created a new SQLite store at {shell.folder / 'new.db'}\n"
    shell.out(*command.split())
    assert shell.err == ""


@pytest.mark.parametrize("url", ["memory://", "sqlite://:memory:", "sqlite:///cli_app.py/new.db"])
def test_no_store_is_announced_if_no_file_is_created(shell, url):
    shell.run("submit", "greet", url=url)
    assert "created a new" not in shell.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "effect"),
    [
        (["--from-start"], FROM_THE_START),
        (["--keep-journal"], FROM_THE_JOURNAL),
        (["--trust-journal"], FROM_THE_JOURNAL),
    ],
)
def test_a_replay_says_what_will_run_again(shell, flags, effect):
    run = shell.submit("greet")
    assert shell.run("replay", run, *flags)[0] == 1
    assert effect not in shell.err
    shell.out("cancel", run)

    # A bulk replay says it before it asks for confirmation.
    assert shell.run("replay", "--state", "cancelled", *flags)[0] == 1
    assert effect in shell.err

    assert shell.out("replay", run, *flags) == f"replayed {run}, which is waiting now"
    assert shell.err == f"{effect}\n"


@pytest.mark.slow
def test_a_replay_without_flags_keeps_the_journal_and_its_flags_exclude_each_other(shell):
    run = shell.submit("greet")
    shell.out("cancel", run)
    assert shell.run("replay", run, "--from-start", "--keep-journal")[0] == 2
    assert shell.run("replay", "--kind", "greet")[0] == 1
    assert "Recorded results are kept, but every step will run again in a completed" in shell.err
    shell.out("replay", run)
    assert shell.err == f"{FROM_THE_JOURNAL}\n"
