"""The gate's choice of the next event, from tables of stored orders and arrivals, without store or handler.

A stored event is a key with optional flags, such as ``"a:cancelled"``. An arrival is a key with its state:

| arrival | meaning |
| --- | --- |
| ``a@5`` | the call has finished, at the time 5 |
| ``a@5:wait`` | the same for a wait |
| ``a@5:cancelled`` | the call has ended because its branch was stopped |
| ``a:new``, ``a:new wait`` | the call has no outcome, and asks to begin |
| ``a:new stopped`` | the same in a branch that was stopped |
| ``a:looking`` | the call is still looking up its outcome |
| ``a:waiting`` | the call is a wait that has begun |
| ``t:timeout``, ``t:sleep`` | a timer is set; with ``t@5`` it is due |
"""

import asyncio
from functools import reduce
from operator import or_
from types import SimpleNamespace

import pytest

from flowfabric.core.journal.order import Event, Flag
from flowfabric.reruns.activity import NoSlot
from flowfabric.reruns.branches import BranchingRun
from flowfabric.reruns.calls import Call, Timer
from flowfabric.reruns.interrupts import HeldBackInterrupt
from flowfabric.reruns.ordering.additions import Additions
from flowfabric.reruns.ordering.arrivals import Arrivals
from flowfabric.reruns.ordering.code import GatedCode
from flowfabric.reruns.ordering.expected import ExpectedEvents
from flowfabric.reruns.ordering.extending import Extender
from flowfabric.reruns.ordering.following import Follower
from flowfabric.reruns.ordering.gate import Gate
from flowfabric.reruns.ordering.order import Order
from flowfabric.reruns.ordering.timers import Timers


class Log:
    """The stored form of an order, as far as a gate asks about it."""

    is_ending, now_ms = False, 0

    def __init__(self, *, is_strict):
        self.is_strict = is_strict

    def deadline(self, key):
        return None

    def hold_back(self, reason):
        raise HeldBackInterrupt(reason)


def event_of(text):
    key, _, flags = text.partition(":")
    return Event(key, reduce(or_, (Flag[flag.upper()] for flag in flags.split()), 0))


def call_of(key, *, is_stopped=False):
    return Call(
        key, SimpleNamespace(path="", spared=(), is_stopped=is_stopped), is_journalled=True, is_optional=False
    )


class Scene:
    """A stored order, and the calls and timers that wait at the gate while the handler's code is idle."""

    def __init__(self, stored, arrived, *, is_strict=True, is_nested=False, has_history=True):
        self.order, self.happened = Order(map(event_of, stored)), []
        code, log = GatedCode(BranchingRun(NoSlot()), None), Log(is_strict=is_strict)
        self.timers = Timers(code)
        self.arrivals = Arrivals(self.order, code, self.timers)
        expected = ExpectedEvents(self.order, code, self.timers.pending, self.arrivals.calls, log)
        self.follower = Follower(
            self.order,
            self.arrivals,
            expected,
            log,
            additions=Additions(self.arrivals, code.run, list),
            look_again=list,
            is_nested=is_nested,
        )
        self.extender = Extender(self.arrivals, has_history=has_history)
        for text in arrived:
            self.add(text)

    def add(self, text):
        name, _, state = text.partition(":")
        key, _, at = name.partition("@")
        if state in ("timeout", "sleep"):
            branch = SimpleNamespace(path="")
            pending = self.timers.pending[key] = Timer(
                state, branch, 1, lambda: self.happened.append(key), ()
            )
            pending.key, pending.handle, pending.due_at = key, asyncio.Future(), int(at) if at else None
        else:
            pending = self.arrivals.calls[key] = call_of(
                key, is_stopped=state.endswith(("cancelled", "stopped"))
            )
            pending.listed, pending.is_waiting = self.order.listed.get(key), state == "waiting"
            pending.error = asyncio.CancelledError() if state == "cancelled" else None
            pending.ended_at(int(at or 0), is_wait=state == "wait")
            pending.deliver = lambda: self.leave(pending)
        if at:
            self.arrivals.add(pending)
        elif state == "looking":
            self.arrivals.looking.add(pending)
        elif state.startswith("new"):
            self.arrivals.park(pending, is_wait=state == "new wait")

    def leave(self, call):
        del self.arrivals.calls[call.key]
        self.happened.append(call.key + (" cancelled" if call.error else ""))

    def play(self, advance):
        """Advance until nothing moves. Return what was delivered, begun, refused or held back, in order."""
        try:
            while True:
                parked = list(self.arrivals.parked)
                if not advance():
                    return self.happened
                for call, _, released in parked:
                    if released.done():
                        self.happened.append(f"{call.key} {'refused' if released.cancelled() else 'begins'}")
                        self.arrivals.looking.discard(call)
        except HeldBackInterrupt:
            return [*self.happened, "held back"]

    def follow(self):
        return self.play(lambda: bool(self.order.ahead) and self.follower.advance())


FOLLOWING = {
    "the stored order beats the times": (["b", "a"], ["a@1", "b@2"], ["b", "a"]),
    "an unlisted event waits for the stored ones": (["b"], ["a@1", "b@2"], ["b"]),
    "a new call waits for the stored events": (["a"], ["n:new", "a@1"], ["a"]),
    "nothing overtakes a call that is looking": (["a", "b"], ["a:looking", "b@1"], []),
    "a stored timer fires without being due": (["t", "a"], ["a@1", "t:timeout"], ["t", "a"]),
    "a timeout waits for the call that it cancelled": (
        ["t", "a:cancelled interrupted"],
        ["t:timeout", "b:looking"],
        [],
    ),
    "a stored call without an outcome begins alone": (["a"], ["n:new", "a:new"], ["a begins"]),
    "a call that was cancelled does not begin": (["a:cancelled"], ["a:new stopped"], ["a refused"]),
    "a cancelled call is cancelled again": (["a:cancelled"], ["a@1:cancelled"], ["a cancelled"]),
    "a wait that has started again is skipped": (["a", "b"], ["a:waiting", "b@1"], ["b"]),
    "a missing event that blocks nothing is awaited": (["x"], [], []),
    "sequential calls lead to their last one": (["x:sequential", "b"], ["b@1", "a@2"], ["a", "held back"]),
    "an unlisted sleep may lead to the event": (["x", "b"], ["b@1", "t@2:sleep"], ["t", "held back"]),
    "a missing optional event is skipped": (["x:optional", "a"], ["a@1"], ["a"]),
    "a missing hint is skipped": (["x:hint", "a"], ["a@1"], ["a"]),
    "a missing event holds the code back": (["x", "a"], ["a@1"], ["held back"]),
    "a missing cancellation holds it back": (["a:cancelled"], ["a@1"], ["held back"]),
    "a new cancellation holds it back": (["a"], ["a@1:cancelled"], ["held back"]),
}


@pytest.mark.central
@pytest.mark.parametrize("case", FOLLOWING)
async def test_unchanged_code_follows_the_stored_order(case):
    stored, arrived, expected = FOLLOWING[case]
    assert Scene(stored, arrived).follow() == expected


CHANGED = {
    "a removed call is skipped": (["x", "a"], ["a@1"], ["a"], ["a"]),
    "an added call begins before the skip": (["x", "a"], ["a@1", "n:new"], ["n begins", "a"], ["a"]),
    "an unlisted event comes before the skip": (["x", "a"], ["a@1", "u@2"], ["u", "a"], ["u", "a"]),
    "a new cancellation replaces the event": (["a"], ["a@1:cancelled"], ["a cancelled"], ["a:cancelled"]),
}


@pytest.mark.parametrize("case", CHANGED)
async def test_changed_code_edits_the_stored_order(case):
    stored, arrived, expected, edited = CHANGED[case]
    scene = Scene(stored, arrived, is_strict=False)
    assert scene.follow() == expected
    assert scene.order.take_change() == (0, len(stored), list(map(event_of, edited)))


async def test_an_order_that_was_followed_needs_no_write():
    scene = Scene(["b", "a"], ["a@1", "b@2"])
    scene.follow()
    assert scene.order.is_saved


async def test_inside_a_step_a_missing_event_is_skipped_before_any_new_call_begins():
    assert Scene(["x", "a"], ["a@1", "n:new"], is_nested=True).follow() == ["a"]


EXTENDING = {
    "events come in the order of their times": (False, ["a@3", "t@2:timeout", "b@1"], ["b", "t", "a"]),
    "within a millisecond, calls come before timers": (False, ["t@1:timeout", "a@1"], ["a", "t"]),
    "equal times keep the order of arrival": (False, ["b@1", "a@1"], ["b", "a"]),
    "a new call begins at once": (False, ["a@1", "n:new"], ["n begins", "a"]),
    "a wait does not overtake a call that is looking": (False, ["a@1:wait", "b:looking"], []),
    "a step does": (False, ["a@1", "b:looking"], ["a"]),
    "catching up, nothing overtakes such a call": (True, ["a@1", "b:looking", "n:new"], []),
    "catching up, outcomes come before new calls": (True, ["n:new", "b@2", "a@1"], ["a", "b", "n begins"]),
    "catching up, new waits come first": (
        True,
        ["n:new", "w:new wait", "a@1"],
        ["w begins", "a", "n begins"],
    ),
}


@pytest.mark.parametrize("case", EXTENDING)
async def test_new_events_extend_the_order(case):
    has_history, arrived, expected = EXTENDING[case]
    scene = Scene([], arrived, has_history=has_history)
    assert scene.play(scene.extender.advance) == expected
    assert [event.key for event in scene.order.delivered] == [key for key in expected if " " not in key]


@pytest.mark.parametrize(("arrived", "is_catching_up"), [(["a@1"], True), (["a@1", "n:new"], False)])
async def test_catching_up_ends_when_a_new_call_begins(arrived, is_catching_up):
    scene = Scene([], arrived)
    scene.play(scene.extender.advance)
    assert scene.extender.is_catching_up is is_catching_up


async def test_the_last_sequential_call_is_listed_before_the_first_concurrent_event():
    scene = Scene([], ["b@1"], has_history=False)
    scene.arrivals.last_alone = call_of("a")
    scene.play(scene.extender.advance)
    assert scene.order.delivered == [event_of("a:sequential"), event_of("b")]


def open_gate(*stored):
    gate = Gate(BranchingRun(NoSlot()), None)
    gate.open(Log(is_strict=True), Order(map(event_of, stored)), has_history=bool(stored), is_nested=False)
    return gate


async def pass_through(gate, key, returned):
    gate.enter(call := call_of(key))
    await gate.deliver(call)
    gate.leave(call)
    returned.append((key, call.error))


async def test_calls_that_run_one_after_another_add_no_event():
    gate, returned = open_gate(), []
    for key in "ab":
        await pass_through(gate, key, returned)
    assert (len(returned), gate.order.delivered) == (2, [])


async def test_no_event_is_delivered_while_the_code_schedules_callbacks():
    gate, returned = open_gate("b", "a"), []
    calls = asyncio.gather(*(pass_through(gate, key, returned) for key in "ab"))
    for _ in range(20):
        await asyncio.sleep(0)
        gate.code.moves += 1
    assert returned == []
    await calls
    assert returned == [("b", None), ("a", None)]


async def test_a_hold_back_reaches_every_blocked_call_and_closes_the_gate():
    gate, returned = open_gate("x", "a", "b"), []
    await asyncio.gather(*(pass_through(gate, key, returned) for key in "ab"))
    assert ([type(error) for _, error in returned], gate.is_closed) == ([HeldBackInterrupt] * 2, True)
