"""The rules that every trial must keep, for any features and disturbances.

They compare a ledger with itself and with the ledger of the same features, undisturbed. Each rule yields its
faults in words.
"""

from collections import Counter, defaultdict

from tests.campaigns.feature_pairs.handlers import ADDED_FIRST, ADDED_LAST
from tests.campaigns.feature_pairs.ledger import stable
from tests.campaigns.feature_pairs.world import PRICE, RESERVED

RULES = []


def judge(ledger, undisturbed):
    """The faults in a ledger, each with the name of its rule."""
    return [f"{rule.__name__}: {fault}" for rule in RULES for fault in rule(ledger, undisturbed)]


def rule(function):
    RULES.append(function)
    return function


@rule
def runs_end_as_they_must(ledger, undisturbed):
    for life in ledger.lives:
        if life.state != life.due:
            yield f"{life.name} is {life.state} and not {life.due}. {life.reason}"
        elif life.state == "failed" and "the service refuses" not in life.reason:
            yield f"{life.name} has failed for another reason: {life.reason}"
    usual = {one.name: one.state for one in undisturbed.executions.values()}
    for one in ledger.executions.values():
        is_cancellable = one.kind == "child" and (one.life.was_stopped or _has_lost_children(one.life))
        allowed = {"completed", usual.get(one.name), "cancelled" if is_cancellable else None}
        if one.kind != "main" and one.state not in allowed:
            yield f"{one.name!r} of {one.life.name} is {one.state}"


@rule
def results_are_the_undisturbed_ones(ledger, undisturbed):
    [usual] = undisturbed.lives
    for life in _completed(ledger):
        for what in ("result", "notes"):
            if stable(found := getattr(life, what)) != stable(expected := getattr(usual, what)):
                yield f"{life.name} has the {what} {found} and not {expected}"


@rule
def every_run_sees_what_the_first_saw(ledger, undisturbed):
    for life in ledger.lives:
        for part, values in life.seen.items():
            is_copied = life.fork and part < _fork_part(ledger, life.fork)
            first = (life.fork.original if is_copied else life).seen[part][0]
            yield from (f"{life.name} saw {first}, then {value}" for value in values if value != first)


@rule
def a_key_has_one_effect(ledger, undisturbed):
    """A step runs again only if it was cut off between its effect and its record."""
    latest = {}
    for effect in ledger.effects:
        if (earlier := latest.get(effect.key)) is not None:
            if (earlier.name, earlier.execution) != (effect.name, effect.execution):
                yield f"{effect.receipt} has the key of {earlier.receipt}"
            elif earlier.recorded_at is not None or not earlier.is_cut_off:
                yield f"{earlier.receipt} was repeated as {effect.receipt}"
        latest[effect.key] = effect


@rule
def each_effect_stands_once(ledger, undisturbed):
    """A life that completes has the undisturbed effects, a fork those from its step on, any other no more."""
    usual = _standing(undisturbed.effects)
    for life in ledger.lives:
        effects = ledger.effects_of(life)
        standing = _standing(effects)
        yield from (f"{life.name} has {name!r} with {n} keys" for name, n in standing.items() if n > 1)
        added = {name for name, n in ((ADDED_FIRST, life.version), (ADDED_LAST, life.last_version)) if n > 1}
        if life.state != "completed":
            required, allowed = set(), {one.name for one in undisturbed.effects} | {*added, ADDED_LAST}
            allowed |= {one.name for one in effects if one.execution.kind not in ("main", "child")}
        else:
            required, allowed = set(usual) | added, set(usual) | added
        if _has_lost_children(life):
            required -= {one.name for one in undisturbed.effects if one.execution.kind == "child"}
        if life.fork:
            copied, undecided = _before_the_fork(ledger, life.fork)
            required, allowed = required - copied - undecided, allowed - copied
        yield from (f"{life.name} lacks {name!r}" for name in sorted(required - set(standing)))
        yield from (f"{life.name} has {name!r}" for name in sorted(set(standing) - allowed))


@rule
def compensations_run_once_in_reverse(ledger, undisturbed):
    """One whose registration was under way may run or not. Children are undone before their parent."""
    for execution in ledger.executions.values():
        life, own = execution.life, [one for one in ledger.effects if one.execution is execution]
        undone = list({one.key: one.name for one in own if one.undoes}.values())
        expected = []
        left = _left_to_others(ledger, life) if execution.kind == "main" else ()
        names = [name for name in execution.offered if name in execution.registered or name in undone]
        if execution.state in ("failed", "cancelled") and (execution.kind != "main" or life.rolls_back):
            expected = [name for name in reversed(names) if name not in left]
        elif execution.state == "completed":
            expected = [name for name in reversed(names) if name in execution.at_every_end - set(left)]
            expected = expected if life.rolls_back else expected[: len(undone)]
        if execution.endings - {execution.state}:
            yield f"{execution.name!r} of {life.name} is {execution.state}, but has read {execution.endings}"
        if undone != expected:
            yield f"{execution.name!r} of {life.name} is {execution.state}; it undid {undone}, not {expected}"
        if execution.kind == "main" and undone and execution.state != "completed":
            began = next(one.at for one in own if one.undoes)
            for late in ledger.effects_of(life):
                is_own_undoing = late.undoes and late.execution is execution
                if late.at > began and late.execution.kind in ("main", "child") and not is_own_undoing:
                    yield f"{late.receipt} came after the rollback of {life.name} had begun"


@rule
def a_run_that_is_held_back_stands_still(ledger, undisturbed):
    for reason, since, until in ledger.holds:
        for effect in ledger.effects:
            is_exempt = effect.undoes or effect.is_notification or effect.execution.kind != "main"
            if since < effect.at < until and not is_exempt:
                yield f"{effect.receipt} happened in spite of {reason}"


@rule
def the_budget_counts_what_was_spent(ledger, undisturbed):
    """An interruption may lose one report of tokens, or count one reservation of cents in full."""
    for dimension, fewer, more in (("tokens", PRICE, 0), ("cents", 0, RESERVED)):
        spent = sum(effect.spent.get(dimension, 0) for effect in ledger.effects)
        counted = ledger.usage.get(dimension, 0) - ledger.spent_outside.get(dimension, 0)
        if not spent - fewer * ledger.interruptions <= counted <= spent + more * ledger.interruptions:
            yield f"{spent} {dimension} were spent, and {counted} counted"
    if any(ledger.reserved.values()):
        yield f"{ledger.reserved} are still reserved"


@rule
def a_recorded_step_has_its_frames_once(ledger, undisturbed):
    framed = {stable(frame) for frame in undisturbed.lives[0].frames}
    for life in ledger.lives:
        yield from (f"{frame} was emitted twice" for frame, n in Counter(life.frames).items() if n > 1)
        for effect in ledger.effects_of(life):
            if stable(effect.receipt) in framed and effect.recorded_at and effect.receipt not in life.frames:
                yield f"{life.name} lacks the frame {effect.receipt}"


@rule
def nothing_is_left_open(ledger, undisturbed):
    yield from ledger.still_open
    for life in ledger.lives:
        yield from (f"{life.name} has ended without closing {one}" for one in life.left_open)
    if ledger.unclosed:
        yield f"{ledger.unclosed} dependencies are not closed"


@rule
def the_store_is_sound(ledger, undisturbed):
    yield from ledger.violations
    yield from ledger.complaints


def _completed(ledger):
    return [life for life in ledger.lives if life.state == "completed"]


def _has_lost_children(life):
    return life.replay is not None and life.replay.was_stopped


def _standing(effects):
    """How many keys each effect has had since it was last undone."""
    keys = defaultdict(set)
    for effect in effects:
        if effect.undoes:
            keys.pop(effect.name, None)
        else:
            keys[effect.name].add(effect.key)
    return {name: len(found) for name, found in keys.items()}


def _fork_part(ledger, fork):
    return next(one.part for one in ledger.effects_of(fork.original) if fork.step in one.steps)


def _before_the_fork(ledger, fork):
    """The effects that a fork must not repeat, and those that it may: they were under way beside its step."""
    effects = [one for one in ledger.effects_of(fork.original) if one.recorded_at and not one.undoes]
    part = _fork_part(ledger, fork)
    in_step = [one for one in effects if fork.step in one.steps and one.execution.kind == "main"]
    first_record = min(one.recorded_at for one in in_step)
    copied, undecided = set(), set()
    for one in effects:
        is_main = one.execution.kind == "main"
        if one.part > part or (one.part == part and is_main and (one in in_step or one.at > first_record)):
            continue
        is_earlier = one.part < part or one.recorded_at < fork.at
        (copied if is_earlier and (is_main or one.execution not in fork.unfinished) else undecided).add(
            one.name
        )
    return copied, undecided


def _left_to_others(ledger, life):
    """The compensations that a life shares and must not run. A fork always ends before its original."""
    fork = (
        life
        if life.fork
        else next((one for one in ledger.lives if one.fork and one.fork.original is life), None)
    )
    if fork is None or (fork is not life and fork.state != "completed"):
        return set()
    original = ledger.main_of(fork.fork.original)
    shared = {name for name, at in original.registered.items() if at < fork.fork.at}
    return shared if fork is life else shared - original.at_every_end
