"""Evaluation of resume conditions, one signal at a time.

- A condition is a tree of nodes. A node's *satisfiers* are the signals, waitpoints or sources counted for it.
- Satisfiers are stored under the node's path (``""`` for the root, then ``members[0]``,
  ``members[0].members[1]``), so two equal nodes never share their counts.
- Whether a node is met is computed bottom-up, from the satisfiers alone.
- A node is satisfied only by signals on the waitpoints that it names. No signal satisfies
  ``OperatorOnly`` or ``TimeoutOnly``.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from flowfabric.contracts.conditions import (
    AllOf,
    ByName,
    Composite,
    Count,
    CountKind,
    OperatorOnly,
    ResumeCondition,
    SignalMatcher,
    Single,
    TimeoutOnly,
)
from flowfabric.contracts.signals import SignalEffect

Satisfiers = dict[str, tuple[str, ...]]
"""Maps each node's path to the signals, waitpoints or sources counted for it, in order of arrival."""

ROOT: Final = ""
OPERATOR_ONLY_NAME: Final = "__operator_only__"
TIMEOUT_ONLY_NAME: Final = "__timeout_only__"
"""The signal name displayed for a wait that only a timeout can end.

It is never compared with the names of real signals.
"""

SOURCE_SEPARATOR: Final = "\x1f"
"""The separator between a signal source's type and its identity.

Neither part may contain control characters, so the joined string is unambiguous.
"""


class Arrival(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a signal that are needed to evaluate a resume condition."""

    signal_id: str
    signal_name: str
    source_type: str
    source_identity: str
    waitpoint_id: str
    waitpoint_key: str


class Applied(msgspec.Struct, frozen=True, kw_only=True):
    """The result of applying a signal to a resume condition: its effect and the updated ``satisfiers``."""

    effect: SignalEffect
    satisfiers: Satisfiers

    @property
    def contributed(self) -> bool:
        """Whether the signal counted towards the condition."""
        return self.effect in (SignalEffect.APPENDED_TO_WAITPOINT, SignalEffect.RESUME_CONDITION_SATISFIED)


def apply_signal(condition: ResumeCondition, satisfiers: Satisfiers, arrival: Arrival) -> Applied:
    """Apply one signal to a resume condition, and return its effect and the updated ``satisfiers``.

    The arguments are not mutated.
    """
    candidates = [
        (path, node) for path, node in signal_nodes(condition) if arrival.waitpoint_key in _keys_of(node)
    ]
    accepting = [(path, node) for path, node in candidates if _accepts(node.matcher, arrival)]
    if not accepting and not isinstance(condition, Composite):
        return Applied(effect=SignalEffect.NO_OP, satisfiers=satisfiers)
    if not candidates:
        return Applied(effect=SignalEffect.SIGNAL_IGNORED_NOT_IN_CONDITION, satisfiers=satisfiers)
    if not accepting:
        return Applied(effect=SignalEffect.SIGNAL_IGNORED_MATCHER_FAILED, satisfiers=satisfiers)
    updated = dict(satisfiers)
    for path, node in accepting:
        before = updated.get(path, ())
        if isinstance(node, Single):
            updated[path] = before or (arrival.signal_id,)
        elif (satisfier := _satisfier_of(node.count_kind, arrival)) not in before:
            updated[path] = (*before, satisfier)
    if updated == satisfiers:
        return Applied(effect=SignalEffect.APPENDED_TO_WAITPOINT_DUPLICATE, satisfiers=satisfiers)
    if is_met(condition, updated):
        return Applied(effect=SignalEffect.RESUME_CONDITION_SATISFIED, satisfiers=updated)
    return Applied(effect=SignalEffect.APPENDED_TO_WAITPOINT, satisfiers=updated)


def awaits(condition: ResumeCondition, satisfiers: Satisfiers, arrival: Arrival) -> bool:
    """Return whether the resume condition would still consume this signal.

    A second signal from a source that was already counted is also consumed, so that it cannot count towards a
    later wait.
    """
    for path, node in signal_nodes(condition):
        if arrival.waitpoint_key not in _keys_of(node) or not _accepts(node.matcher, arrival):
            continue
        before = satisfiers.get(path, ())
        if isinstance(node, Single):
            if not before:
                return True
        elif _satisfier_of(node.count_kind, arrival) in before:
            if node.count_kind is CountKind.DISTINCT_SOURCES:
                return True
        elif len(before) < node.n:
            return True
    return False


def is_met(condition: ResumeCondition, satisfiers: Satisfiers, path: str = ROOT) -> bool:
    """Return whether the condition node at ``path`` is satisfied, checking its subconditions recursively."""
    if isinstance(condition, Single):
        return path in satisfiers
    if not isinstance(condition, Composite):
        return False
    body = condition.body
    if isinstance(body, Count):
        return len(satisfiers.get(path, ())) >= body.n
    return all(is_met(member, satisfiers, member_path) for member_path, member in _members(body, path))


class Unmet(msgspec.Struct, frozen=True, kw_only=True):
    """A condition node that is not yet satisfied, with the number of signals received and needed."""

    path: str
    waitpoint_keys: tuple[str, ...]
    signal_name: str | None
    """The required signal name, or None if a signal of any name counts."""
    received: int
    needed: int

    def in_words(self) -> str:
        """Describe the missing signals, for example ``the signal 'review'``."""
        signal = "a signal" if self.signal_name is None else f"the signal {self.signal_name!r}"
        return (
            signal
            if self.needed == 1
            else f"{self.needed - self.received} more of {self.needed} times {signal}"
        )


def unmet_nodes(condition: ResumeCondition, satisfiers: Satisfiers) -> Iterator[Unmet]:
    """Yield the nodes that still need signals, depth first."""
    for path, node in signal_nodes(condition):
        received, needed = len(satisfiers.get(path, ())), 1 if isinstance(node, Single) else node.n
        if received < needed:
            matcher = node.matcher
            yield Unmet(
                path=path,
                waitpoint_keys=_keys_of(node),
                signal_name=matcher.name if isinstance(matcher, ByName) else None,
                received=received,
                needed=needed,
            )


def required_signal_names(condition: ResumeCondition, waitpoint_key: str) -> tuple[str, ...]:
    """Return the signal names that the condition accepts on one waitpoint, or ``()`` if it accepts any."""
    if isinstance(condition, OperatorOnly):
        return (OPERATOR_ONLY_NAME,)
    if isinstance(condition, TimeoutOnly):
        return (TIMEOUT_ONLY_NAME,)
    names: dict[str, None] = {}
    for _, node in signal_nodes(condition):
        if waitpoint_key not in _keys_of(node):
            continue
        matcher = node.matcher
        if not isinstance(matcher, ByName):
            return ()
        names[matcher.name] = None
    return tuple(names)


def signal_nodes(condition: ResumeCondition, path: str = ROOT) -> Iterator[tuple[str, Single | Count]]:
    """Yield each node that signals can satisfy, with its path, depth first."""
    if isinstance(condition, Single):
        yield path, condition
    elif isinstance(condition, Composite):
        if isinstance(condition.body, Count):
            yield path, condition.body
        else:
            for member_path, member in _members(condition.body, path):
                yield from signal_nodes(member, member_path)


def _members(body: AllOf, path: str) -> Iterator[tuple[str, ResumeCondition]]:
    prefix = f"{path}." if path else ""
    for index, member in enumerate(body.members):
        yield f"{prefix}members[{index}]", member


def _keys_of(node: Single | Count) -> tuple[str, ...]:
    return (node.waitpoint_key,) if isinstance(node, Single) else node.waitpoints


def _accepts(matcher: SignalMatcher | None, arrival: Arrival) -> bool:
    return not isinstance(matcher, ByName) or matcher.name == arrival.signal_name


def _satisfier_of(kind: CountKind, arrival: Arrival) -> str:
    if kind is CountKind.DISTINCT_WAITPOINTS:
        return arrival.waitpoint_id
    if kind is CountKind.DISTINCT_SIGNALS:
        return arrival.signal_id
    return f"{arrival.source_type}{SOURCE_SEPARATOR}{arrival.source_identity}"
