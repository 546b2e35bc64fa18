"""The output and the refusals of ``flowfabric copy``."""

import json
import shlex

import pytest

from flowfabric.cli.exits import REFUSED, STORE, USAGE


def test_the_command_copies_a_store_and_its_fence_can_be_lifted_as_its_message_says(shell):
    run = shell.submit("greet", "Ada")
    printed = shell.out("copy", "sqlite:///new.db")
    old, new = shell.folder / "work.db", shell.folder / "new.db"
    assert printed.startswith(f"{old} was copied to {new} (runs: 1, records: ")
    assert "copying records\ncopying events\ncomparing records\nauditing\nfencing the source\n" in shell.err
    assert run in shell.run("list", url="sqlite:///new.db")[1]
    assert json.loads(shell.out("copy", "--json", "sqlite:///new.db"))["runs"] is None

    for command in ("list", "submit greet", "migrate", "copy sqlite:///third.db"):
        assert shell.run(*command.split())[0] == STORE
        assert f"`flowfabric copy` has copied it to {new}" in shell.err
    assert not (shell.folder / "third.db").exists()
    advice = shlex.split(shell.err.rpartition("`flowfabric ")[2].partition("`")[0])
    assert shell.out(*advice) == f"{old} is open again"
    assert "runs execute twice" in shell.err
    shell.out("cancel", run)
    assert json.loads(shell.out(*advice, "--json")) == {"store": str(old), "lifted": False}


@pytest.mark.parametrize(
    ("words", "url", "code", "message"),
    [
        ("", None, USAGE, "Give either"),
        ("sqlite:///new.db --lift-fence", None, USAGE, "Give either"),
        ("sqlite:///work.db postgresql://ana:secret@127.0.0.1/shop", None, USAGE, "unrecognized arguments"),
        ("memory://", None, USAGE, "the target of a copy must be"),
        ("https://ana:secret@127.0.0.1", None, USAGE, "the target of a copy must be"),
        ("sqlite:///new.db", "https://127.0.0.1", USAGE, "the source of a copy must be"),
        ("new.db", None, USAGE, "the target: "),
        ("postgresql://ana:secret/x@127.0.0.1/shop", None, USAGE, "percent-encoded"),
        ("postgresql://ana:secret@/shop?host={folder}", None, STORE, "cannot be reached"),
        ("valkey://ana:secret@/0?socket={folder}/none", None, STORE, "cannot be reached"),
        ("sqlite:///new.db", "sqlite:///absent.db", STORE, "there is no store at"),
        ("--lift-fence", "sqlite:///absent.db", STORE, "there is no store at"),
        ("sqlite:///absent/new.db", None, STORE, "does not exist"),
        ("sqlite:///cli_app.py", None, STORE, "not a SQLite database"),
        ("sqlite:///./work.db", None, REFUSED, "is the source itself"),
    ],
)
def test_a_bad_command_line_changes_nothing_and_shows_no_password(shell, words, url, code, message):
    run = shell.submit("greet", "Ada")
    assert shell.run("copy", *words.format(folder=shell.folder).split(), url=url) == (code, "")
    assert message in shell.err
    assert "secret" not in shell.err
    assert shell.state(run) == "waiting"
    assert [path.name for path in shell.folder.glob("*.db")] == ["work.db"]
