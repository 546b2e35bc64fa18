"""Users' JSON passes through the command line with all its digits."""

import asyncio
import base64
import io
import sys
from decimal import Decimal

import msgspec
import pytest

from flowfabric import FlowFabric, Task
from flowfabric.cli.output import print_json
from flowfabric.cli.values import decoded_json
from flowfabric.client.exports import FORMATS
from tests.server.shop import reach
from tests.support.json_numbers import NUMBERS, OUT_OF_RANGE

VALUE = f'{{"a":{NUMBERS},"b":null}}'
"""A null beside a big integer makes the codec encode a value a second time, in search of NaN."""


def run_until(shell, state, kind, value=""):
    """Run a handler on the shell's store until it has a state, and return its id."""
    ff = FlowFabric(shell.url)

    @ff.handler
    async def work(task: Task, value: str):
        exact = msgspec.Raw(value)
        await task.note(amounts=msgspec.Raw(NUMBERS))
        await task.emit("amounts", exact)
        await task.step("count", lambda: exact)
        return exact

    def pay(amounts: list[Decimal]): ...

    @ff.handler
    async def ask(task: Task, value: str):
        await task.approve_call(pay, {"amounts": []}, of=["ada", "bob"], quorum=2, editable=True)

    @ff.handler
    async def wait(task: Task, value: str):
        await task.wait_for_signal("paid")

    async def main():
        async with ff, ff.worker():
            run = await ff.submit(kind, value)
            return (await reach(run, state)).execution_id

    return asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["submit", "flow", "schedule", "replay"])
def test_an_input_is_stored_shown_and_exported_with_its_digits(shell, way):
    def send(value):
        (shell.folder / "flow.json").write_text(
            f'{{"kind":"f","members":{{"a":{{"kind":"k","input":{value}}}}}}}'
        )
        words = {
            "submit": ["submit", "k", value],
            "flow": ["flow", "submit", "flow.json"],
            "schedule": ["schedule", "create", "s", "k", value, "--every", "1h"],
            "replay": ["replay", ended, "--input", value],
        }
        return shell.run(*words[way])[0]

    ended = shell.submit("k") if way == "replay" else ""
    if ended:
        shell.out("cancel", ended)
    assert (send(OUT_OF_RANGE), send(VALUE)) == (2, 0), shell.err
    if way == "schedule":
        shell.out("schedule", "trigger", "s")
    execution_id = msgspec.json.decode(shell.out("export"))["execution_id"]
    for words in (["show", execution_id], ["show", execution_id, "--json"]):
        assert NUMBERS in shell.out(*words), words
    for name in FORMATS:
        assert NUMBERS in shell.out("export", "--format", name), name


@pytest.mark.slow
def test_results_steps_notes_and_frames_are_printed_with_their_digits(shell):
    value = NUMBERS
    execution_id = run_until(shell, "completed", "work", value)
    note = f'"amounts":{NUMBERS}'
    for words, parts in {
        "show --json": [f'"result_json":{value}', note],
        "show --all": [f"result\n{value}", note],
        "steps": [value],
        "steps --json": [value],
        "tail": [value],
        "tail --all": [f"amounts  {value}", f"amounts={NUMBERS}"],
        "tail --all --json": [f'"payload":{value}', note],
    }.items():
        printed = shell.out(*words.split(), execution_id)
        assert all(part in printed for part in parts), (words, printed)


@pytest.mark.slow
def test_edited_arguments_are_sent_and_listed_with_their_digits(shell):
    execution_id = run_until(shell, "suspended", "ask")
    answer = f'{{"arguments":{{"amounts":{NUMBERS}}}}}'
    shell.out("approve", execution_id, "--payload", answer, "--signal", "pay", "--as", "ada")
    assert NUMBERS in shell.out("approvals")
    assert shell.out("approvals", "--json").count(NUMBERS) == 3  # the question, the answer, the arguments


@pytest.mark.slow
def test_a_link_has_the_digits_of_its_choices(shell):
    execution_id = run_until(shell, "suspended", "wait")
    link = shell.out(
        "link", execution_id, "paid", "--choice", f"Yes={VALUE}", "--public-url", "https://a.example"
    )
    assert VALUE.encode() in base64.urlsafe_b64decode(link.partition("#")[2] + "==")


def test_a_terminal_without_utf8_gets_escapes_and_all_digits(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "ascii", newline="\n"))
    print_json({"ä😀": [decoded_json(text.encode(), "json") for text in (NUMBERS, OUT_OF_RANGE)]})
    assert (
        sys.stdout.buffer.getvalue().decode() == f'{{"\\u00e4\\ud83d\\ude00":[{NUMBERS},{OUT_OF_RANGE}]}}\n'
    )
