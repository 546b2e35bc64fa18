"""The options of merged submissions: which must be equal, and how a run keeps those that may differ.

Start times and deadlines need only be close, because relative ones are never equal. Tags may differ, because
a batch holds the items of many customers.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.executions import TRACE_TAGS, CreateExecutionArgs
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.filters import digest
from flowfabric.core.policies import idempotency_window_ms, resolve_names
from flowfabric.core.records import Execution, OverlapUse

MERGED_TAGS_MAX: Final = 512
MERGED_TAG_CHARS_MAX: Final = 32_768
KEY_WINDOWS_MAX: Final = 512
"""These three bound a run's record, which every transition writes. At a bound, the next run is opened."""

OTHER_KEYS: Final = ""
"""The entry of ``OverlapUse.key_windows`` for the merged keys that have none of their own."""
CLOSED: Final = OverlapUse(newest_id="", policy=OverlapPolicy(action=OverlapAction.QUEUE))
"""The ``OverlapUse`` of a run that keeps tags or key windows, but takes no submissions."""


def options_digest(args: CreateExecutionArgs) -> str:
    """Return a digest of the options that must be equal for submissions to be merged.

    Start times and deadlines need only be close to each other, so the rule compares them itself.
    """
    policy = resolve_names(args.policy, args.namespace) or ExecutionPolicy()
    is_batch = args.overlap is not None and args.overlap.action is OverlapAction.BATCH
    options = (
        args.lane_id,
        args.priority or policy.priority,
        replace(policy, priority=0, delay_until=None, dedup_window_ms=None),
        args.quota_key or "",
        args.overlap,
        args.execution_deadline_at is None,
        # Each tenant has its own open batch. Debounced runs share one order, so their rule compares tenants.
        *([tenant] if is_batch and (tenant := tenant_of(args.tags)) else []),
    )
    return digest(msgspec.json.encode(options, order="deterministic").decode())


def with_tags(use: OverlapUse, execution: Execution, tags: dict[str, str]) -> OverlapUse | None:
    """Add the tags of a submission that is merged into an execution, or return None if there is no room."""
    own = {
        key: value
        for key, value in sorted(tags.items())
        if execution.tags.get(key) != value and key not in TRACE_TAGS.values()
    }
    if not own or own in use.merged_tags:
        return use
    merged = (*use.merged_tags, own)
    sizes = [len(key) + len(value) for one in merged for key, value in one.items()]
    has_room = len(sizes) <= MERGED_TAGS_MAX and sum(sizes) <= MERGED_TAG_CHARS_MAX
    return replace(use, merged_tags=merged) if has_room else None


def inherited_overlap(original: Execution) -> OverlapUse | None:
    """Return the ``OverlapUse`` of a fork or a failure hook, which is found by its original's merged tags."""
    use = original.overlap
    if use is None or use.submissions == 1:
        return None
    return replace(CLOSED, submissions=use.submissions, merged_tags=use.merged_tags)


def with_key_window(use: OverlapUse, args: CreateExecutionArgs) -> OverlapUse | None:
    """Add the window of a submission's idempotency key, or return None if there is no room."""
    key, window_ms = args.idempotency_key or "", idempotency_window_ms(args.policy)
    windows = dict(use.key_windows or {OTHER_KEYS: window_ms})
    windows.pop(digest(key), None)
    if window_ms != windows[OTHER_KEYS]:
        windows[digest(key)] = window_ms
    return (
        replace(use, key_windows=dict(sorted(windows.items()))) if len(windows) <= KEY_WINDOWS_MAX else None
    )


def key_window_ms(execution: Execution, key: str) -> int:
    """Return how long one of the idempotency keys that are bound to an execution outlasts its end."""
    use = execution.overlap
    if use is None or not use.key_windows or key == execution.idempotency_key:
        return idempotency_window_ms(execution.policy)
    return use.key_windows.get(digest(key), use.key_windows[OTHER_KEYS])


def longest_key_window_ms(execution: Execution) -> int:
    """Return how long an execution must be kept after its end for all its idempotency keys."""
    merged = [] if execution.overlap is None else list(execution.overlap.key_windows.values())
    return max([idempotency_window_ms(execution.policy), *merged])
