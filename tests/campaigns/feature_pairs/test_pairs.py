"""Each feature meets the disturbances at one seeded moment. The long form plays every moment and store."""

import random

import pytest

from tests.campaigns.feature_pairs.cases import ROWS, Series
from tests.campaigns.feature_pairs.disturbances import DISTURBANCES
from tests.campaigns.feature_pairs.features import FEATURES

pytestmark = [pytest.mark.exhaustive, pytest.mark.slow]

ALTERNATIVES = [
    ("replay_of_failure", "replay_of_cancellation"),
    ("fork", "fork", "fork_and_cancel_both"),
    ("new_version", "unfit_version", "new_version"),
]
"""Disturbances that are much alike, with which the features take turns."""


def disturbances_for(feature, style):
    """Two rows stand for plain handlers, and meet all disturbances. The others meet one in that style."""
    names, turn = list(DISTURBANCES), list(FEATURES).index(feature)
    if style == "plain":
        return names if feature in ("step", "threads") else [names[turn % len(names)]]
    others = [name for name in names if not any(name in alike for alike in ALTERNATIVES)]
    return others + [alike[turn % len(alike)] for alike in ALTERNATIVES]


@pytest.mark.parametrize(("feature", "style"), ROWS)
async def test_a_feature_withstands_the_disturbances(feature, style, caplog):
    caplog.set_level("CRITICAL", "flowfabric")  # the failures are wanted, and their tracebacks take time
    series, names = Series(), disturbances_for(feature, style)
    for name in names:

        def choose(moments, name=name):
            aimed = [moment for moment in moments if moment.phase in DISTURBANCES[name].aim]
            later = [moment for moment in moments if moment.phase in ("after", "gate")]
            return [random.Random(f"{feature} {name}").choice(aimed or later or moments)]

        await series.pair(feature, style, name, choose)
    assert not series.faults, "\n".join(series.faults)
    assert (series.played, series.unreached) == (1 + len(names), [])


@pytest.mark.parametrize("feature", [feature for feature, style in ROWS if style == "async"])
async def test_a_feature_withstands_a_disturbance_in_a_resident_handler(feature, caplog):
    caplog.set_level("CRITICAL", "flowfabric")
    series, dice = Series(cache="on"), random.Random(feature)
    await series.pair(
        feature, "async", dice.choice(list(DISTURBANCES)), lambda moments: [dice.choice(moments)]
    )
    assert not series.faults, "\n".join(series.faults)
    assert series.played == 2


async def test_a_block_that_is_cancelled_before_its_step_is_not_charged_again_by_the_rollback(caplog):
    caplog.set_level("CRITICAL", "flowfabric")
    series = Series()
    await series.pair("reservation_around_step", "async", "cancel", lambda moments: moments[:10])
    assert not series.faults, "\n".join(series.faults)
