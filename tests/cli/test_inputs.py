"""Input to the command line is applied or refused, and its output stays plain text."""

import io
import sys

import pytest

from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX

ID = "{fp:7}:11111111-2222-4333-8444-555555555555"
TWICE = '{"a": [{"charge": 1, "charge": 2}]}'


@pytest.mark.parametrize(
    "words",
    [
        ["submit", "kind", TWICE],
        ["submit", "kind", "--many", "twice.json"],
        ["flow", "submit", "twice.json"],
        ["signal", ID, "paid", "--payload", TWICE],
        ["approve", ID, "--payload", "@twice.json"],
        ["fork", ID, "step", "--input", TWICE],
        ["schedule", "create", "nightly", "kind", TWICE, "--every", "1h"],
        ["link", ID, "paid", "--choice", f"Yes={TWICE}"],
        ["submit", "kind", "--tag", "a.charge=1", "--tag", "a.charge=2"],
        ["budget", "create", "b", "--hard", "charge=1", "--hard", "charge=2"],
        ["link", ID, "paid", "--choice", "charge=1", "--choice", "charge=2"],
    ],
    ids=lambda words: " ".join(words[:4]),
)
def test_a_name_that_is_given_twice_is_refused(shell, words) -> None:
    (shell.folder / "twice.json").write_text(TWICE)
    assert shell.run(*words)[0] == 2
    assert "charge'" in shell.err
    assert not (shell.folder / "work.db").exists()


def test_a_second_value_does_not_replace_the_first(shell) -> None:
    assert shell.run("cancel", "--kind", "a", "--kind", "b", "--yes")[0] == 2
    assert "--kind is given twice" in shell.err
    assert shell.run("submit", "a", "--lane", "b", "--lane", "b", url="memory://")[0] == 0


def test_an_option_of_another_action_is_refused(shell) -> None:
    assert shell.run("schedule", "change", "nightly", "--every", "1h", "--lane", "fast")[0] == 2
    assert "does not take --lane, which is for create" in shell.err
    assert shell.run("lane", "list", "fast")[0] == 2


def test_an_oversize_input_is_neither_parsed_nor_read_to_its_end(shell, monkeypatch) -> None:
    source = io.BytesIO(b"[" * 8 * PAYLOAD_BYTES_MAX)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(source))
    assert shell.run("submit", "kind", "-")[0] == 1
    assert "too large" in shell.err
    assert source.read(1)


@pytest.mark.parametrize("option", ["--config", "--tokens"])
@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 5_000,
        "url" + ".a" * 50_000 + " = 1",
        "a = " + "9" * 5_000,
        "#" * 2_000_000,
        "url = {a = 1}",
    ],
    ids=["arrays", "keys", "digits", "size", "table"],
)
def test_a_monstrous_toml_file_is_a_usage_error(shell, option, text) -> None:
    (shell.folder / "file.toml").write_text(text)
    assert shell.run("server", option, "file.toml")[0] == 2
    assert "file.toml" in shell.err


def test_no_control_character_reaches_the_terminal(shell) -> None:
    printed = shell.out("show", shell.submit("kind", "\x9b31m\u202e"), "--json")
    for words in (["submit", "kind", "@\x1b[31m"], ["list", "\x1b[31m"], ["workers", "dead", "a\u202e"]):
        printed += shell.run(*words)[1] + shell.err
    assert printed.replace("\n", "").isprintable()
