"""A page stays in proportion to the values that it shows, however deeply they are nested."""

import json

import pytest

from flowfabric import Task
from flowfabric.server.ui import formats, inbox
from tests.server.links import PUBLIC, held
from tests.server.shop import address_of
from tests.server.ui.html_forms import open_form
from tests.support.json_numbers import NUMBERS, OUT_OF_RANGE

TEXT = "[" * 100 + ",".join("1" * 5_000) + "]" * 100
DEEP = json.loads(TEXT)


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def links(ff, monkeypatch):
    monkeypatch.setenv("FF_PUBLIC_URL", PUBLIC)
    links = []

    def store(rows: list): ...

    @ff.handler
    async def ask(task: Task):
        call = {"rows": DEEP}
        await task.approve_call(
            store, call, of=["ada"], editable=True, notify=lambda one: links.append(one.link)
        )

    return links


def test_a_deep_payload_is_shown_whole_without_indentation():
    assert formats.payload(TEXT.encode()) == TEXT


@pytest.mark.parametrize("value", [NUMBERS, OUT_OF_RANGE], ids=len)
def test_payloads_and_answers_are_shown_with_their_digits(value):
    assert "".join(formats.payload(value.encode()).split()) == value
    assert formats.remarks(f'{{"approved":true,"amounts":{value}}}') == f"amounts {value}"


async def test_the_replay_dialog_shows_a_deep_input_without_indentation(client, ff, sim):
    run = await ff.submit("parse", DEEP)
    await run.cancel()
    assert (await open_form(client, f"{address_of(run)}/replay")).values["input"] == TEXT


async def test_the_forms_of_an_approval_show_deep_arguments_without_indentation(links, client, ff, sim):
    run = await ff.submit("ask")
    await sim.settle()
    for address in ("/ui/inbox", address_of(run)):
        assert (await open_form(client, address)).values["answer.arguments.rows"] == TEXT
    assert (await client.post("/w/question", json=held(links[0]))).json()["fields"][0]["default"] == TEXT


async def test_long_arguments_shorten_the_page_of_the_inbox(links, client, ff, sim, monkeypatch):
    monkeypatch.setattr(inbox, "ARGUMENTS_CHARS_SHOWN", 25_000)
    for _ in range(3):
        await ff.submit("ask")
    await sim.settle()
    page = (await client.get("/ui/inbox")).text
    assert (page.count(TEXT), "/ui/inbox?cursor=" in page) == (2, True)
