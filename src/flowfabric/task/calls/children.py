"""Submitting child executions once, waiting for them without occupying a worker, and reading their results.

The journal has one entry for all the children of a call. Their results are stored with the children, and each
re-run reads them from there. A result is copied into the journal only if it is small and the call has a
single child.

In a replay, a child from ``submit`` whose failure the parent has handled, or that a client has cancelled
without its parent, runs again only if the parent awaits it again. A fork does not submit such a child again,
nor one that was submitted in a recorded step or by a completed child; replay that one by its id.
"""

import asyncio
import functools
import itertools
from collections.abc import Collection, Coroutine, Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.client.runs import result_of
from flowfabric.client.submissions import SubmitOptions
from flowfabric.codec import Undecodable
from flowfabric.contracts.children import (
    CancelChildrenArgs,
    ChildGroupEntry,
    ChildGroupView,
    ReadChildGroupArgs,
    SubmitChildrenArgs,
)
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.journal import JournalEntry, ReadJournalArgs
from flowfabric.contracts.limits import CHILDREN_MAX, CHILDREN_PER_COMMIT, NAME_CHARS_MAX, PAYLOAD_BYTES_MAX
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.states import PublicState
from flowfabric.core.journal.contract import Rule, type_misfit
from flowfabric.core.journal.roles import Role, owner_of, role_of, split
from flowfabric.handlers import Handler, Target, unbound
from flowfabric.handlers.set_order import with_input_digest
from flowfabric.reruns.branches import current_lineage, current_members, current_tries, is_inside_step
from flowfabric.task.calls.deadlines import Deadline
from flowfabric.task.calls.own_lock import wait_for_own_lock
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import JournalCall, waits_label
from flowfabric.task.journal.reserved_blocks import open_block_ids
from flowfabric.task.journal.step_values import NO_RESULT
from flowfabric.task.journal.waits import Wait
from flowfabric.task.matching.corrections import Correction
from flowfabric.task.matching.fingerprints import fingerprint_of_inputs, is_reordered
from flowfabric.task.runtime import Runtime
from flowfabric.task.stored_errors.exceptions import StepFailure
from flowfabric.util.arguments import refusal

_EFFECTS: Final = frozenset({Role.STEP, Role.CHILDREN, Role.SUBMISSION})

FAILURE_CHARS_MAX: Final = 80_000

STOP_POLL_S: Final = 0.05
"""How often a parent looks whether the worker of a cancelled child, which is to run again, has stopped it."""
FORK_POLL_MS: Final = 60_000
"""How often a forked execution polls the unfinished children of the original execution.

Polling is needed because a child that ends wakes only its own parent.
"""


def call_child(
    runtime: Runtime, handler: Target[Any] | str, value: Any, options: SubmitOptions
) -> Coroutine[Any, Any, Any]:
    """Implement ``Task.call``."""
    handler, value = unbound(handler, value)
    return Group(runtime, handler, [value], options, is_single=True).call()


def map_children(
    runtime: Runtime,
    handler: Handler[..., Any] | str,
    items: Iterable[Any],
    *,
    concurrency: int | None,
    return_exceptions: bool,
) -> Coroutine[Any, Any, list[Any]]:
    """Implement ``Task.map``."""
    inputs = list(itertools.islice(items, CHILDREN_MAX + 1))
    if len(inputs) > CHILDREN_MAX:
        raise refusal("items", len(inputs), f"at most {CHILDREN_MAX}; map over batches of them")
    if concurrency is not None and concurrency >= len(inputs):
        concurrency = None
    return Group(runtime, handler, inputs, {}, is_single=False).map(
        concurrency, return_exceptions=return_exceptions
    )


async def cancel_children_of(runtime: Runtime, lost: Collection[str]) -> bool:
    """Cancel the children that these branches submitted in any run, and return whether there were any."""
    children = runtime.children
    if children.sending:
        await asyncio.wait(children.sending)
    entries = children.take_groups_of(lost)
    for entry in entries:
        await _cancel_group(runtime, entry)
    return bool(entries)


async def _cancel_group(runtime: Runtime, entry: ChildGroupEntry) -> None:
    # A forked execution must not cancel the children of the original execution.
    if entry.parent_id == runtime.execution_id:
        reason = "the branch of its parent that waited for it was cancelled"
        await runtime.leased.execute(
            CancelChildrenArgs(**runtime.journal.work, group=entry.group, reason=reason)
        )


def _signalled_id(entry: JournalEntry) -> str | None:
    """Return the id of the execution to which an entry records a signal, or None."""
    words = split(entry.full_name or entry.name)[1].split(" ")
    return words[1] if role_of(entry) is Role.RUN_CALL and words[0] == "ff.run.signal" else None


def _failed_name(entry: JournalEntry) -> str | None:
    """Return the name, without its path, of the call whose failure an entry records, or None."""
    owner = owner_of(entry.name) if role_of(entry) is Role.FAILURE else None
    return None if owner is None else split(owner[0])[1]


class FailedChildren(Exception):
    """The failures of children that were returned to a handler instead of being raised.

    This class is an exception so that it can be stored in the journal like a caught error. Its ``args`` are a
    list of distinct failure texts, and a list with one row per failed child. The rows refer to the texts by
    index.
    """

    @classmethod
    def among(cls, views: Sequence[RunView]) -> FailedChildren:
        """Collect the failures of these children. Texts are truncated if they do not fit the journal."""
        texts: dict[str, int] = {}
        rows = []
        for position, view in enumerate(views):
            if view.public_state is not PublicState.COMPLETED:
                reasons = (view.failure_category, view.failure_reason, view.cancellation_reason)
                numbers = [texts.setdefault(text, len(texts)) for text in reasons]
                rows.append(
                    [position, str(view.public_state), view.total_attempt_count, view.completed_at, *numbers]
                )
        room = FAILURE_CHARS_MAX // len(texts) if sum(map(len, texts)) > FAILURE_CHARS_MAX else None
        return cls([text[:room] for text in texts], rows)

    def restore(self, views: Sequence[RunView]) -> list[RunView]:
        """Return the children's views, with each failed child's state replaced by its stored failure.

        A re-run thus sees the same failures even if an operator has replayed the children since.
        """
        (texts, rows), restored = self.args, list(views)
        for position, state, attempts, completed_at, category, reason, cancellation in rows:
            restored[position] = replace(
                views[position],
                public_state=PublicState(state),
                total_attempt_count=attempts,
                completed_at=completed_at,
                failure_category=texts[category],
                failure_reason=texts[reason],
                cancellation_reason=texts[cancellation],
                result=None,
            )
        return restored

    def __str__(self) -> str:
        return f"{len(self.args[1])} children have not completed"


class Group:
    """The children of one ``call``, ``submit`` or ``map``. Constructing it allocates a journal key.

    Attributes:
        entry: the group's journal entry, available once the group is submitted.
        result_type: the result type of the children's handler.
        is_detached: whether the group's single child is independent of its parent.
    """

    entry: ChildGroupEntry

    def __init__(
        self,
        runtime: Runtime,
        handler: Handler[..., Any] | str,
        inputs: Sequence[Any],
        options: SubmitOptions,
        *,
        is_single: bool,
        is_detached: bool = False,
    ) -> None:
        submissions = runtime.submissions
        submissions.require_child(handler, options)
        self.result_type, self.is_detached = submissions.result_type(handler), is_detached
        self._runtime, self._submissions = runtime, submissions
        options = submissions.with_context_of(runtime.tags, options)
        self._handler, self._inputs, self._options = handler, inputs, options
        self._kind = handler if isinstance(handler, str) else handler.kind
        self.journal_key = runtime.journal.next_key(
            f"{'child' if is_single else 'children'} {self._kind}"[:NAME_CHARS_MAX],
            fingerprint=fingerprint_of_inputs,
            arguments=inputs,
        )
        self._result_key = attachment_key(self.journal_key, Role.CHILD_RESULT, 0) if is_single else None
        self._entry_key = self.journal_key
        self._resumes = is_inside_step()
        """Whether to resume the children that were cancelled earlier in this attempt.

        The value is True inside a step, because each new try of the step needs the children again.
        """
        self._fingerprint = self._basis = 0
        self._is_new = False
        """Whether the group was just submitted, so that there are no results to read yet."""
        self._is_awaited = True
        """Whether the handler needs the children's outcomes. After ``submit`` it may never ask for them."""
        self._is_left_ended = False
        """Whether a replay has skipped the child, which a client cancelled or whose failure was handled."""

    async def call(self) -> Any:
        """Submit the single child and return its result."""
        async with self._runtime.journal.call(self.journal_key) as call:
            call.arguments, call.on_cancel = self._inputs, functools.partial(self._give_up, call)
            self._look_up()
            await call.raise_stored_failure()
            await self._submit()
            return await self.only_result(call, None)

    async def start(self) -> None:
        """Submit the single child without waiting for it."""
        self._resumes = self._is_awaited = False
        async with self._runtime.journal.call(self.journal_key) as call:
            if (entry := self._look_up()) is not None:
                call.ended_at(entry.recorded_at, is_wait=False)
            await call.raise_stored_failure()
            await self._submit()

    async def require_outcome(self) -> None:
        """Run a child again that a replay has skipped, now that the handler needs a new outcome from it."""
        if self._is_left_ended:
            self._is_awaited, self._is_left_ended = True, False
            await self._submit()

    async def has_failed(self) -> bool:
        """Return whether the single child has ended without success."""
        return (await self._read(0)).failure is not None

    async def is_open(self) -> bool:
        """Return whether the single child has yet to end."""
        return (await self._read(0, with_open=True)).ended[0].completed_at is None

    async def map(self, concurrency: int | None, *, return_exceptions: bool) -> list[Any]:
        """Submit all children and return their results."""
        async with self._runtime.journal.call(self.journal_key) as call:
            call.arguments, call.on_cancel = self._inputs, functools.partial(self._give_up, call)
            recorded = self._look_up()
            failures = await self.stored_failures(call)
            if not self._inputs and recorded is None:
                return []
            if failures is None:
                await self._submit(concurrency=concurrency, waits_for_all=return_exceptions)
            else:
                self._find_entry()
            views = await (
                self.ends(call, failures) if return_exceptions else self._until_decided(call, None)
            )
            results = []
            for view in views:
                try:
                    results.append(self.result_of(view))
                except errors.RunEnded as error:
                    if not return_exceptions:
                        await self._stop_if_cancelled(view)
                        raise
                    results.append(error)
            return results

    def refuse_wait_for_own_lock(self) -> None:
        """Raise ``InvalidInput`` if the single child is queued for the lock that its submitter holds."""
        lock = self._runtime.claim.lock
        if lock and self._submissions.lock_of(self._handler, self._inputs[0], self._options) == lock:
            raise wait_for_own_lock(f"The child {self._kind!r}", lock, self._runtime.claim.places)

    @property
    def has_recorded_result(self) -> bool:
        """Whether the engine has copied the single child's result into the journal."""
        return self._result_key in self._runtime.journal.recorded

    async def only_result(self, call: JournalCall, deadline: Deadline | None) -> Any:
        """Wait for the single child and return its result."""
        journal = self._runtime.journal
        recorded = None if self._result_key is None else journal.recorded.get(self._result_key)
        if recorded is not None:
            await self._end_wait(call, deadline, recorded.recorded_at)
            return None if recorded.value == NO_RESULT else journal.value_of(recorded, self.result_type)
        [view] = await self._until_decided(call, deadline)
        try:
            return self.result_of(view)
        except errors.RunEnded:
            await self._stop_if_cancelled(view)
            raise

    def result_of(self, view: RunView) -> Any:
        """Return a finished child's result.

        If the result has the wrong type, the parent execution is held back until its code changes.
        """
        try:
            result = result_of(view, self.result_type)
        except Undecodable as error:
            self._runtime.leased.hold_back(
                type_misfit(f"the result of the child {self._kind!r} does not fit its type: {error}")
            )
        self._runtime.matcher.note_received(result, self.result_type, self.journal_key)
        return result

    async def stored_failures(self, call: JournalCall) -> FailedChildren | None:
        """Return the child failures that were returned to an earlier run, or None if there were none.

        If the call raised an exception in an earlier run and the handler caught it, raise that exception
        again.
        """
        try:
            await call.raise_stored_failure()
        except FailedChildren as failures:
            return failures
        return None

    async def ends(
        self, call: JournalCall, failures: FailedChildren | None, deadline: Deadline | None = None
    ) -> list[RunView]:
        """Return the final state of every child.

        If the handler has continued after a child's failure, re-runs see the same failure, just as they see
        an exception that the handler has caught.
        """
        runtime = self._runtime
        views: list[RunView] = []
        if failures is not None:
            while len(views) < self.entry.size:
                views += (await self._read(len(views), with_open=True)).ended
            if any(view.completed_at is None for view in failures.restore(views)):
                views = await self._until_decided(call, None)
            return failures.restore(views)
        views = await self._until_decided(call, deadline)
        if any(view.cancellation_reason for view in views) and runtime.journal.compensations.replaying():
            # The children were cancelled together with their parent, so a rollback stops re-running the
            # handler at this call.
            await runtime.begin()
        if any(view.public_state is not PublicState.COMPLETED for view in views):
            call.fails_with(FailedChildren.among(views))
        return views

    def _give_up(self, call: JournalCall) -> None:
        """Arrange for the children of a cancelled call to be cancelled when the handler continues.

        If the call is in a stopped branch of a ``race`` or a similar group, that group cancels the children
        instead.
        """

        async def cancel() -> None:
            if self._runtime.children.sending:
                await asyncio.wait(self._runtime.children.sending)
            if hasattr(self, "entry"):
                await _cancel_group(self._runtime, self.entry)

        assert call.log is not None
        if not call.branch.is_stopped:
            call.log.cleanups.append(cancel)

    def _look_up(self) -> JournalEntry | None:
        """Return the journal entry for this group of children.

        If the inputs are in a different order than before, the parent execution is held back.
        """
        journal, name = self._runtime.journal, self.journal_key[0]
        entry = journal.find(self.journal_key, Role.CHILDREN)
        recorded = 0 if entry is None else entry.fingerprint
        self._fingerprint = fingerprint_of_inputs(name, self._inputs)
        if recorded and is_reordered(recorded, journal.leased.stored_fingerprint(self._fingerprint)):
            journal.leased.hold_back(
                Rule.DETERMINISM.cited(
                    f"{name!r} has the same items as before this re-run, but in another order",
                    "Sort the items, or take them from the handler's input or from a step's result",
                )
            )
        self._basis = self._runtime.basis_in(journal.branch())
        self._runtime.matcher.compare(
            self.journal_key, entry, self._fingerprint, self._inputs, fingerprint_of_inputs, basis=self._basis
        )
        return entry

    async def _submit(self, *, concurrency: int | None = None, waits_for_all: bool = False) -> None:
        """Submit the children that have not been submitted yet, or that must run again."""
        runtime, size = self._runtime, len(self._inputs)
        offset = await self._submit_from()
        if offset is None:
            return
        creations = await self._submissions.creations(
            runtime.leased, self._handler, self._inputs, self._options
        )
        creations = list(map(with_input_digest, creations, self._inputs, strict=True))
        if runtime.matcher.correction is not None:
            await self._require_unmoved(runtime.matcher.correction, creations)
        limited_steps = [
            waits_label(one.journal_key) for one in current_tries() if one.has_deadline and self._is_awaited
        ]
        while offset is not None:
            piece = creations[offset : offset + CHILDREN_PER_COMMIT]
            sizes = itertools.accumulate(len(creation.input_payload) for creation in piece)
            command = SubmitChildrenArgs(
                **runtime.journal.work,
                name=self._entry_key[0],
                ordinal=self._entry_key[1],
                resumes=self._resumes,
                size=size,
                offset=offset,
                children=tuple(piece[: max(1, sum(total <= PAYLOAD_BYTES_MAX for total in sizes))]),
                concurrency=concurrency,
                waits_for_all=waits_for_all,
                detach=self.is_detached,
                result_name=None if self._result_key is None else self._result_key[0],
                lineage=() if self.is_detached else (*current_lineage(), *limited_steps),
                fingerprint=self._fingerprint,
                basis=self._basis,
                role=str(Role.CHILDREN if self._entry_key == self.journal_key else Role.RESUBMISSION),
                full_name=runtime.journal.full_name(self._entry_key),
                follows_state=runtime.journal.has_read_state,
                block_ids=open_block_ids() if self._is_awaited else None,
            )
            await runtime.begin()
            sending = asyncio.create_task(self._send(command), name="flowfabric children")
            runtime.children.sending.add(sending)
            sending.add_done_callback(runtime.children.sent)
            if (offset := await asyncio.shield(sending)) == command.offset:
                await asyncio.sleep(STOP_POLL_S)
        self._is_new = True

    async def _require_unmoved(
        self, correction: Correction, creations: Sequence[CreateExecutionArgs]
    ) -> None:
        """Hold the parent back if its corrected input has moved an item to or from a completed child."""
        runtime, journal = self._runtime, self._runtime.journal
        await runtime.begin()
        if (entry := journal.recorded.get(self._entry_key)) is None:
            correction.compare(self.journal_key, self._fingerprint)
            return
        is_same = entry.fingerprint == runtime.leased.stored_fingerprint(self._fingerprint) != 0
        if is_same or self.entry.size == 1 or not correction.is_checked(entry):
            return
        views: list[RunView] = []
        while len(views) < self.entry.size:
            page = (await self._read(len(views), with_open=True)).ended
            reads = (ReadRunArgs(execution_id=view.execution_id, with_input=True) for view in page)
            views += await asyncio.gather(*map(runtime.leased.execute, reads))
        old, new = [view.input for view in views], [creation.input_payload for creation in creations]
        old_items, new_items = set(old), set(new)
        for view, before, now in zip(views, old, new, strict=True):
            has_moved = before != now and (before in new_items or now in old_items)
            if has_moved and view.public_state is PublicState.COMPLETED:
                correction.refuse_moved_item(self.journal_key)

    async def _send(self, command: SubmitChildrenArgs) -> int | None:
        submitted = await self._runtime.leased.execute(command)
        self.entry = submitted.entry
        self._runtime.children.add(submitted.entry)
        return submitted.submit_from

    def _find_entry(self) -> ChildGroupEntry | None:
        """Return the group's latest journal entry, or None if it has not been submitted."""
        runtime = self._runtime
        while attachment_key(self._entry_key, Role.RESUBMISSION, 0) in runtime.journal.recorded:
            self._entry_key = attachment_key(self._entry_key, Role.RESUBMISSION, 0)
        recorded = runtime.journal.recorded.get(self._entry_key)
        if recorded is None:
            return None
        entry: ChildGroupEntry = runtime.journal.value_of(recorded, ChildGroupEntry)
        self.entry = entry
        if entry.size != len(self._inputs):
            if (correction := runtime.matcher.correction) is not None and correction.is_checked(recorded):
                correction.refuse_moved_item(self.journal_key)
            raise errors.JournalMismatch(
                f"{recorded.name!r} had {entry.size} items before, and has {len(self._inputs)} now. The "
                "items must be the same in every re-run, so take them from the handler's input or from a "
                "step's result.",
                name=recorded.name,
            )
        return entry

    async def _submit_from(self) -> int | None:
        """Return the index of the first child to submit, or None if earlier runs submitted all of them."""
        runtime, entry = self._runtime, self._find_entry()
        if entry is None:
            return 0
        if self.has_recorded_result or self.is_detached or any(one.has_lost for one in current_members()):
            return None
        is_own = entry.parent_id == runtime.execution_id
        if (
            is_own
            and entry.size == 1
            and entry.attempt_index == runtime.claim.attempt_index
            and not self._resumes
        ):
            return None
        while (group := await self._read(0, with_results=False)).is_stopping:  # noqa: ASYNC110 - it reads the store
            await asyncio.sleep(STOP_POLL_S)
        if is_own and group.submit_from is None:
            return None
        if not is_own and (not group.is_lost or runtime.journal.compensations.replaying()):
            return None
        is_called_off = group.is_called_off and not (is_own and group.undoes_cancellation)
        if not self._is_awaited and (is_called_off or self._has_handled_failure()):
            # A fork's new child would have another id, so a fork cannot submit it later.
            self._is_left_ended = is_own
            return None
        if group.is_undone:
            await self._refuse_restart_after_signals()
        if is_own:
            return group.submit_from
        if entry.size == 1 and not group.is_undone:
            await self._hold_back_repeated_steps()
        self._entry_key = attachment_key(self._entry_key, Role.RESUBMISSION, 0)
        return 0

    def _has_handled_failure(self) -> bool:
        """Return whether the handler has gone on after the child's failure in ``result`` or ``wait``."""
        journal, number = self._runtime.journal, self.entry.group
        names = f"result of child {number}", f"end of child {number}"
        for recorded in (failure for name in names for failure in journal.select(_failed_name, name)):
            owner = owner_of(recorded.name)
            if owner is not None and recorded.ordinal == journal.count(owner, Role.RETRY):
                classes = {name for _, name in journal.value_of(recorded, StepFailure).classes}
                if classes & {errors.RunEnded.__name__, FailedChildren.__name__}:
                    return True
        return False

    async def _refuse_restart_after_signals(self) -> None:
        """Raise ``ReplayNotAllowed`` if a rolled-back child has exchanged signals with its parent."""
        runtime, entry = self._runtime, self.entry
        if runtime.journal.select(_signalled_id, entry.first_child_id) or any(
            _signalled_id(recorded) == entry.parent_id for recorded in await self._journal_of_child()
        ):
            raise errors.ReplayNotAllowed(
                f"The child {entry.first_child_id} was rolled back and would start from nothing, but the "
                "signals between it and its parent would not be sent again. Replay the parent without its "
                "journal.",
                execution_id=runtime.execution_id,
            )

    async def _hold_back_repeated_steps(self) -> None:
        """Hold a fork back if a new child would repeat the recorded work of the original's child."""
        if any(role_of(recorded) in _EFFECTS for recorded in await self._journal_of_child()):
            self._runtime.leased.hold_back(
                f"the original's child {self.entry.first_child_id} has not completed, and a new child would "
                "repeat its recorded steps. Replay that child with its journal, or fork from before its "
                "submission"
            )

    async def _journal_of_child(self) -> Sequence[JournalEntry]:
        read = ReadJournalArgs(execution_id=self.entry.first_child_id)
        return (await self._runtime.leased.execute(read)).entries

    async def _stop_if_cancelled(self, ended: RunView) -> None:
        """Stop the handler at this call if the parent has been cancelled.

        When a rollback re-runs the handler, a child that failed without being cancelled does not stop the
        handler. The child's failure is raised instead, as it was in the original run.
        """
        if ended.cancellation_reason or not self._runtime.journal.compensations.replaying():
            await self._runtime.begin(is_wait=True)

    async def _until_decided(self, call: JournalCall, deadline: Deadline | None) -> list[RunView]:
        """Wait for the children, and return the views of all of them.

        If one child's failure ends the wait early, only that child's view is returned.

        Raises:
            TimeoutError: the deadline passed before the children had finished.
        """
        runtime, entry = self._runtime, self.entry
        views: list[RunView] = []
        while len(views) < entry.size:
            page = ChildGroupView() if self._is_new else await self._read(len(views))
            self._is_new = False
            if page.failure is not None:
                views = [page.failure]
                break
            views += page.ended
            if page.ended:
                continue
            await runtime.begin(is_wait=True)
            instants = [] if deadline is None else [await deadline.start()]
            is_own = entry.parent_id == runtime.execution_id
            if not is_own:
                instants.append(await runtime.leased.now() + FORK_POLL_MS)
            wake_at = min(filter(None, instants), default=None)
            await runtime.waits.until_over(Wait(wake_at=wake_at, group=entry.group if is_own else None))
        await self._end_wait(call, deadline, max((view.completed_at or 0 for view in views), default=0))
        return views

    async def _end_wait(self, call: JournalCall, deadline: Deadline | None, ended_at: int) -> None:
        # Do not enforce the deadline for old journals. Under an earlier release, the handler may have
        # continued with a result that arrived after the deadline.
        if deadline is not None and not self._runtime.run.has_old_names:
            await deadline.require_met(ended_at)
        call.ended_at(ended_at)

    async def _read(
        self, offset: int, *, with_results: bool = True, with_open: bool = False
    ) -> ChildGroupView:
        entry = self.entry
        return await self._runtime.leased.execute(
            ReadChildGroupArgs(
                execution_id=entry.parent_id,
                group=entry.group,
                offset=offset,
                with_results=with_results,
                with_open=with_open,
                resumes=self._resumes,
            )
        )
