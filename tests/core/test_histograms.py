"""Histograms of durations."""

from random import Random

import pytest

from flowfabric.core.histograms import combined, observe, packed, percentile


def histogram_of(durations):
    histogram = []
    for duration in durations:
        observe(histogram, duration)
    return histogram


def test_a_duration_of_any_size_is_reported_within_an_eighth():
    for duration in [*range(300), *(2**power + step for power in range(8, 45) for step in (-1, 0, 1))]:
        assert abs(percentile(histogram_of([duration]), 50) - duration) <= duration / 8


def test_percentiles_of_combined_histograms_are_near_the_exact_ones():
    random = Random(1)
    durations = [int(random.lognormvariate(6, 2)) for _ in range(1_000)]
    histogram = combined([histogram_of(durations[:10]), [], histogram_of(durations[10:])])
    for percent in (50, 95):
        exact = sorted(durations)[10 * percent - 1]
        assert abs(percentile(histogram, percent) - exact) <= exact / 8


def test_an_empty_histogram_has_no_percentile():
    assert percentile(combined([[], []]), 50) is None


@pytest.mark.parametrize("largest", [0, 255, 256, 2**16 - 1, 2**16, 2**32 - 1, 2**32])
@pytest.mark.parametrize("number", [1, 256, 257, 600])
def test_no_sum_of_packed_histograms_overflows(largest, number):
    assert combined([packed([largest] * 3)] * number) == [largest * number] * 3


def test_packed_and_plain_histograms_of_any_length_add_up_exactly():
    random = Random(1)
    for _ in range(200):
        plain = [
            [random.getrandbits(bits) for _ in range(random.randrange(6))]
            for bits in random.choices((1, 8, 16, 32, 40), k=random.randrange(8))
        ]
        assert combined(packed(one) if random.random() < 0.8 else one for one in plain) == combined(plain)
