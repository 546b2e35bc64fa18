"""Selecting runs with ``until`` and ``contains``."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.codec import Encrypt, Offload
from flowfabric.contracts import ExecutionFilter, ListExecutionSummariesArgs
from flowfabric.core.payloads.payload_text import folded, searched_text
from flowfabric.engine.operations import lists, text_search
from flowfabric.sync import FlowFabric as SyncFlowFabric
from flowfabric.util.json_text import indented
from tests.support.simulations import START, everywhere, on


async def echo(value):
    return value


async def ids(runs):
    return [run.execution_id async for run in runs]


async def pages(ff, limit=50, **conditions):
    found, cursor = [], None
    while cursor or not found:
        listing = ListExecutionSummariesArgs(filter=ExecutionFilter(**conditions), cursor=cursor, limit=limit)
        found.append(await ff.engine.execute(listing))
        cursor = found[-1].next_cursor
    return found


@everywhere
async def test_until_and_since_divide_the_runs_of_every_index(ff, sim):
    @ff.handler
    async def mail(number: int):
        raise OSError("down")

    early = await ff.submit(mail, 1, tags={"to": "ada"}, idempotency_key="a")
    late = await ff.submit(mail, 2, tags={"to": "ada"}, idempotency_key="b", delay=60)
    await late.wait()
    cut = datetime.fromtimestamp((await late.view()).completed_at / 1_000, UTC)
    for others in (
        {},
        {"kind": "mail"},
        {"tags": {"to": "ada"}},
        {"reason": "down"},
        {"lane": "default"},
        {"since": START},
    ):
        for state in (None, "failed"):
            assert await ids(ff.runs(until=cut, state=state, **others)) == [early.execution_id]
            assert await ff.runs(until=cut, state=state, **others).count() == 1
            assert await ff.runs(until=cut + timedelta(milliseconds=1), state=state, **others).count() == 2
    assert await ids(ff.runs(since=cut)) == [late.execution_id]
    assert [await ff.runs(until=cut, idempotency_key=key).count() for key in "ab"] == [1, 0]
    assert [len((await pages(ff, until=at))[0].executions) for at in (0, 2**53 - 1)] == [0, 2]
    assert await ff.runs(until=cut, state="failed").replay() == 1
    assert [(await run.view()).generation for run in (early, late)] == [1, 0]


@everywhere
async def test_a_text_is_found_in_inputs_and_results(ff, sim):
    ff.handler(echo)

    @ff.handler
    async def address(name: str):
        return f"{name}@example.org"

    runs = [
        await ff.submit("echo", {"to": "x" * 600 + "ADA@example.org"}, delay=600),
        await ff.submit("echo", b"\xff ada@example.org"),
        await ff.submit(address, "ada"),
    ]
    await ff.submit(address, "bo")
    await sim.advance(1)
    assert set(await ids(ff.runs(contains="Ada@Example"))) == {run.execution_id for run in runs}
    assert await ids(ff.runs(contains="Ada@Example", state="delayed")) == [runs[0].execution_id]


async def test_until_skips_later_runs_unread_and_compares_an_open_runs_submission(ff, sim, monkeypatch):
    ff.handler(echo)
    old = await ff.submit("echo", 0, delay=600)
    await sim.advance(60)
    await ff.submit_many("echo", range(9), delay=600)
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 2)
    assert [len(page.executions) for page in await pages(ff, limit=1, until="30s")] == [1]
    assert await ff.runs(until=30).cancel() == 1
    assert await old.state() == "cancelled"


@pytest.mark.parametrize("is_ascii", [True, False])
def test_case_escapes_and_the_composition_of_accents_do_not_matter(is_ascii):
    value = ['Zoë "Z" Straße', "C:\\new\\", "a\nb", "ΟΔΟΣ 😀", 4711]
    text = searched_text(json.dumps(value, ensure_ascii=is_ascii).encode(), "json")
    for part in ('ZOE\u0308 "z" STRASSE', "c:\\NEW\\", "a\nb", "οδος 😀", "4711"):
        assert folded(part) in text
    for part in ("u00eb", "nb", "zoe", "\\\\"):
        assert folded(part) not in text
    assert searched_text(b"a\\nb", "bytes") == "a\\nb"


@pytest.mark.parametrize("codec", [None, Encrypt({"one": bytes(32)})])
async def test_a_piece_of_json_is_found_as_it_is_displayed(simulating, codec):
    value = {"to": "Lovelace, Zoë", "ids": [1, 2], "note": 'say "hi"\nin C:\\new'}
    page = indented(json.dumps(value))
    ff = FlowFabric("memory://", codec=codec)
    async with simulating(ff):
        run = await ff.submit("echo", value)
        await ff.submit("echo", {"to": "bo"})
        pieces = ('"to": "Lovelace, Z', "[ 1, 2 ]", r"say \"hi\"\nin", r"C:\\new", r"C:\new", r"\n")
        for piece in (page, page.replace("\n", " "), *pieces):
            assert await ids(ff.runs(contains=piece)) == [run.execution_id], piece
        for piece in ("love lace", '"b o"', '"to": "Zoë', r"\t"):
            assert await ids(ff.runs(contains=piece)) == [], piece


@everywhere
async def test_a_request_stops_at_each_bound_and_its_cursor_misses_nothing(ff, sim, monkeypatch):
    ff.handler(echo)
    runs = await ff.submit_many("echo", ["x" * 1_000] * 7, delay=1)
    await sim.advance(2)
    assert [page.searched for page in await pages(ff, limit=4, contains="x")] == [4, 3]
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 3)
    found = await pages(ff, contains="y")
    assert [(page.searched, bool(page.looked_back_to)) for page in found] == [
        (3, True),
        (3, True),
        (1, False),
    ]
    monkeypatch.setattr(text_search, "BYTES_PER_CALL", 3_000)
    load, loaded = text_search.load_records, []
    monkeypatch.setattr(
        text_search, "load_records", lambda store, keys: loaded.extend(keys) or load(store, keys)
    )
    assert [page.searched for page in await pages(ff, contains="y")] == [2, 2, 2, 1]
    assert len(loaded) == 14
    assert sorted(await ids(ff.runs(contains="x", since=START))) == sorted(run.execution_id for run in runs)


@on("memory", "http")
async def test_an_app_searches_with_its_codecs_also_in_a_handler(simulating, tmp_path, caplog):
    ff = FlowFabric("memory://", codec=[Encrypt({"one": bytes(32)}), Offload(tmp_path, above=2_000)])
    ff.handler(echo)

    @ff.handler
    async def find(task: Task):
        found = await ids(ff.runs(contains="ADA@"))
        await task.sleep(600)
        return found

    async with simulating(ff) as sim:
        small, large, _ = await ff.submit_many("echo", ["ada@", "ada@" * 1_000, "bo@"])
        await sim.advance(1)
        [page] = await pages(ff, contains="encrypt")
        assert (page.executions, len(page.unreadable)) == ((), 3)
        assert set(await (await ff.submit(find)).result()) == {small.execution_id, large.execution_id}
        assert "could not be searched" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, Encrypt({"other": b"k" * 32})])
def test_a_sync_app_without_the_key_says_what_it_could_not_read(tmp_path, caplog, codec):
    url = f"sqlite:///{tmp_path}/work.db"
    with SyncFlowFabric(url, codec=Encrypt({"one": bytes(32)})) as ff:
        hidden = ff.submit("echo", "ada@")
    with SyncFlowFabric(url, codec=codec) as ff:
        own = ff.submit("echo", "ada@")
        assert [run.execution_id for run in ff.runs(contains="ada@")] == [own.execution_id]
        assert ff.runs(until=600).count() == 0
        with pytest.raises(errors.InvalidInput, match="Only lists and exports"):
            ff.runs(contains="ada@").cancel()
    assert hidden.execution_id in caplog.text
    assert "ada@" not in caplog.text


@pytest.mark.parametrize("text", ["ada@" * 50_000, "ada@\0", "", " "], ids=["long", "nul", "empty", "blank"])
def test_an_invalid_text_is_refused_but_not_repeated(ff, text):
    with pytest.raises(errors.InvalidInput, match="contains") as refusal:
        ff.runs(contains=text)
    assert "ada@" not in f"{refusal.value} {refusal.value.details}"
