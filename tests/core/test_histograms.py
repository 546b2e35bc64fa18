"""Histograms of durations."""

from random import Random

from flowfabric.core.histograms import combined, observe, percentile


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
