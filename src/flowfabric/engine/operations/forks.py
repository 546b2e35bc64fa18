"""Forking an execution: selecting the journal entries that precede a step, and copying them in chunks.

The step runs again, and so does every step of any branch that was recorded after it ended. A fork's deadline
and new input are treated as in a replay. A flow member's fork is outside the flow, but has the same inputs.
"""

import uuid
from typing import Final

from flowfabric import errors
from flowfabric.contracts.forks import ExecutionForked, ForkExecutionArgs
from flowfabric.contracts.limits import SUBMIT_BYTES_MAX
from flowfabric.core.commands import CopyJournalArgs
from flowfabric.core.filters import failure_step_of
from flowfabric.core.indexes import JOURNAL, index_scope
from flowfabric.core.journal import roles
from flowfabric.core.journal.roles import Role
from flowfabric.core.records import Execution, JournalRecord, key_for
from flowfabric.core.rules.forks import refuse_undone
from flowfabric.core.rules.journal import journal_entry, published_waitpoint_id
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import index_pages, require_execution
from flowfabric.engine.operations.registry import operation
from flowfabric.stores.base import split_tag
lazy from flowfabric.core.journal.order import Flag, decode_splice
lazy from flowfabric.engine.context import Context

ENTRIES_PER_COMMIT: Final = 256
NAMES_SHOWN: Final = 50


@operation(ForkExecutionArgs)
async def fork_execution(engine: Context, args: ForkExecutionArgs, envelope: Envelope) -> ExecutionForked:
    """Submit a copy of an execution that resumes from a given step.

    Raises:
        ExecutionNotFound: the execution does not exist.
        InvalidInput: the execution never called this step.
        ReplayNotAllowed: a rollback has undone work that precedes the step.
    """
    original = await require_execution(engine, args.execution_id, envelope.namespace)
    journal = await _journal_in_order(engine, original)
    try:
        entries = _entries_before(args.step, journal, original)
    except errors.InvalidInput:
        # The step is also missing if the execution has been removed meanwhile.
        await require_execution(engine, args.execution_id, envelope.namespace)
        raise
    keeps_state_change = _keeps_state_change(original, journal, entries)
    refuse_undone(original, entries, args.step)
    # Waitpoints belong to the original execution. Copy the journal entry of a waitpoint only if the signal
    # that it received is copied too. Otherwise the fork creates a new waitpoint.
    published = {published_waitpoint_id(entry) for entry in entries if entry.role in ("", Role.WAITPOINT)}
    answered = {signal.waitpoint_id for entry in entries for signal in journal_entry(entry).signals}
    unanswered = published - answered - {None}
    entries = [entry for entry in entries if published_waitpoint_id(entry) not in unanswered]

    # The fork shares the original's partition, so that one commit can write both.
    own_id, partition = split_tag(args.execution_id)
    fork_id = partition + str(uuid.uuid5(uuid.UUID(own_id), f"{envelope.request_id}\n{args.step}"))
    largest = max((len(entry.value or b"") for entry in entries), default=0)
    size = max(1, min(ENTRIES_PER_COMMIT, SUBMIT_BYTES_MAX // (largest + 1)))
    follows_state = any(entry.follows_state for entry in entries)
    has_compensations = any(entry.compensation is not None for entry in entries)
    for offset in range(0, len(entries) or 1, size):
        piece = CopyJournalArgs(
            request=args,
            fork_id=fork_id,
            entries=tuple(entry.identity for entry in entries[offset : offset + size]),
            offset=offset,
            is_last=offset + size >= len(entries),
            follows_state=follows_state,
            has_compensations=has_compensations,
            keeps_state_change=keeps_state_change,
        )
        if not await engine.execute_direct(piece, envelope):
            break
    return ExecutionForked(execution_id=fork_id)


async def _journal_in_order(engine: Context, execution: Execution) -> list[JournalRecord]:
    """Return an execution's journal entries in the order in which they were committed.

    Each entry is written only once, so its record version reflects that order.
    """
    scope = index_scope(execution.execution_id, str(execution.journal_generation))
    entries: list[tuple[int, JournalRecord]] = []
    async for rows in index_pages(engine.store, JOURNAL, scope, ENTRIES_PER_COMMIT):
        loaded = await engine.store.load([key_for(JournalRecord, identity) for _, identity in rows])
        entries += [(version, entry) for _, version, entry in loaded.rows if isinstance(entry, JournalRecord)]
    entries.sort(key=lambda item: (item[1].recorded_at, item[0], item[1].position))
    return [entry for _, entry in entries if entry.role != Role.ENDING]


def _entries_before(step: str, entries: list[JournalRecord], original: Execution) -> list[JournalRecord]:
    """Return the journal entries of other calls that precede the outcome of the first use of ``step``.

    The handler sees neither a step's failed tries nor its nested calls, so the entries that other branches
    record meanwhile cannot depend on the step. A step inside a branch or inside another step can be given by
    its own name, without its full path.
    """
    failed_step = failure_step_of(original)
    called = [_calls_in(entry) for entry in entries]
    own = [position for position, calls in enumerate(called) if any(_is_in(step, name) for name, _ in calls)]
    if own:
        # A rollback may have undone what the other branches did meanwhile.
        is_undone = original.rollback is not None or original.is_undone_elsewhere
        interim = set() if is_undone else _interim_positions(step, entries, called, failed_step)
        end = next((position for position in own if position not in interim), len(entries))
        later = {
            journal_key
            for entry, calls in zip(entries[end:], called[end:], strict=True)
            if roles.role_of(entry) is Role.ORDER
            for journal_key in calls
        }
        last = entries[min(end, len(entries) - 1)]
        return [
            entry
            for position, entry in enumerate(entries[:end])
            if position not in interim and not _was_running(entry, last, later)
        ]
    if failed_step == step or _is_in(step, failed_step):
        return entries
    used = [name for calls in called for name, _ in calls if name] + ([failed_step] if failed_step else [])
    names = dict.fromkeys(roles.shown_parts(name)[1] for name in used)
    shown = ", ".join(map(repr, list(names)[:NAMES_SHOWN])) or "none"
    raise errors.InvalidInput(
        field="step", value=repr(step), rule=f"a step that the execution has used: {shown}"
    )


def _keeps_state_change(original: Execution, journal: list[JournalRecord], kept: list[JournalRecord]) -> bool:
    """Return whether a fork keeps entries, and does not repeat the call after which the state was set."""
    if not kept or original.lock is None or not original.lock.has_set_state:
        return False
    identities = {entry.identity for entry in kept}
    return not any(
        original.lock.state_set_after in map(roles.call_digest, _calls_in(entry))
        for entry in journal
        if entry.identity not in identities and roles.role_of(entry) is not Role.ORDER
    )


def _interim_positions(
    step: str, entries: list[JournalRecord], called: list[list[roles.JournalKey]], failed_step: str
) -> set[int]:
    """Return the positions of the tries and the nested calls of ``step``.

    Groups and tasks have nested calls too, but no outcome in the journal, so they do not count. Nor do
    entries without a stored role, whose journals may lack the outcome of a step that failed.
    """
    steps = {
        journal_key
        for entry, calls in zip(entries, called, strict=True)
        if entry.role in (Role.STEP, Role.TRY, Role.FAILURE)
        for journal_key in calls
    }
    positions = set()
    for position, (entry, calls) in enumerate(zip(entries, called, strict=True)):
        if entry.role in ("", Role.ORDER):
            continue
        running = [
            outer
            for name, _ in calls
            for outer, is_group in roles.enclosing_calls(roles.split(name)[0])
            if not is_group and (outer in steps or outer[0] == failed_step)
        ]
        running += calls if entry.role in (Role.TRY, Role.PROCESS) else ()
        if any(_is_named(step, name) for name, _ in running):
            positions.add(position)
    return positions


def _is_in(step: str, name: str) -> bool:
    """Return whether a journal name is that of ``step``, or of a call inside it."""
    outers = (outer for (outer, _), _ in roles.enclosing_calls(roles.split(name)[0]))
    return any(_is_named(step, call) for call in (name, *outers))


def _is_named(step: str, name: str) -> bool:
    """Return whether ``step`` is a call's own name, with any number of the segments of its path before it."""
    parts = roles.parts_of(name)
    return any(roles.unescape(" > ".join(parts[start:])) == step for start in range(len(parts)))


def _calls_in(entry: JournalRecord) -> list[roles.JournalKey]:
    """Return the keys of the calls that a journal entry records or belongs to.

    An entry that stores the order of concurrent calls lists several, including cancelled calls, which have
    no entry of their own.
    """
    role = roles.role_of(entry)
    if role in roles.CALLS:
        return [(name, entry.ordinal) for name in (entry.name, entry.full_name) if name]
    if role in roles.SUFFIXES:
        own, *owners = _with_owners((entry.name, entry.ordinal))
        return [own, *owners] if role is Role.UNDO else owners
    events = decode_splice(entry.value).events if role is Role.ORDER and entry.value else []
    keys = (
        roles.key_of_label(event.key) for event in events if not event.flags & (Flag.SEQUENTIAL | Flag.HINT)
    )
    return [_with_owners(journal_key)[-1] for journal_key in keys if journal_key is not None]


def _with_owners(journal_key: roles.JournalKey) -> list[roles.JournalKey]:
    """Return a key, followed by the keys of the calls to which it is attached."""
    owner = roles.owner_of(journal_key[0])
    return [journal_key, *(_with_owners(owner) if owner else ())]


def _was_running(entry: JournalRecord, fork_point: JournalRecord, later_calls: set[roles.JournalKey]) -> bool:
    """Return whether a journal entry is a sleep or timeout that was still running at the fork point.

    Such an entry is not copied, so the fork starts that timer again.
    """
    if entry.wake_at is None or entry.failed_try or entry.process:
        return False
    return entry.wake_at > fork_point.recorded_at or (entry.name, entry.ordinal) in later_calls
