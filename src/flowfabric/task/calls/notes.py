"""Writing an execution's notes and tags from its handler.

Outside steps, a write is journalled, so re-runs skip it. Inside a step, it happens every time the step runs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from flowfabric.codec import encode_value
from flowfabric.contracts.ids import Tags, plain_text
from flowfabric.contracts.limits import NAME_CHARS_MAX, TAGS_MAX
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.contracts.tags import WriteTagsArgs
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.core.payloads.merge_patch import patch_document
from flowfabric.reruns.branches import is_inside_step
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.util.arguments import refusal, require

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from flowfabric.task.runtime import Runtime


async def write_notes(runtime: Runtime, notes: dict[str, Any]) -> None:
    """Update the run's notes."""
    patch, _ = encode_value(notes)

    async def write(fields: dict[str, Any]) -> None:
        async with runtime.notes.writing:
            await runtime.leased.execute(WriteNotesArgs(**fields, notes=patch))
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

    async def write(fields: dict[str, Any]) -> None:
        async with runtime.notes.writing:
            await runtime.leased.execute(WriteTagsArgs(**fields, tags=tags))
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
    )


async def write_once(
    runtime: Runtime,
    journal_key: JournalKey | None,
    role: Role,
    method: str,
    write: Callable[[dict[str, Any]], Awaitable[None]],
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
        if replay := journal.compensations.replaying():
            await journal.pass_over(replay)
            return
        await runtime.begin()
        name, ordinal = journal_key or (None, 0)
        entry_fields = {"journal_name": name, "journal_ordinal": ordinal}
        await write({**journal.work, **entry_fields, "follows_state": journal.has_read_state})
