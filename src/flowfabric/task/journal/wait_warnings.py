"""The warnings about waits that may never end, or that keep their worker."""

import logging
from collections import Counter
from collections.abc import Iterable

from flowfabric.contracts.leases import ClaimedWork
from flowfabric.reruns.branches import Branch, Member
from flowfabric.task.stored_errors.exceptions import summary
from flowfabric.task.stored_errors.placeholders import inspecting
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


def warn_of_hidden_failures(execution_id: str, waiting: Iterable[Branch]) -> None:
    """Warn of each race whose branches have all failed, except those that wait without a timeout."""
    scopes = {scope: None for branch in waiting for scope in branch.cancel_scopes}
    members = [scope for scope in scopes if isinstance(scope, Member) and scope.race_failures]
    counts = Counter(member.group for member in members)
    for member in {member.group: member for member in members}.values():
        if counts[member.group] + len(member.race_failures) == member.race_size:
            with inspecting():
                error = summary(next(iter(member.race_failures.values())))
            warn(
                log,
                Code.RACE_HIDES_FAILURE,
                f"{execution_id} waits for a signal without a timeout, in a race whose other branches have "
                f"failed: {error}",
                "Signal or cancel the run, and pass fail_fast=True to task.race to get such an error",
                place=member.group,
            )


def warn_of_kept_slot(claim: ClaimedWork, functions: Iterable[str]) -> None:
    """Warn that tasks outside steps keep a waiting handler on its worker."""
    warn(
        log,
        Code.SLOT_KEPT,
        f"the handler {claim.execution_kind!r} of {claim.execution_id} is waiting, but keeps its worker "
        f"slot for tasks that are in no step: {', '.join(sorted(set(functions)))}",
        "Move that work into a step, or open a client that has its own tasks in a worker-scoped dependency; "
        "for an MCP session, use flowfabric.integrations.mcp.MCPTools",
    )
