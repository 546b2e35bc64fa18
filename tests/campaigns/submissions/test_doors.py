"""A run has the right input and options, whichever way it got them. The long form tries many more cases."""

import pytest

from flowfabric.contracts.options import OPTION_NAMES
from tests.campaigns.submissions.cases import DOORS, DRAWS, INTERFACES, generate
from tests.campaigns.submissions.lock_trial import LockTrial
from tests.campaigns.submissions.trial import Trial
from tests.support.simulations import on

pytestmark = pytest.mark.exhaustive


def test_every_option_is_drawn():
    assert DRAWS.keys() == OPTION_NAMES


@pytest.mark.parametrize("number", range(2 * len(DOORS) * len(INTERFACES)))
async def test_a_run_has_what_its_door_gives_it(number):
    case = generate(1, number)
    assert await Trial(case).play() == [], str(case)


async def test_a_parent_fails_if_its_corrected_child_loses_the_lock_whose_state_it_has_read():
    case = generate(877105, 633)
    assert (case.door, case.reads_state, case.declared["lock"]) == ("parent", True, None)
    assert ["lock" in options for options in case.children] == [True, False]
    assert await Trial(case).play() == [], str(case)


@on("sqlite", "postgres", "valkey", "cluster")
@pytest.mark.parametrize("number", range(0, 60, 6))
async def test_a_run_has_what_its_door_gives_it_on_every_store(sim_backend, sim_url, number):
    case = generate(sim_backend, number)
    assert await Trial(case).play(sim_url) == [], str(case)


@on("memory", "sqlite", "postgres", "valkey", "cluster")
@pytest.mark.parametrize("number", range(12))
async def test_submissions_under_one_lock_follow_the_model(sim_backend, sim_url, number):
    trial = LockTrial(sim_backend, number)
    assert await trial.play(sim_url) == [], str(trial)
