"""``submit --many`` reads files as people save them, in bounded memory, and names each refused line."""

import io
import json
import sys
import tracemalloc
from pathlib import Path

import pytest

from flowfabric import errors
from flowfabric.cli import json_lines as module
from flowfabric.cli.exits import UsageError
from flowfabric.cli.json_lines import json_lines
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.engine.engine import Engine
from flowfabric.sync import FlowFabric
from flowfabric.testing import simulate

MIB = 1024 * 1024


def read(path):
    with json_lines(str(path)) as lines:
        return [tuple(line) for batch in lines.batches() for line in batch]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_every_line_ending_and_byte_order_mark_is_read(tmp_path, encoding, newline):
    text = newline.join(['"café 🦊\u2028"', " ", "\ufeff[1, 2] ", "3"])
    (tmp_path / "many").write_bytes(text.encode(encoding))
    assert read(tmp_path / "many") == [(1, '"café 🦊\u2028"'.encode()), (3, b"[1, 2]"), (4, b"3")]


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"1\n\n{\n", "line 3 is not JSON"),
        ('1\r"café"\r'.encode("cp1252"), "many, line 2 is not UTF-8 text. Save the file as UTF-8"),
        ("1\n".encode("utf-16"), "line 1 is not UTF-8 text"),
        ("1\n".encode("utf-16-le"), "line 1 is not UTF-8 text"),
        (b"1\n" + "2\n".encode("utf-32"), "line 2 is not UTF-8 text"),
    ],
)
def test_a_damaged_file_is_refused_with_its_line(tmp_path, data, problem):
    (tmp_path / "many").write_bytes(data)
    with pytest.raises(UsageError, match=problem):
        read(tmp_path / "many")


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_line_past_the_limit_leaves_its_neighbours_whole(tmp_path, monkeypatch, mark, newline):
    monkeypatch.setattr(module, "PAYLOAD_BYTES_MAX", 4)
    lengths = [4, 5, 4, 6, 3, 7, 10, 11, 4, 5]
    (tmp_path / "many").write_bytes(newline.join(mark + "7" * length for length in lengths).encode())
    assert read(tmp_path / "many") == [
        (number, b"7" * length if length <= 4 else None) for number, length in enumerate(lengths, 1)
    ]


def test_an_absent_file_is_named(tmp_path):
    with pytest.raises(UsageError, match="absent cannot be read"):
        read(f"{tmp_path}/./absent")


@pytest.mark.slow
@pytest.mark.parametrize(
    "chunk", [b"7" * MIB, b'"%b"\n' % (b"x" * (MIB // 4))], ids=["one line", "many lines"]
)
def test_memory_does_not_grow_with_the_file(tmp_path, chunk):
    (tmp_path / "many").write_bytes(chunk * (40 * MIB // len(chunk)))
    tracemalloc.start()
    try:
        with json_lines(str(tmp_path / "many")) as lines:
            assert sum(map(len, lines.batches())) == lines.total > 0
        assert tracemalloc.get_traced_memory()[1] < 16 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_each_refused_line_is_named_and_the_others_are_submitted(shell, monkeypatch):
    monkeypatch.setattr(module, "BATCH_LINES", 2)
    ff = FlowFabric()

    @ff.handler
    def restock(quantity: int) -> None: ...

    Path("items.jsonl").write_text(f'1\n\n"many"\n"{"x" * PAYLOAD_BYTES_MAX}"\n"{"é" * 600_000}"\n6\n')
    with simulate(ff, url=shell.url) as sim:
        sim.settle()
        code, printed = shell.run("submit", "restock", "--many", "items.jsonl", "--json", url=sim.url)
    assert (code, [json.loads(line).get("line") for line in printed.splitlines()]) == (
        1,
        [None, 3, 4, 5, None],
    )
    *refusals, summary = shell.err.splitlines()
    assert [line.split(": ")[1] for line in refusals] == [
        f"items.jsonl, line {number}" for number in (3, 4, 5)
    ]
    assert summary.startswith("submitted 2 of 5 lines")


def test_a_failing_store_says_which_lines_are_in_doubt(shell, monkeypatch):
    execute_many, batches = Engine.execute_many, []

    async def fail_second(engine, commands):
        batches.append(commands)
        return [errors.StoreUnreachable()] * 2 if len(batches) > 1 else await execute_many(engine, commands)

    monkeypatch.setattr(module, "BATCH_LINES", 2)
    monkeypatch.setattr(Engine, "execute_many", fail_second)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"1\n2\n3\n4\n5\n")))
    code, printed = shell.run("submit", "restock", "--many", "-")
    assert (code, len(printed.split())) == (3, 2)
    assert "lines 3 to 4 may have been submitted, and later lines were not" in shell.err


@pytest.mark.parametrize("text", ['[\n  {"a": 1},\n  {"a": 2}\n]\n', '\n[{"a": 1},\n {"a": 2}]'])
def test_an_array_over_several_lines_is_named_as_the_cause(tmp_path, text):
    (tmp_path / "many").write_text(text)
    with pytest.raises(UsageError, match=r"seems to be one JSON array.*jq -c '\.\[\]'"):
        read(tmp_path / "many")


@pytest.mark.parametrize("text", ["[1]\n[2,\n", '{\n"a": 1}'])
def test_no_array_is_blamed_for_another_broken_line(tmp_path, text):
    (tmp_path / "many").write_text(text)
    with pytest.raises(UsageError, match=r"^(?!.*one JSON array).*Each line must be one whole JSON value"):
        read(tmp_path / "many")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "code", "runs", "note"),
    [
        ("", 0, 0, "items.json is empty"),
        ("\n \n", 0, 0, "items.json is empty, or has only blank lines"),
        ("[1, 2]\n", 0, 1, "items.json has only one line"),
        (json.dumps([1] * PAYLOAD_BYTES_MAX), 1, 0, "items.json has only one line"),
        ("[1, 2]\n[3]\n", 0, 2, None),
        ('{"a": 1}\n', 0, 1, None),
    ],
    ids=["empty", "blank", "array", "large array", "arrays", "object"],
)
def test_an_empty_file_and_an_array_on_one_line_get_a_note(shell, text, code, runs, note):
    Path("items.json").write_text(text)
    exit_code, printed = shell.run("submit", "restock", "--many", "items.json")
    assert (exit_code, len(printed.split())) == (code, runs)
    assert note in shell.err if note else "items.json" not in shell.err
