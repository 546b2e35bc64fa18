"""Typed durations, times and states mean what the person meant, or are refused."""

import pytest

from flowfabric.client.bulk import execution_filter
from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.contracts.filters import parse_since, parse_state, state_condition
from flowfabric.contracts.states import PublicState, state_word
from flowfabric.contracts.words import unknown_words_kept
from flowfabric.errors import InvalidInput
from flowfabric.server.ui.formats import look
from tests.contracts.typed import DURATIONS, REFUSED_TIMES, STATE_NAMES, TIMES

NOW = 1_800_000_000_000


def test_durations_and_times_are_read():
    assert {text: parse_duration_ms(text) for text in DURATIONS} == DURATIONS
    assert {text: NOW - parse_since(text, NOW) for text in DURATIONS} == DURATIONS
    assert {text: parse_since(text, NOW) for text in TIMES} == TIMES


@pytest.mark.parametrize(("text", "advice"), REFUSED_TIMES.items())
def test_an_ambiguous_time_is_refused_with_advice(text, advice):
    with pytest.raises(InvalidInput, match=advice):
        parse_since(text, NOW)


def test_a_number_that_is_not_text_is_milliseconds():
    assert (parse_since(7, NOW), parse_since("0", NOW)) == (7, 0)


def test_an_endless_duration_is_refused():
    with pytest.raises(ValueError, match="not a duration"):
        parse_duration_ms("9" * 400 + "d")


def test_every_name_of_a_state_is_read_also_in_python():
    assert {text: parse_state(text) for text in STATE_NAMES} == STATE_NAMES
    for text in STATE_NAMES:
        [(field, value)] = state_condition(text).items()
        assert getattr(execution_filter(state=text, tags=None, since=None), field) == value


def test_the_page_and_the_command_line_have_the_same_word_for_a_state():
    assert [state_word(state) for state in PublicState] == [look(state).word for state in PublicState]


def test_an_unknown_state_is_refused_with_the_known_ones():
    with pytest.raises(InvalidInput, match=r"waiting for others, running, .*, but got 'asleep'"):
        parse_state("asleep")


def test_the_state_of_a_newer_server_is_not_taken_for_a_known_one():
    with unknown_words_kept():
        assert PublicState("running") is not PublicState.ACTIVE


@pytest.mark.parametrize(
    ("text", "same"),
    [
        (" 1h ", "1h"),
        ("5m ago", "5m"),
        ("2027-01-05 14:30 UTC", "2027-01-05T14:30Z"),
        ("2027-01-05 14:30:07 UTC+1", "2027-01-05T13:30:07Z"),
        ("2027-01-05 14:30:07.250 UTC-3:30", "2027-01-05T18:00:07.250Z"),
        ("2027-01-05 14:30:07.250+05:30\n", "2027-01-05T09:00:07.250Z"),
    ],
)
def test_a_time_is_read_as_the_page_writes_it(text, same):
    assert parse_since(text, NOW) == parse_since(same, NOW)
