"""The ``Run`` handle of a child, as returned by ``task.submit``.

To wait for the child or to cancel it, the handle uses the engine commands that are specific to parents and
children, even inside steps. Its other methods are journalled like those of any other ``Run``.

A detached child is an exception, because retention may delete it while its parent is still running. Waiting
for a detached child is therefore journalled like waiting for any other ``Run``.
"""

import sys
from collections.abc import Coroutine
from datetime import timedelta
from functools import partial
from typing import Any

from flowfabric import errors
from flowfabric.client.runs import Run
from flowfabric.client.submissions import SubmitOptions, require_options
from flowfabric.contracts.children import CancelChildrenArgs
from flowfabric.contracts.runs import RunView
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.handlers import Handler, Target, unbound
from flowfabric.reruns.branches import current_branch
from flowfabric.task.calls.children import Group
from flowfabric.task.calls.deadlines import Deadline
from flowfabric.task.calls.run_calls import JournalledCalls
from flowfabric.task.calls.steps import run_step
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.failures import leaves
from flowfabric.task.runtime import Runtime
from flowfabric.util.arguments import milliseconds


def submit_child(
    runtime: Runtime, handler: Target[Any] | str, value: Any, options: SubmitOptions, *, detach: bool
) -> Coroutine[Any, Any, Run[Any]]:
    """Implement ``Task.submit``."""
    handler, value = unbound(handler, value)
    submissions = runtime.submissions
    if detach and submissions.overlaps(handler, options):
        require_options(options)
        options = submissions.with_context_of(runtime.tags, options)
        return _submit_overlapping(runtime, handler, value, options)
    group = Group(runtime, handler, [value], options, is_single=True, is_detached=detach)

    async def start() -> Run[Any]:
        await group.start()
        return ChildRun(runtime, group)

    return start()


async def _submit_overlapping(
    runtime: Runtime, handler: Handler[..., Any] | str, value: Any, options: SubmitOptions
) -> Run[Any]:
    """Submit a detached execution as ``ff.submit`` does, because it may turn out to be an existing one."""
    calls, engine = JournalledCalls(runtime), runtime.leased.engine
    [run] = await runtime.submissions.submit_once(
        calls,
        lambda: engine,
        handler,
        [value],
        options,
        detached_from=lambda: (runtime.execution_id, runtime.journal.work["fence"]),
    )
    return run


class ChildRun[T](Run[T]):
    """A parent's handle to its child execution.

    Waiting for the child frees the parent's worker, and the wait survives crashes.
    """

    def __init__(self, runtime: Runtime, group: Group) -> None:
        leased = runtime.leased
        super().__init__(
            lambda: leased.engine,
            group.entry.first_child_id,
            leased.namespace,
            result_type=group.result_type,
        )
        self._runtime, self._group = runtime, group

    async def result(self, timeout: timedelta | float | None = None) -> T:
        """Wait for the child's result; see ``Run.result``.

        Each call has its own journal key, so that a failure or timeout that the handler catches is recorded.
        """
        if not self._is_in_parent:
            return await super().result(timeout)
        self._group.refuse_wait_for_own_lock()
        journal, group, timeout_ms = self._runtime.journal, self._group, milliseconds(timeout, "timeout")
        alike = str(None if timeout_ms is None else timeout_ms / 1_000)
        journal_key = journal.next_key(f"result of child {group.entry.group}", alike=alike)
        result: T
        if group.is_detached and (journal_key in journal.recorded or not group.has_recorded_result):
            result = group.result_of(await self._recorded_end(journal_key, timeout_ms, must_succeed=True))
            return result
        async with journal.call(journal_key, is_optional=group.is_detached) as call:
            await call.raise_stored_failure()
            await group.require_outcome()
            deadline = Deadline(
                self._runtime, call, journal_key, timeout_ms, f"the child {self.execution_id}"
            )
            result = await group.only_result(call, deadline)
            return result

    async def wait(self, timeout: timedelta | float | None = None) -> RunView:
        """Wait for the child to end; see ``Run.wait``."""
        if not self._is_in_parent:
            return await super().wait(timeout)
        self._group.refuse_wait_for_own_lock()
        journal, group, timeout_ms = self._runtime.journal, self._group, milliseconds(timeout, "timeout")
        alike = "awaited" if timeout_ms is None else f"awaited {timeout_ms}"
        journal_key = journal.next_key(f"end of child {group.entry.group}", alike=alike)
        # Earlier releases journalled this wait as a failed call if the child did not succeed.
        has_stored_failure = timeout_ms is None and (
            attachment_key(journal_key, Role.FAILURE, journal.count(journal_key, Role.RETRY))
            in journal.recorded
        )
        if group.is_detached and not has_stored_failure:
            return await self._recorded_end(journal_key, timeout_ms, must_succeed=False)
        async with journal.call(journal_key, is_optional=group.is_detached) as call:
            if (failures := await group.stored_failures(call)) is None:
                await group.require_outcome()
            subject = f"the child {self.execution_id}"
            deadline = Deadline(self._runtime, call, journal_key, timeout_ms, subject)
            return (await group.ends(call, failures, deadline))[0]

    async def cancel(self, reason: str = "cancelled by its parent", *, rollback: bool = True) -> None:
        """Cancel the child, unless it has already ended. A replay does not run it again.

        Raises:
            InvalidInput: the caller is a fork, and the child is an open child of its original.
        """
        if not self._is_in_parent:
            await super().cancel(reason, rollback=rollback)
            return
        runtime, group, entry = self._runtime, self._group, self._group.entry
        error = sys.exception()
        # A cleanup after a child's failure must not keep a replay from repairing that failure.
        is_cleanup = error is not None and any(isinstance(leaf, errors.RunEnded) for leaf in leaves(error))

        async def send() -> None:
            if entry.parent_id != runtime.execution_id:
                if runtime.claim.rollback is None and not group.has_recorded_result and await group.is_open():
                    raise errors.InvalidInput(
                        f"The child {self.execution_id} belongs to the original {entry.parent_id}, so a fork "
                        "cannot cancel it. Cancel it by its id, or fork from before its submission.",
                        field="execution_id",
                    )
            elif group.is_detached or not (is_cleanup and await group.has_failed()):
                await runtime.leased.execute(
                    CancelChildrenArgs(
                        **runtime.journal.work,
                        group=entry.group,
                        reason=reason,
                        for_good=True,
                        rollback=rollback,
                    )
                )

        journal_key = runtime.journal.next_key(f"cancel child {entry.group}")
        await run_step(runtime, journal_key, partial(send), role=Role.CHILD_CANCELLATION)

    @property
    def _is_in_parent(self) -> bool:
        """Whether the calling code is part of the parent's running handler."""
        branch, run = current_branch(), self._runtime.run
        return not run.is_over and (branch is None or branch.run is run)

    async def _recorded_end(
        self, journal_key: JournalKey, timeout_ms: int | None, *, must_succeed: bool
    ) -> RunView:
        awaited = self._awaited(self.execution_id, must_succeed=must_succeed)
        view: RunView = await JournalledCalls(self._runtime).wait_at(
            journal_key, Role.CHILD_END, self._sender, awaited, timeout_ms
        )
        return view
