"""Cases: which features meet which disturbances, at which moments."""

import asyncio
import logging
import random
import traceback
from dataclasses import dataclass, replace

from flowfabric.testing import Simulation
from tests.campaigns.feature_pairs.disturbances import DISTURBANCES
from tests.campaigns.feature_pairs.features import FEATURES
from tests.campaigns.feature_pairs.judge import judge
from tests.campaigns.feature_pairs.trial import Trial
from tests.support.simulations import HttpSimulation

STUCK_S = 60
ROWS = [(feature.name, style) for feature in FEATURES.values() for style in feature.styles]


@dataclass(frozen=True)
class Case:
    """Features in one handler, and disturbances with their moments."""

    features: tuple
    style: str
    disturbances: tuple = ()

    def __str__(self):
        hits = "; ".join(f"{one.name} at {moment}" for one, moment in self.disturbances) or "undisturbed"
        return f"{' + '.join(one.name for one in self.features)} ({self.style}): {hits}"

    def disturbed(self, disturbance, moment):
        return replace(self, disturbances=(*self.disturbances, (disturbance, moment)))


class Series:
    """Trials on one store, with their faults.

    Attributes:
        faults: one text for each case that has any.
        unreached: the cases in which the moment of a disturbance never came, since the order has varied.
    """

    def __init__(self, store="memory", url="memory://", cache="off"):
        self.played, self.faults, self.unreached = 0, [], []
        self._store, self._url, self._cache = store, url, cache
        self._undisturbed = {}

    async def pair(self, feature, style, disturbance, choose):
        """Play a pair at the moments that ``choose`` picks from the list of all that make sense."""
        if trial := await self.undisturbed([feature], style):
            for moment in choose(moments_for(DISTURBANCES[disturbance], trial)):
                await self.play(trial.case.disturbed(DISTURBANCES[disturbance], moment))

    async def combination(self, dice):
        """Play two features with one disturbance, and then with a second one after it."""
        style = dice.choice(["async", "async", "plain"])
        trial = await self.undisturbed(dice.sample([name for name, one in ROWS if one == style], 2), style)
        for _ in range(2):
            if trial is None or trial.pending:
                return
            options = [(one, moments_for(one, trial)) for one in DISTURBANCES.values()]
            if options := [(one, moments) for one, moments in options if moments]:
                disturbance, moments = dice.choice(options)
                kind = dice.choice(
                    sorted({moment.kind for moment in moments})
                )  # commands are the most by far
                moment = dice.choice([moment for moment in moments if moment.kind == kind])
                trial = await self.play(trial.case.disturbed(disturbance, moment))

    async def undisturbed(self, names, style):
        case = Case(tuple(FEATURES[name] for name in names), style)
        if case not in self._undisturbed:
            self._undisturbed[case] = await self.play(case)
        return self._undisturbed[case]

    async def play(self, case):
        """Play and judge a case. Returns its trial, unless it has faults."""
        self.played += 1
        trial = Trial(case)
        try:
            async with asyncio.timeout(STUCK_S):
                await trial.play(
                    self._url, HttpSimulation if self._store == "http" else Simulation, self._cache
                )
            usual = self._undisturbed.get(replace(case, disturbances=()), trial)
            faults = judge(trial.ledger, usual.ledger)
        except Exception:  # noqa: BLE001 - it is reported with its case
            faults = [traceback.format_exc()]
        if faults:
            self.faults.append("\n    ".join([f"{case}, on {self._store}", *faults]))
        elif trial.pending:
            self.unreached.append(str(case))
        return None if faults else trial


def play_batch(given, store, url, rows, numbers):
    """Each batch has a process of its own, for crashed handlers stay in memory with their threads."""
    logging.disable()
    series = Series(store, url, given.cache)
    for feature, style in rows:
        for disturbance in given.disturbance:
            dice = random.Random(f"{given.seed} {store} {feature} {style} {disturbance}")
            is_exhaustive = given.every_moment or (
                store == "memory" and (style == "async" or disturbance == "crash")
            )
            choose = list if is_exhaustive else lambda moments, dice=dice: [dice.choice(moments)]
            asyncio.run(series.pair(feature, style, disturbance, choose))
    for number in numbers:
        asyncio.run(series.combination(random.Random(f"{given.seed} {store} {number}")))
    return series.played, len(series.unreached), series.faults


def moments_for(disturbance, trial):
    """The moments of a trial at which a disturbance makes sense, after those that it has had already."""
    features, moments = trial.case.features, trial.moments
    for earlier, at in trial.case.disturbances:
        # Only the first of two endings would act, and a fork of a fork adds nothing to a pair.
        if (
            earlier is disturbance
            or (earlier.ends and disturbance.ends)
            or (earlier.forks and disturbance.forks)
        ):
            return []
        moments = moments[[(one.kind, one.number) for one in moments].index((at.kind, at.number)) + 1 :]
    # A race that loses its winner to a failure has another result, so there is nothing to compare with.
    spares_features = disturbance.fails_a_step and any(one.outlives_failures for one in features)
    return [
        moment
        for moment in moments
        if moment.kind in disturbance.kinds and moment.phase in disturbance.phases
        if not (spares_features and moment.phase == "inside")
    ]
