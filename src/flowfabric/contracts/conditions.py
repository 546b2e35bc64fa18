"""Resume conditions, which define the signals that a suspended execution needs in order to continue."""

from collections.abc import Iterable, Iterator
from typing import Annotated, TypeAlias, Union

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import Name, OptionalName
from flowfabric.contracts.limits import MAX_COMPOSITE_DEPTH, U32_MAX
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

_MEMBERS_MAX = 256


class ByName(Value, tag="ByName"):
    """Matches signals with the given name."""

    name: OptionalName


class Wildcard(Value, tag="Wildcard"):
    """Matches every signal."""


SignalMatcher: TypeAlias = ByName | Wildcard


class CountKind(Word):
    """The unit that a ``Count`` condition counts: distinct waitpoints, signals or sources."""

    DISTINCT_WAITPOINTS = "DistinctWaitpoints"
    DISTINCT_SIGNALS = "DistinctSignals"
    DISTINCT_SOURCES = "DistinctSources"


class Single(Value, tag="Single"):
    """A condition satisfied by one matching signal on one waitpoint."""

    waitpoint_key: OptionalName
    matcher: SignalMatcher = Wildcard()


class OperatorOnly(Value, tag="OperatorOnly"):
    """A condition that no signal satisfies: only an operator can resume the run."""


class TimeoutOnly(Value, tag="TimeoutOnly"):
    """A condition that no signal satisfies: only the timeout ends the wait."""


class AllOf(Value, tag_field="kind", tag="AllOf"):
    """A condition satisfied when all of its member conditions are satisfied."""

    members: Annotated[tuple[ResumeCondition, ...], Meta(max_length=_MEMBERS_MAX)]


class Count(Value, tag_field="kind", tag="Count"):
    """A condition satisfied by at least ``n`` distinct matching signals, waitpoints or sources."""

    n: Annotated[int, Meta(ge=0, le=U32_MAX)]
    count_kind: CountKind
    matcher: SignalMatcher | None = None
    waitpoints: Annotated[tuple[Name, ...], Meta(max_length=_MEMBERS_MAX)]


CompositeBody: TypeAlias = AllOf | Count


class Composite(Value, tag="Composite"):
    """A compound resume condition that wraps an ``AllOf`` or a ``Count``."""

    body: CompositeBody


# Written with ``Union`` because the alias is recursive: ``AllOf.members`` refers to it.
ResumeCondition: TypeAlias = Union[Single, OperatorOnly, TimeoutOnly, Composite]  # noqa: UP007


class CompositeValidationError(InvalidInput):
    """The composite condition can never be met or is nested too deeply. Correct the condition."""

    @property
    def detail(self) -> str:
        """The failed rule and the path of the invalid node, such as ``count_n_zero at path members[1]``."""
        return self.rule


def all_of_waitpoints(waitpoint_keys: Iterable[str]) -> Composite:
    """Build a condition that requires a signal on each of the given waitpoints."""
    return Composite(body=AllOf(members=tuple(Single(waitpoint_key=k) for k in waitpoint_keys)))


def referenced_waitpoint_keys(condition: ResumeCondition) -> tuple[str, ...]:
    """Return the waitpoint keys that a condition references, depth first and without duplicates."""
    return tuple(dict.fromkeys(key for keys, _ in _leaves(condition) for key in keys))


def _leaves(condition: ResumeCondition) -> Iterator[tuple[tuple[str, ...], SignalMatcher | None]]:
    """Yield the waitpoint keys and the signal matcher of each ``Single`` or ``Count`` in a condition."""
    match condition:
        case Single():
            yield (condition.waitpoint_key,), condition.matcher
        case Composite(body=Count() as count):
            yield count.waitpoints, count.matcher
        case Composite(body=AllOf(members=members)):
            for member in members:
                yield from _leaves(member)


def check_matchers(condition: ResumeCondition) -> None:
    """Reject a condition that matches on an empty signal name.

    Raises:
        InvalidInput: the rule is ``signal_name_empty``.
    """
    for _, matcher in _leaves(condition):
        if isinstance(matcher, ByName) and not matcher.name:
            raise InvalidInput(field="resume_condition", rule="signal_name_empty")


def validate_composite(condition: ResumeCondition) -> None:
    """Check the structure of a composite condition; the root is at depth 1.

    Raises:
        CompositeValidationError: the detail begins with ``allof_empty_members``, ``count_n_zero``,
            ``count_waitpoints_empty``, ``count_exceeds_waitpoint_set`` or ``depth``, and ends
            with the path of the node.
    """
    if isinstance(condition, Composite):
        _check_body(condition.body, 1, "")


def _check_body(body: CompositeBody, depth: int, path: str) -> None:
    if depth > MAX_COMPOSITE_DEPTH:
        raise _validation_error(f"depth {depth} exceeds cap {MAX_COMPOSITE_DEPTH}", path)
    if isinstance(body, Count):
        _check_count(body, path)
        return
    if not body.members:
        raise _validation_error("allof_empty_members", path)
    for index, member in enumerate(body.members):
        if isinstance(member, Composite):
            segment = f"members[{index}]"
            _check_body(member.body, depth + 1, f"{path}.{segment}" if path else segment)


def _check_count(body: Count, path: str) -> None:
    if body.n == 0:
        raise _validation_error("count_n_zero", path)
    if not body.waitpoints:
        raise _validation_error("count_waitpoints_empty", path)
    available = len(set(body.waitpoints))
    if body.count_kind is CountKind.DISTINCT_WAITPOINTS and body.n > available:
        raise _validation_error(
            f"count_exceeds_waitpoint_set: n={body.n} > waitpoints.len()={available}", path
        )


def _validation_error(problem: str, path: str) -> CompositeValidationError:
    return CompositeValidationError(
        field="resume_condition", rule=f"{problem} at path {path or '<root>'}", rule_is="problem"
    )
