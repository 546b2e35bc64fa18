"""Overlap policies, for submissions that find open executions with the same lock and kind."""

from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import DurationMs
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput


class OverlapAction(Word):
    """The action of a submission that finds unfinished runs with its lock and handler."""

    QUEUE = "queue"
    """Create an execution that waits for the lock."""
    SKIP = "skip"
    """Return an open execution instead of creating one."""
    CANCEL = "cancel"
    """Cancel the open executions, and create one."""
    DEBOUNCE = "debounce"
    """Replace the input of an execution that has not begun, and restart its wait."""
    BATCH = "batch"
    """Append the items of a JSON array to the input of an execution that has not begun."""


class OverlapPolicy(Value):
    """An overlap action, with its limits."""

    action: OverlapAction
    wait_ms: DurationMs = 0
    """The time until the execution is due.

    It counts from the latest submission for ``debounce``, and from the first for ``batch``.
    """
    at_most_ms: DurationMs | None = None
    """For ``debounce``, the longest time from the first submission until the execution is due."""
    size: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """For ``batch``, the number of items at which the execution is due."""

    def validate(self) -> None:
        """Check that the limits fit the action."""
        if (self.action is OverlapAction.BATCH) is not bool(self.size):
            raise InvalidInput(
                field="overlap.size",
                value=self.size,
                rule="at least 1, and only for batch",
                rule_is="condition",
            )
        if self.wait_ms and self.action not in (OverlapAction.DEBOUNCE, OverlapAction.BATCH):
            raise InvalidInput(
                field="overlap.wait_ms",
                value=self.wait_ms,
                rule="only for debounce and batch",
                rule_is="condition",
            )
        if self.at_most_ms is not None and (
            self.action is not OverlapAction.DEBOUNCE or self.at_most_ms < self.wait_ms
        ):
            rule = "at least wait_ms, and only for debounce"
            raise InvalidInput(
                field="overlap.at_most_ms", value=self.at_most_ms, rule=rule, rule_is="condition"
            )


def with_size_at_most(policy: OverlapPolicy | None, items: int | None) -> OverlapPolicy | None:
    """Return a policy whose batches have no more items than their handler accepts."""
    return replace(policy, size=items) if policy is not None and items and items < policy.size else policy


def require_one_place(places: int | None) -> None:
    """Raise ``InvalidInput`` if a run whose overlap policy does not queue may share its lock."""
    if places is not None and places > 1:
        raise InvalidInput(
            f'A lock with places={places} has no single run to skip, cancel or join. Use overlap="queue", '
            "or places=1.",
            field="overlap",
        )
