"""The command line reads typed states, times and numbers as the other interfaces do."""

import pytest

from flowfabric.cli.parser import build_parser
from flowfabric.cli.verbs.lists import filter_of
from flowfabric.contracts.filters import ExecutionFilter, state_condition
from tests.contracts.typed import DURATIONS, REFUSED_TIMES, STATE_NAMES, TIMES

PARSER = build_parser()


def test_every_name_of_a_state_is_a_filter():
    for text, state in STATE_NAMES.items():
        selection = filter_of(PARSER.parse_args(["list", "--state", text]))
        assert selection == ExecutionFilter(**state_condition(state))


def test_since_takes_every_duration_and_time():
    for text in (*DURATIONS, *TIMES):
        assert filter_of(PARSER.parse_args(["list", "--since", text])).since == text


@pytest.mark.parametrize(("text", "advice"), REFUSED_TIMES.items())
def test_an_ambiguous_time_is_refused_with_advice(text, advice, capsys):
    with pytest.raises(SystemExit):
        PARSER.parse_args(["delete", "--since", text])
    assert advice in capsys.readouterr().err


def test_a_date_is_a_day_of_the_schedules_time_zone(shell):
    timing = ("--cron", "30 0 * * *", "--tz", "Europe/Berlin")
    upcoming = shell.out("schedule", "next", *timing[1:], "--after", "2026-12-26", "--count", "1")
    assert upcoming == "2026-12-26T00:30:00+01:00"
    shell.out("schedule", "create", "nightly", "report", *timing)
    assert shell.json("schedule", "backfill", "nightly", "2025-01-01", "2025-01-01T00:00Z")["count"] == 1
