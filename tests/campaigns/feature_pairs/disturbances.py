"""The columns: the disturbances of a run, and the moments at which they strike.

| moment | when |
| --- | --- |
| ``command`` | just before and just after each write of the worker |
| ``call`` | the main handler calls a service in a step |
| ``rest`` | all runs wait |
| ``end`` | the main run has ended |

A plain function acts in the very moment. An async one begins there, and races with the worker.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from flowfabric import errors
from flowfabric.contracts.budgets import UsageHardBreach
from tests.campaigns.feature_pairs.handlers import BUDGET
from tests.campaigns.feature_pairs.ledger import Fork, Life
from tests.campaigns.feature_pairs.trial import ENDED, LIMITS, PHASES
from tests.campaigns.feature_pairs.world import HOUR


@dataclass(frozen=True)
class Disturbance:
    """One column.

    Attributes:
        kinds: the kinds of moment at which it can happen.
        phases: how far the main handler may have got then.
        aim: the phases that the short form chooses from, as far as a feature has moments in them.
        fails_a_step: it makes a step of the main handler raise.
        ends: it ends the run without a result.
        keeps_journal: it replays with the journal, which a rollback of the main handler would forbid.
    """

    name: str
    act: Callable
    kinds: tuple[str, ...]
    phases: tuple[str, ...] = PHASES
    aim: tuple[str, ...] = ("inside",)
    fails_a_step: bool = False
    ends: bool = False
    forks: bool = False
    keeps_journal: bool = False


DISTURBANCES = {}


def disturbance(*kinds, **traits):
    def add(act):
        DISTURBANCES[act.__name__] = Disturbance(act.__name__, act, kinds, **traits)
        return act

    return add


@disturbance("call", aim=("after",), fails_a_step=True)
def retry(trial, moment):
    trial.fail_call(ConnectionError("the service is away"))


@disturbance("command", "rest")
def crash(trial, moment):
    trial.ledger.interrupt()
    trial.sim._kill()


@disturbance("command", "rest", ends=True)
async def cancel(trial, moment):
    await trial.cancel()


@disturbance("call", aim=("inside", "after"), fails_a_step=True, ends=True)
def rollback(trial, moment):
    trial.life.due = "failed"
    trial.refused_steps = moment.steps


@disturbance("call", phases=PHASES[:3], aim=PHASES[:3], forks=True)
def fork(trial, moment):
    """The original is still open: it waits at its gate until the fork has ended."""

    async def submit():
        await trial.lift_measures()
        await trial.read_states()
        original, step = trial.life, moment.steps[-1]
        unfinished = [one for one in trial.ledger.executions.values() if one.state not in ENDED]
        origin = Fork(original, step, trial.first_calls[original, step], unfinished)
        version = trial.version if moment.phase == "before" else original.version  # it copies no entry
        life = Life(f"the fork from {step!r}", version=version, fork=origin)
        trial.parked.append((original, trial.run))
        trial.begin(life)
        trial.run = await trial.run.fork(step)

    trial.at_gate.append(submit)


@disturbance("call", phases=PHASES[:3], aim=("after",), forks=True, ends=True)
def fork_and_cancel_both(trial, moment):
    fork(trial, moment)
    trial.at_gate += [trial.cancel, trial.cancel]


@disturbance("end")
async def replay(trial, moment):
    trial.life.replay = Life("the replay", version=trial.version)
    trial.begin(trial.life.replay)
    await trial.run.replay(keep_journal=False)


@disturbance("call", aim=("inside", "after"), fails_a_step=True, ends=True, keeps_journal=True)
def replay_of_failure(trial, moment):
    rollback(trial, moment)
    trial.at_end.append(_replay_with_journal)


@disturbance("command", "rest", ends=True, keeps_journal=True)
async def replay_of_cancellation(trial, moment):
    trial.at_end.append(_replay_with_journal)
    await trial.cancel(rollback=False)


async def _replay_with_journal(trial):
    life = trial.life
    try:
        await trial.run.replay(keep_journal=True)
    except errors.ReplayNotAllowed as error:
        if not ((life.rolls_back or life.state == "completed") and trial.ledger.main_of(life).registered):
            trial.ledger.complaints.append(f"nothing was rolled back, but the replay is refused: {error}")
    else:
        life.due, life.rolls_back = "completed", True


@disturbance("rest")
async def new_version(trial, moment):
    await trial.deploy(fits=trial.fits)


@disturbance("rest", phases=("gate",))
async def unfit_version(trial, moment):
    await trial.deploy(fits=False)
    trial.take_measure(lambda: trial.deploy(fits=True), holds_back="code that does not fit")


@disturbance("rest")
async def retention(trial, moment):
    canary = await trial.ff.submit("canary", lane="unserved")
    await canary.cancel()
    await trial.sim.advance(12 * HOUR)
    await trial.read_states()
    if await trial.run.state() in ENDED:  # it would be removed, too
        return
    await trial.sim.outage(40 * 24 * HOUR)  # one jump of the clock
    with suppress(errors.ExecutionNotFound):
        trial.ledger.complaints.append(f"retention has left a run that is {await canary.state()}")


@disturbance("command", "rest", aim=("before",))
async def spent_budget(trial, moment):
    budget = trial.ff.budget(BUDGET)
    while True:
        usage = (await budget.status()).usage
        rest = {dimension: limit - usage.get(dimension, 0) for dimension, limit in LIMITS.items()}
        if not isinstance(await budget.report(rest), UsageHardBreach):  # or a handler has spent meanwhile
            break
    trial.ledger.spent_outside = rest
    doubled = {dimension: 2 * limit for dimension, limit in LIMITS.items()}
    trial.take_measure(lambda: budget.change_limits(hard=doubled), holds_back="a spent budget")


@disturbance("command", "rest", aim=("before",))
async def draining_lane(trial, moment):
    await trial.ff.drain_lane("default")
    trial.take_measure(lambda: trial.ff.resume_lane("default"))
