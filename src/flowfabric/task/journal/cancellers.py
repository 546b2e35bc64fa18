"""Telling a step that a sibling's failure has cancelled from one that the handler has given up.

Groups are the only source of the former, so any other cancellation is a lost race, a timeout or the handler's
own ``cancel()``. The innermost cause counts. A re-run finds the same one, because it follows the order.
"""

import asyncio
from typing import Any

from flowfabric.reruns.branches import Branch, Member
from flowfabric.reruns.lifetimes.services import host_of


def is_given_up(branch: Branch, called_at: int) -> bool:
    """Return whether a call from this tick was cancelled for another reason than a sibling's failure."""
    assert branch.gate is not None
    timed_out = {timer.task for timer in branch.gate.timers.fired if timer.fired_at[0] > called_at}
    failed_hosts = {host_of(group) for group in branch.run.task_groups or () if _errors_of(group)}
    for outer in branch.lineage():
        if outer.caller in timed_out:
            return True
        if outer.caller in failed_hosts or (outer.group is not None and _has_failed(outer.group)):
            return False
        member = outer.cancel_scopes[-1] if outer.is_member else None
        if isinstance(member, Member) and member.is_given_up is not None:
            return member.is_given_up
    return True


def _has_failed(group: Any) -> bool:
    """Return whether a task or the body of a task group has raised an exception."""
    # asyncio does not list the body's exception, but has no other reason to abort under an uncancelled host.
    is_aborting, host = getattr(group, "_aborting", False), host_of(group)
    return bool(_errors_of(group)) or (
        is_aborting and isinstance(host, asyncio.Task) and not host.cancelling()
    )


def _errors_of(group: Any) -> list[BaseException]:
    """Return the errors that an open task group of asyncio or AnyIO has collected."""
    errors = getattr(group, "_errors", None) or getattr(group, "_exceptions", None) or ()
    return [error for error in errors if not isinstance(error, asyncio.CancelledError)]
