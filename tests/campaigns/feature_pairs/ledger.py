"""The ledger: all that handlers have done to the outside, in order, and how their runs have ended."""

import re
from dataclasses import dataclass, field
from itertools import count

_POSITIONS = count(1)
_VARYING = re.compile(r"<[^<>]*>")


def stable(value):
    """A value without the parts in angle brackets, such as serial numbers, which differ between trials."""
    return _VARYING.sub("", repr(value))


@dataclass
class Effect:
    """One call of an outside service by a step or a compensation.

    Attributes:
        at: its position among all events of the ledger.
        key: its ``task.step_key``.
        part: the part of the main handler that has caused it: 0 before the features, then one for each.
        steps: the names of the steps that it ran in, the outermost first.
        undoes: whether a compensation has made it, to undo the effect of the same name.
        spent: what it has cost, by dimension.
        recorded_at: the position at which the store confirmed its step's record; None if it never did.
        is_cut_off: whether a crash or a cancellation came before that.
    """

    at: int
    name: str
    key: str
    execution: Execution = field(repr=False)
    part: int = 0
    steps: tuple[str, ...] = ()
    undoes: bool = False
    is_notification: bool = False
    spent: dict[str, int] = field(default_factory=dict)
    recorded_at: int | None = None
    is_cut_off: bool = False

    @property
    def receipt(self):
        return f"{self.name}<{self.at}>"


@dataclass(eq=False)
class Execution:
    """An execution with one journal. A fresh replay makes another.

    Attributes:
        kind: the name of its handler: ``main``, ``child``, or that of an independent run.
        state: the last public state that was read.
        offered: the compensations that the handler has begun to register, in order.
        registered: the position at which ``on_rollback`` first returned, by compensation.
        at_every_end: the compensations from ``on_end``.
        endings: the states that those have read from ``task.ending``.
    """

    kind: str
    name: str
    life: Life = field(repr=False)
    state: str = "unread"
    offered: list[str] = field(default_factory=list)
    registered: dict[str, int] = field(default_factory=dict)
    at_every_end: set[str] = field(default_factory=set)
    endings: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Life:
    """One journal of the main handler, with all runs that it has started.

    Attributes:
        due: the state in which it must end, given what was done to it.
        rolls_back: False once it was cancelled with ``rollback=False``.
        was_stopped: whether it has ever ended without a result, which cancels its children.
        version: that of the handler with which it began.
        last_version: that of the handler which completed it.
        replay: the next life of the same execution. If that is stopped, so are this one's children.
        seen: what the features have returned, by part, in each run of the handler.
        left_open: the children and questions that should have ended with it, and have not.
    """

    name: str
    due: str = "completed"
    rolls_back: bool = True
    was_stopped: bool = False
    version: int = 1
    last_version: int = 1
    fork: Fork | None = None
    replay: Life | None = None
    seen: dict[int, list] = field(default_factory=dict)
    state: str = "unread"
    reason: str = ""
    result: object = None
    notes: dict = field(default_factory=dict)
    frames: list[str] = field(default_factory=list)
    left_open: list[str] = field(default_factory=list)


@dataclass
class Fork:
    """Where a life was forked from.

    Attributes:
        at: the position at which the original first called the step's function.
        unfinished: the original's runs that were still open when it was forked.
    """

    original: Life
    step: str
    at: int
    unfinished: list[Execution] = field(default_factory=list)


@dataclass
class Ledger:
    """What one trial has observed.

    Attributes:
        interruptions: how many crashes and cancellations there were.
        holds: the reason, and the positions between which the main handler had to stand still.
        spent_outside: what was spent of the budget by others than handlers.
        usage: what the budget has counted in the end.
        reserved: what it still holds then.
        unclosed: how many dependencies a living worker has left open.
        still_open: the runs and questions that never ended, in words.
        violations: what the store's audit has found.
        complaints: what went wrong with a disturbance itself.
    """

    lives: list[Life] = field(default_factory=list)
    executions: dict[str, Execution] = field(default_factory=dict)
    effects: list[Effect] = field(default_factory=list)
    interruptions: int = 0
    holds: list[tuple[str, int, int]] = field(default_factory=list)
    spent_outside: dict[str, int] = field(default_factory=dict)
    usage: dict[str, int] = field(default_factory=dict)
    reserved: dict[str, int] = field(default_factory=dict)
    unclosed: int = 0
    still_open: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    complaints: list[str] = field(default_factory=list)

    def position(self):
        """A number that is larger than all before it, in any thread."""
        return next(_POSITIONS)

    def interrupt(self):
        """Note a crash or a cancellation. Steps that have no record yet may run again."""
        self.interruptions += 1
        for effect in self.effects:
            effect.is_cut_off |= effect.recorded_at is None

    def effects_of(self, life):
        return [effect for effect in self.effects if effect.execution.life is life]

    def main_of(self, life):
        return next(one for one in self.executions.values() if one.life is life and one.kind == "main")
