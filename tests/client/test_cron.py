"""The times of cron expressions and periods, above all on the days on which clocks change."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flowfabric import Cron, Every
from flowfabric.core.cron import SPANS_MAX, has_run, times_not_run, with_run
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


@pytest.mark.central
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


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        *((zone, day) for zone in ("Australia/Lord_Howe",) for day in ("2027-04-03", "2027-10-02")),
        *((zone, day) for zone in ("Pacific/Chatham",) for day in ("2027-04-03", "2027-09-25")),
    ],
)
@pytest.mark.parametrize("hours", [range(24), (1,), (2,), (3,), (4, 9)], ids=str)
def test_no_time_is_lost_where_clocks_change_off_the_hour(zone, day, hours):
    when = Cron(f"*/15 {','.join(map(str, hours))} * * *", tz=zone)
    start = datetime.fromisoformat(f"{day}T10:00Z")
    instants = [start + timedelta(minutes=15 * step) for step in range(4 * 60)]
    expected = [at for at in instants if at.astimezone(ZoneInfo(zone)).hour in hours]
    for after in instants[:32]:
        assert when.upcoming(4, after=after) == [at for at in expected if at > after][:4]


@pytest.mark.parametrize(
    ("expression", "same"),
    [
        ("@daily", "0 0 * * *"),
        ("@Hourly", "0 * * * *"),
        ("@weekly", "0 0 * * SUN"),
        ("0 8 * * SAT-SUN", "0 8 * * 6,7"),
        ("0 8 * * fri-1,WED", "0 8 * * 5,6,0,1,3"),
        ("0 8 * * FRI-TUE/2", "0 8 * * 5,0,2"),
    ],
)
def test_macros_and_ranges_past_sunday_are_accepted(expression, same):
    after = datetime(2027, 10, 28, tzinfo=UTC)
    assert Cron(expression, tz=BERLIN).upcoming(9, after=after) == Cron(same, tz=BERLIN).upcoming(
        9, after=after
    )


def test_a_step_that_is_larger_than_its_field_is_warned_of():
    Cron("*/60 */24 * * *")
    with pytest.warns(UserWarning, match="60 values of the minute field") as caught:
        Cron("*/90 * * * *")
    assert caught[0].filename == __file__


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


def test_omitted_options_have_their_earlier_defaults():
    options = {"overlap": "skip", "catch_up": "latest", "jitter": 0}
    assert Cron("0 6 * * *").timing == Cron("0 6 * * *", tz="UTC", **options).timing
    assert Every(60).timing == Every(60, **options).timing


def test_equal_timings_are_equal_and_have_one_hash():
    timings = {Every(3_600), Every(timedelta(hours=1)), Cron("0 2 * * *"), Cron("0 2 * * *", tz=BERLIN)}
    assert len(timings) == 3
    assert Cron("0 2 * * *") != "0 2 * * *"


async def test_a_bare_expression_is_refused_with_the_right_spelling(ff, sim):
    with pytest.raises(InvalidInput, match=r'Cron\("30 2'):
        await ff.create_schedule("nightly", "0 2 * * *", "sweep")
    assert await ff.schedules() == []
