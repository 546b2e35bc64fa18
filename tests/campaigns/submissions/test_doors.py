"""A run has the right input and options, whichever way it got them. The long form tries many more cases."""

import pytest

from flowfabric.contracts import ExecutionPolicy, RetryPolicy
from flowfabric.contracts.options import OPTION_NAMES
from tests.campaigns.submissions.cases import DAY, DOORS, DRAWS, INTERFACES, Call, Case, Submission, generate
from tests.campaigns.submissions.lock_trial import LockTrial
from tests.campaigns.submissions.trial import Trial
from tests.support.simulations import dealt

pytestmark = pytest.mark.exhaustive


def test_every_option_is_drawn():
    assert DRAWS.keys() == OPTION_NAMES


@pytest.mark.parametrize("number", range(2 * len(DOORS) * len(INTERFACES)))
async def test_a_run_has_what_its_door_gives_it(number):
    case = generate(1, number)
    assert await Trial(case).play() == [], str(case)


async def test_a_parent_fails_if_its_corrected_child_loses_the_lock_whose_state_it_has_read():
    policy = ExecutionPolicy(retry_policy=RetryPolicy(max_retries=5))
    with_lock = {
        "lock": "given/1",
        "delay": 30,
        "tags": {"team.name": "media"},
        "budgets": ["yearly"],
        "limits": {"tokens": 200},
    }
    without_lock = {"priority": 3, "deadline": 2 * DAY, "policy": policy, "limits": {"tokens": 100}}
    case = Case(
        name="a corrected child without its lock",
        door="parent",
        is_encrypted=True,
        shape="several",
        declared={"lock": None},
        reads_state=True,
        is_deployed=True,
        submissions=[Submission("cli schedule", Call("first", 100, dry_run=True), {})],
        correction=Submission("http", Call("second", 200, dry_run=True), {"keep_journal": True}),
        children=(with_lock, without_lock),
    )
    assert await Trial(case).play() == [], str(case)


@dealt("number", range(0, 60, 5), in_memory=False)
async def test_a_run_has_what_its_door_gives_it_on_every_store(sim_backend, sim_url, number):
    case = generate(sim_backend, number)
    assert await Trial(case).play(sim_url) == [], str(case)


@dealt("number", range(12))
async def test_submissions_under_one_lock_follow_the_model(sim_backend, sim_url, number):
    trial = LockTrial(sim_backend, number)
    assert await trial.play(sim_url) == [], str(trial)
