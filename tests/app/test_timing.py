"""The times of cron expressions and periods, above all on the days on which clocks change."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flowfabric import Cron, Every
from flowfabric.core.timetable import SPANS_MAX, has_run, times_not_run, with_run
from flowfabric.errors import InvalidInput

BERLIN, NEW_YORK = "Europe/Berlin", "America/New_York"


@pytest.mark.parametrize(
    ("when", "day", "hours", "in_utc"),
    [
        (Cron("30 2 * * *", tz=BERLIN), "2027-03-28", 12, "01:00"),
        (Cron("30 2 * * *", tz=NEW_YORK), "2027-03-14", 12, "07:00"),
        (Cron("0 2,3 * * *", tz=BERLIN), "2027-03-28", 12, "01:00"),
        (Cron("30 2 * * *", tz=BERLIN), "2027-10-31", 12, "00:30"),
        (Cron("30 1 * * *", tz=NEW_YORK), "2027-11-07", 12, "05:30"),
        (Cron("*/30 * * * *", tz=BERLIN), "2027-10-31", 2, "00:00 00:30 01:00 01:30"),
        (Cron("30 */2 * * *", tz=BERLIN), "2027-03-28", 4, "02:30"),
        (Cron("30 */2 * * *", tz=BERLIN), "2027-10-31", 4, "00:30 01:30 03:30"),
        (Cron("0 0 * * *", tz="America/Santiago"), "2027-09-05", 12, "04:00"),
        (Every(timedelta(days=1)), "2027-03-28", 24, "00:00"),
    ],
    ids=str,
)
def test_a_day_on_which_clocks_change_has_the_same_times_whenever_it_is_asked(when, day, hours, in_utc):
    midnight = datetime.fromisoformat(f"{day}T00:00Z")
    expected = [datetime.fromisoformat(f"{day}T{time}Z") for time in in_utc.split()]
    for minutes in range(0, hours * 60, 10):
        after = midnight + timedelta(minutes=minutes, milliseconds=-1)
        found = [at for at in when.upcoming(5, after=after) if at < midnight + timedelta(hours=hours)]
        assert found == [at for at in expected if at > after]


@pytest.mark.parametrize(
    ("expression", "day"), [("0 0 L feb *", "2028-02-29"), ("0 0 * * FRI#2", "2028-01-14")]
)
def test_an_expression_may_have_names_and_count_days(expression, day):
    [at] = Cron(expression).upcoming(1, after=datetime(2028, 1, 1, tzinfo=UTC))
    assert at.date().isoformat() == day


@pytest.mark.parametrize(
    ("make", "field"),
    [
        (lambda: Cron("* * * * * *"), "cron"),
        (lambda: Cron("61 * * * *"), "cron"),
        (lambda: Cron("0 0 30 2 *"), "cron"),
        (lambda: Cron(""), "cron"),
        (lambda: Cron("* * * * *", tz="Europe"), "tz"),
        (lambda: Cron("* * * * *", tz="Mars/Olympus"), "tz"),
        (lambda: Every(0.5), "period"),
        (lambda: Every(1, overlap="replace"), "overlap"),
        (lambda: Every(1, catch_up=True), "catch_up"),
        (lambda: Every(1, jitter=-1), "jitter"),
        (lambda: Every(1).upcoming(1, after=datetime.fromisoformat("2027-01-01")), "after"),
    ],
)
def test_a_mistake_is_refused_where_it_is_written(make, field):
    with pytest.raises(InvalidInput) as refusal:
        make()
    assert refusal.value.field == field


@given(st.lists(st.integers(0, 12), unique=True))
def test_spans_know_which_times_have_run_in_any_order(seconds):
    timing, spans = Every(1).timing, ()
    for second in seconds:
        spans = with_run(timing, spans, second * 1_000)
    assert list(times_not_run(timing, spans, 2_000, 10_000)) == [
        second * 1_000 for second in range(2, 10) if second not in seconds
    ]
    assert len(spans) == sum(second - 1 not in seconds for second in seconds)


def test_too_many_spans_forget_short_gaps_and_no_run():
    timing, spans, times = Every(1).timing, (), [0, *range(50_000, 600_000, 2_000)]
    for at in times:
        spans = with_run(timing, spans, at)
    assert len(spans) == SPANS_MAX
    assert all(has_run(spans, at) for at in times)
    assert not has_run(spans, 20_000)
