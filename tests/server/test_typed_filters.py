"""The web page and the HTTP API read typed states and times as the command line does."""

import html

import pytest

from tests.contracts.typed import DURATIONS, REFUSED_TIMES, STATE_NAMES, TIMES

LISTS = ["/v1/view/executions", "/ui/executions"]


@pytest.mark.parametrize("path", LISTS)
async def test_every_name_of_a_state_selects_that_state(client, path):
    await client.post("/v1/runs", json={"kind": "mail", "input": "the waiting one"})
    for text, state in STATE_NAMES.items():
        response = await client.get(path, params={"state": text})
        is_listed = "the waiting one" in response.text
        assert (response.status_code, is_listed) == (200, state in ("waiting", "open")), text


async def test_a_bulk_filter_takes_the_pages_word_for_a_state(client):
    started = await client.post("/v1/bulk", json={"act": "cancel", "filter": {"state": "running"}})
    assert started.json()["filter"] == {"state": "active"}


@pytest.mark.parametrize("path", [*LISTS, "/v1/view/kinds", "/v1/view/reasons", "/ui/kinds", "/ui/"])
async def test_since_takes_durations_and_times_and_refuses_ambiguous_ones(client, path):
    for text in (*DURATIONS, *TIMES):
        assert (await client.get(path, params={"since": text})).status_code == 200, text
    for text, advice in REFUSED_TIMES.items():
        response = await client.get(path, params={"since": text})
        assert (response.status_code, advice in html.unescape(response.text)) == (400, True), text
