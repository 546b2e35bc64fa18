"""The judge rejects a ledger that is wrong in any of the ways that its rules name."""

import asyncio
import copy
from dataclasses import replace
from functools import cache

import pytest

from tests.campaigns.feature_pairs.cases import Series, moments_for
from tests.campaigns.feature_pairs.disturbances import DISTURBANCES
from tests.campaigns.feature_pairs.judge import RULES, judge


@cache
def ledgers(feature, disturbance):
    """A sound ledger with a disturbance after the feature, and the undisturbed one."""

    async def play():
        series, hit = Series(), DISTURBANCES[disturbance]
        usual = await series.undisturbed([feature], "async")
        moment = next(one for one in moments_for(hit, usual) if one.phase not in ("before", "inside"))
        return (await series.play(usual.case.disturbed(hit, moment))).ledger, usual.ledger

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(play())


def repeat(ledger, name, **changes):
    effect = next(one for one in ledger.effects if one.name == name)
    ledger.effects.append(replace(effect, at=ledger.effects[-1].at + 1, **changes))


def drop(ledger, name):
    ledger.effects.remove(next(one for one in reversed(ledger.effects) if one.name == name))


def swap_last_two(ledger):
    ledger.effects[-2:] = reversed(ledger.effects[-2:])


def in_fork(ledger, name):
    repeat(ledger, name, key="new", execution=ledger.main_of(ledger.lives[1]))


def reuse_first_key(ledger):
    ledger.effects[-1].key = ledger.effects[0].key


WRONGS = [
    ("runs_end_as_they_must", "step", "retry", lambda it: setattr(it.lives[0], "state", "failed")),
    ("results_are_the_undisturbed_ones", "step", "retry", lambda it: it.lives[0].result.append(1)),
    (
        "every_run_sees_what_the_first_saw",
        "step",
        "retry",
        lambda it: it.lives[0].seen[1].append("charge<0>"),
    ),
    ("a_key_has_one_effect", "step", "crash", lambda it: repeat(it, "charge")),
    ("a_key_has_one_effect", "step", "replay", reuse_first_key),
    ("each_effect_stands_once", "step", "retry", lambda it: repeat(it, "charge", key="new")),
    ("each_effect_stands_once", "step", "replay", lambda it: drop(it, "charge")),
    ("each_effect_stands_once", "step", "fork", lambda it: in_fork(it, "charge")),
    ("compensations_run_once_in_reverse", "compensation", "rollback", swap_last_two),
    ("compensations_run_once_in_reverse", "compensation", "rollback", lambda it: drop(it, "seat 1")),
    ("compensations_run_once_in_reverse", "step", "retry", lambda it: repeat(it, "before", undoes=True)),
    (
        "a_run_that_is_held_back_stands_still",
        "step",
        "retry",
        lambda it: it.holds.append(("a pause", 0, 1e9)),
    ),
    ("the_budget_counts_what_was_spent", "usage_in_step", "retry", lambda it: it.usage.update(tokens=8)),
    ("the_budget_counts_what_was_spent", "usage_in_step", "retry", lambda it: it.usage.clear()),
    ("a_recorded_step_has_its_frames_once", "frames", "retry", lambda it: it.lives[0].frames.clear()),
    ("nothing_is_left_open", "step", "retry", lambda it: it.lives[0].left_open.append("a child")),
    ("the_store_is_sound", "step", "retry", lambda it: it.violations.append("a lost index row")),
]


@pytest.mark.parametrize(("rule", "feature", "disturbance", "falsify"), WRONGS)
def test_a_wrong_ledger_is_rejected(rule, feature, disturbance, falsify):
    sound, undisturbed = ledgers(feature, disturbance)
    ledger = copy.deepcopy(sound)
    assert judge(ledger, undisturbed) == []
    falsify(ledger)
    assert rule in {fault.partition(":")[0] for fault in judge(ledger, undisturbed)}


def test_every_rule_has_a_wrong_ledger():
    assert {rule.__name__ for rule in RULES} == {wrong[0] for wrong in WRONGS}
