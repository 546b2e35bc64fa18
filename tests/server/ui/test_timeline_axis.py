"""The time axis is proportional, apart from a few long waits."""

import random
from itertools import combinations, pairwise

import pytest

from flowfabric.contracts.durations import parse_duration_ms
from flowfabric.core.instants import shown_duration
from flowfabric.server.ui.timeline.axis import BREAKS_MAX, LABEL_GAPS, Axis
from flowfabric.server.ui.timeline.page import offset_text
from flowfabric.server.ui.timeline.spans import Activity, Span

MINUTE, DAY = 60_000, 86_400_000


def in_series(*lengths):
    """Lay out spans one after another. A negative length is a wait."""
    spans, at = [], 0
    for length in lengths:
        spans.append(Span(at, at + abs(length), Activity.WAIT if length < 0 else Activity.WORK))
        at += abs(length)
    return Axis(0, 0, at, spans), spans


def width(axis, span):
    return axis.position(span.end) - axis.position(span.start)


def test_a_step_of_a_millisecond_is_thin_beside_a_wait_of_five_minutes():
    axis, (step, wait) = in_series(1, -5 * MINUTE)
    assert (width(axis, step) < 1, width(axis, wait) > 99) == (True, True)
    assert [cut.length_ms for cut in axis.breaks] == [5 * MINUTE]


@pytest.mark.parametrize(
    "lengths", [(200, -20, 300), (5, 10 * MINUTE), (MINUTE, -2 * MINUTE), (5, -DAY) * (BREAKS_MAX + 1)]
)
def test_short_waits_long_steps_and_many_equal_waits_are_not_cut(lengths):
    assert in_series(*lengths)[0].breaks == []


def test_a_wait_is_not_cut_while_another_branch_works():
    spans = [Span(0, DAY, Activity.WAIT), Span(0, DAY, Activity.WORK), Span(DAY, DAY + 5, Activity.WORK)]
    assert Axis(0, 0, DAY + 5, spans).breaks == []


@pytest.mark.slow
def test_no_span_is_wider_than_a_longer_one_and_labels_keep_their_distance():
    chance = random.Random(1)
    for _ in range(300):
        lengths = [
            chance.choice((1, -1)) * int(10 ** chance.uniform(0, 9)) for _ in range(chance.randint(1, 9))
        ]
        axis, spans = in_series(*lengths)
        assert axis.position(axis.end) == pytest.approx(100, abs=0.01)
        for shorter, longer in combinations(sorted(spans, key=lambda span: span.end - span.start), 2):
            assert width(axis, shorter) <= width(axis, longer) + 0.01, lengths
        lefts = [tick.left for tick in axis.ticks()]
        assert all(right - left >= LABEL_GAPS[0] for left, right in pairwise(lefts)), lengths


@pytest.mark.parametrize(
    ("length_ms", "text"),
    [
        (999, "999ms"),
        (59_949, "59.9s"),
        (60_000, "1m"),
        (3_599_700, "1h"),
        (DAY - 1, "1d"),
        (1_500 * DAY, "1500d"),
    ],
)
def test_a_length_is_rounded_into_the_next_unit(length_ms, text):
    assert shown_duration(length_ms) == text


@pytest.mark.parametrize("offset_ms", [0, 999, 1_000, 1_234, 59_999, 60_001, DAY - 1, 400 * DAY + 7])
def test_an_offset_in_a_link_is_read_back_exactly(offset_ms):
    assert parse_duration_ms(offset_text(offset_ms)) == offset_ms
