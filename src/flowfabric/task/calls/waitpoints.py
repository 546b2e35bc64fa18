"""Publishing a waitpoint before the handler waits on it."""

from datetime import timedelta
from typing import Any, Final

from flowfabric.codec.schemas import payload_schema
from flowfabric.contracts.ids import plain_text
from flowfabric.contracts.suspensions import CreatePendingWaitpointArgs
from flowfabric.core.journal.roles import Role
from flowfabric.engine.ids import new_waitpoint_id
lazy from flowfabric.task.journal.signals import PublishedWaitpoint
lazy from flowfabric.task.matching.fingerprints import digest_of
lazy from flowfabric.task.runtime import Runtime

DEFAULT_EXPIRY: Final = timedelta(days=1)
"""The default of ``expires_in``, recognised by its identity. Unlike a given value, it does not end a wait."""


async def create_waitpoint(
    runtime: Runtime, key: str, expires_in_ms: int, payload_type: Any, *, is_default: bool
) -> PublishedWaitpoint:
    """Implement ``Task.create_waitpoint``."""
    journal = runtime.journal
    journal_key = journal.next_key(f"waitpoint {plain_text(key)}", fingerprint=digest_of)
    async with journal.call(journal_key) as call:
        if (entry := journal.find(journal_key, Role.WAITPOINT)) is not None:
            call.ended_at(entry.recorded_at, is_wait=False)
            published: PublishedWaitpoint = journal.value_of(entry, PublishedWaitpoint)
            return published
        await runtime.begin()
        created = await runtime.leased.execute(
            CreatePendingWaitpointArgs(
                execution_id=runtime.execution_id,
                lease_id=runtime.claim.lease_id,
                lease_epoch=runtime.claim.lease_epoch,
                attempt_id=runtime.claim.attempt_id,
                attempt_index=runtime.claim.attempt_index,
                waitpoint_id=new_waitpoint_id(),
                waitpoint_key=key,
                expires_in_ms=expires_in_ms,
                expires_while_active=not is_default,
                payload_schema=payload_schema(payload_type),
                journal_name=journal_key[0],
                journal_ordinal=journal_key[1],
            )
        )
    return PublishedWaitpoint(
        waitpoint_id=created.waitpoint_id,
        waitpoint_key=created.waitpoint_key,
        token=created.waitpoint_token.value,
    )


async def close_waitpoint(runtime: Runtime, waitpoint: PublishedWaitpoint) -> None:
    """Close an unused waitpoint, because an execution can have only a limited number of open waitpoints."""
    journal = runtime.journal
    journal_key = journal.next_key(f"close {waitpoint.waitpoint_key}")
    async with journal.call(journal_key):
        if journal.find(journal_key, Role.WAITPOINT_CLOSURE) is None:
            await runtime.begin()
            await journal.record_marker(
                journal_key, Role.WAITPOINT_CLOSURE, given_up=(waitpoint.waitpoint_id,)
            )
