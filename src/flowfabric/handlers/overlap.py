"""The values of the ``overlap=`` option."""

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Final, Literal, TypeAlias

from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.util.arguments import milliseconds, refusal

BATCH_SIZE_MAX: Final = 1_000_000


@dataclass(frozen=True)
class Debounce:
    """An ``overlap=`` value: a submission replaces the input of the run that has not begun.

    Attributes:
        wait: how long after the latest submission the run is due, in seconds or as a timedelta.
        at_most: how long after the first submission the run is due at the latest. None means no limit.
    """

    wait: timedelta | float
    _: KW_ONLY
    at_most: timedelta | float | None = None

    def __post_init__(self) -> None:
        overlap_policy(self)


@dataclass(frozen=True)
class Batch:
    """An ``overlap=`` value: a submission appends its list to the input of the run that has not begun.

    Attributes:
        size: the number of items at which the run is due.
        within: how long after the first submission the run is due at the latest, in seconds or as a
            timedelta.
    """

    size: int
    _: KW_ONLY
    within: timedelta | float

    def __post_init__(self) -> None:
        overlap_policy(self)


OverlapOption: TypeAlias = Literal["queue", "skip", "cancel"] | Debounce | Batch | OverlapPolicy


def overlap_policy(option: object) -> OverlapPolicy | None:
    """Return the policy for a value of ``overlap=``, or None if the option was omitted.

    Raises:
        InvalidInput: the value is not valid.
    """
    if option is None or isinstance(option, OverlapPolicy):
        return option
    if isinstance(option, Debounce):
        wait_ms, at_most_ms = _span_ms(option.wait, "wait"), milliseconds(option.at_most, "at_most")
        if at_most_ms is not None and at_most_ms < wait_ms:
            raise refusal("at_most", option.at_most, "at least as long as the wait", rule_is="condition")
        return OverlapPolicy(action=OverlapAction.DEBOUNCE, wait_ms=wait_ms, at_most_ms=at_most_ms)
    if isinstance(option, Batch):
        if type(option.size) is not int or not 1 <= option.size <= BATCH_SIZE_MAX:
            raise refusal("size", option.size, f"a whole number from 1 to {BATCH_SIZE_MAX}")
        wait_ms = _span_ms(option.within, "within")
        return OverlapPolicy(action=OverlapAction.BATCH, wait_ms=wait_ms, size=option.size)
    if isinstance(option, str) and option in ("queue", "skip", "cancel"):
        return OverlapPolicy(action=OverlapAction(option))
    raise refusal("overlap", option, '"queue", "skip", "cancel", Debounce(...) or Batch(...)')


def is_queued(policy: OverlapPolicy | None) -> bool:
    """Return whether a submission with this policy only waits for its lock."""
    return policy is None or policy.action is OverlapAction.QUEUE


def require_queued(option: object, reason: str) -> None:
    """Raise ``InvalidInput`` if a value of ``overlap=`` is given and is not ``"queue"``."""
    if not is_queued(overlap_policy(option)):
        raise refusal("overlap", option, f'"queue" {reason}')


def _span_ms(span: timedelta | float, name: str) -> int:
    if (span_ms := milliseconds(span, name)) is None:
        raise refusal(name, span, "seconds or a timedelta")
    return span_ms
