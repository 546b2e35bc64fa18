"""Generated handlers behave the same when they run again. The long form runs many more."""

import dataclasses

import pytest

from tests.campaigns.reruns.cleanups import CleanupTrial
from tests.campaigns.reruns.debugged import DebuggedTrial
from tests.campaigns.reruns.programs import generate
from tests.campaigns.reruns.sagas import SagaTrial
from tests.campaigns.reruns.trial import Trial
from tests.support.caches import CACHE_MODES
from tests.support.simulations import dealt

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.realtime,
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]


@pytest.mark.parametrize("number", range(120))
async def test_a_handler_sees_the_same_in_every_run(number):
    program = generate(1, number)
    assert await Trial(program).play() == [], str(program)


@pytest.mark.parametrize("number", range(40))
async def test_a_resident_or_evicted_handler_sees_the_same_in_every_run(number):
    program = generate(2, number)
    assert await Trial(program, ("on", "on", "evicting")[number % 3]).play() == [], str(program)


@dealt("number", range(4), in_memory=False)
async def test_a_handler_sees_the_same_in_every_run_on_every_store(sim_backend, sim_url, number):
    program = generate(sim_backend, number)
    assert await Trial(program, CACHE_MODES[number % 3]).play(sim_url) == [], str(program)


@pytest.mark.parametrize("number", range(24))
async def test_debug_ends_as_the_run_did(number):
    program = generate(3, number)
    assert await DebuggedTrial(program).play() == [], str(program)


@pytest.mark.parametrize(("seed", "number"), [*((4, n) for n in range(24)), (624658, 308)])
async def test_a_rollback_undoes_every_step_with_undo_and_a_completion_the_cancelled_ones(seed, number):
    program = generate(seed, number)
    assert await SagaTrial(program).play() == [], str(program)


@pytest.mark.parametrize(
    ("seed", "number"), [*((5, n) for n in range(24)), (210831, 581), (210831, 613), (774004, 21)]
)
async def test_a_cancellation_runs_each_finally_block_once(seed, number):
    trial = CleanupTrial(generate(seed, number), place=None if seed == 5 else "alone")
    assert await trial.play() == [], str(trial)


TIMEOUT_AFTER_A_FAILED_GROUP = """
async def fail():
    raise ValueError
@watched
async def n1(at):
    try:
        async with asyncio.timeout(0.05):
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            except* ValueError:
                pass
            await asyncio.Event().wait()
    except TimeoutError:
        return 'late'
main = n1
"""


async def test_a_timeout_after_a_failed_task_group_is_compared_on_every_python():
    program = dataclasses.replace(generate(1, 0), source=TIMEOUT_AFTER_A_FAILED_GROUP, timed=frozenset())
    trial = Trial(program)
    assert (await trial.play(), trial.values[". n1"]) == ([], "'late'")
