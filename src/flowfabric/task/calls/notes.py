"""Writing an execution's notes and tags from its handler.

Outside steps, a write is journalled, so re-runs skip it. Inside a step, it happens every time the step runs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

from flowfabric.codec import encode_value
from flowfabric.contracts.ids import Tags, plain_text
from flowfabric.contracts.limits import NAME_CHARS_MAX, TAGS_MAX
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.core.journal.order import Flag
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.core.payloads.merge_patch import patch_document
from flowfabric.reruns.branches import is_inside_step, recording
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.journal import JournalCall
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime
from flowfabric.util.arguments import refusal, require

Execute = Callable[[Any], Awaitable[Any]]
"""A function that executes a command under the lease."""


async def write_notes(runtime: Runtime, notes: dict[str, Any]) -> None:
    """Update the run's notes."""
    patch, _ = encode_value(notes, labels_values=False)

    async def write(fields: dict[str, Any], execute: Execute) -> None:
        async with runtime.notes.writing:
            await execute(WriteNotesArgs(**fields, notes=patch))
            runtime.notes.document = patch_document(runtime.notes.document, patch)

    await write_once(runtime, _key_for(runtime, "note", notes, notes), Role.NOTES, "note", write)


async def write_tags(runtime: Runtime, given: Mapping[str, str]) -> None:
    """Add or replace tags of the execution."""
    tags = dict(given) if isinstance(given, Mapping) else given
    require(tags, Tags, "tags", f'at most {TAGS_MAX} labels with str values, such as {{"invoice": "17"}}')
    for key in tags.keys() & runtime.submissions.carried.variables.keys():
        if tags[key] != runtime.tags.get(key):
            raise refusal(
                "tags",
                key,
                "not a tag that the app carries, which must be the same in every run",
                rule_is="condition",
            )

    async def write(fields: dict[str, Any], execute: Execute) -> None:
        async with runtime.notes.writing:
            await execute(WriteTagsArgs(**fields, tags=tags))
            runtime.tags.update(tags)

    if tags:
        journal_key = _key_for(runtime, "set_tags", map(plain_text, tags), tags)
        await write_once(runtime, journal_key, Role.TAGS, "set_tags", write)


def _key_for(
    runtime: Runtime, method: str, names: Iterable[str], values: Mapping[str, Any]
) -> JournalKey | None:
    if is_inside_step():
        return None
    listed = ", ".join(map(repr, sorted(names)))[: NAME_CHARS_MAX // 2]
    return runtime.journal.next_key(
        f"{method} {listed}",
        alike="from threads",
        fingerprint=digest_of,
        arguments=values,
        repetition=Repetition.HARMLESS,
        is_report=True,
    )


async def write_once(
    runtime: Runtime,
    journal_key: JournalKey | None,
    role: Role,
    method: str,
    write: Callable[[dict[str, Any], Execute], Awaitable[None]],
) -> None:
    """Call ``write`` with the fields of the lease and the journal key, unless the journal has that key."""
    journal = runtime.journal
    async with (
        journal.unjournalled(method)
        if journal_key is None
        else journal.addable(journal_key, is_report=True) as call
    ):
        if journal_key is not None and (entry := journal.find(journal_key, role)) is not None:
            call.ended_at(entry.recorded_at, is_wait=False)
            return
        shielded = None if journal_key is None or role is Role.REPLY else journal.shielded
        expected = 0 if shielded is None else shielded.expected_after_note(call.branch)
        if replay := journal.compensations.replaying():
            await journal.pass_over(replay, at_once=expected > 0)
            if shielded is not None and expected:
                shielded.pass_note(call.branch, expected)
            return
        if shielded is None or not expected:
            if not (runtime.leased.lease.stop_reason and await journal.stopped_cleanup.is_live(call.branch)):
                await runtime.begin()
        elif await _begin_before_registration(runtime, call):
            shielded.pass_note(call.branch, expected)
        name, ordinal = journal_key or (None, 0)
        entry_fields = {"journal_name": name, "journal_ordinal": ordinal}
        with recording() if expected else nullcontext():
            await write(
                {**journal.work, **entry_fields, "follows_state": journal.has_read_state},
                partial(runtime.leased.execute, is_finished_work=expected > 0),
            )
        call.precedes_registration = expected > 0


async def _begin_before_registration(runtime: Runtime, call: JournalCall) -> bool:
    """Begin a note or a tag after a shielded step, and return whether any other call would have been stopped.

    It is admitted wherever the registration is. Only a cancelled handler leaves both to its rollback.
    """
    journal, lease = runtime.journal, runtime.leased.lease
    if call.branch.path in journal.compensations.after_finished_step and not call.task.cancelling():
        return True
    if lease.pending_stop is not None and not lease.is_interrupted:
        await journal.save(call.log)
        return True
    try:
        await runtime.begin()
    except asyncio.CancelledError:
        was_cancelled = call.listed is not None and call.listed.flags & Flag.CANCELLED
        if call.is_cancel_requested or was_cancelled or lease.is_interrupted or lease.is_rehearsal:
            raise
        with recording():  # The branch's group has ended without it.
            await journal.save(call.log)
        return True
    return False
