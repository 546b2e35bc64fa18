"""Searching the inputs and results of a scan's executions for a text.

No index has these values, so one call reads a bounded number of executions and of bytes.

For a reader, values are masked before they are compared. Filtering the hits afterwards would let the cursor
confirm a guess of a secret.
"""

from collections.abc import AsyncIterator
from typing import Final

import msgspec

from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.core.outlines import Outline
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.records import ExecutionResult, Payload, key_for
from flowfabric.core.state import is_terminal
from flowfabric.engine.operations.lists import load_records
from flowfabric.stores.base import Store
lazy from flowfabric.core.payloads.payload_text import WantedText
lazy from flowfabric.engine.context import Context
lazy from flowfabric.engine.value_masks import ValueMasks

BYTES_PER_CALL: Final = 4 * 1_024 * 1_024
"""The size of stored values after which a call reads no further execution."""
SEARCHED_FIELDS: Final = "execution_kind payload_encoding phase has_result replay_count"


class TextMatches(msgspec.Struct):
    """The outcome of one call, as execution ids in the order of the scan."""

    listed: list[str] = []
    unreadable: list[str] = []
    searched: int = 0
    stopped_after: str | None = None
    """The last execution that was searched, if a limit was reached."""


async def search_text(
    engine: Context, batches: AsyncIterator[list[Outline]], args: ListExecutionSummariesArgs
) -> TextMatches:
    """Search outlines with ``SEARCHED_FIELDS`` until the page is full or ``BYTES_PER_CALL`` are read."""
    assert args.filter.contains is not None
    wanted, masks = WantedText(args.filter.contains), ValueMasks(engine)
    found, bytes_left = TextMatches(), BYTES_PER_CALL
    async for batch in batches:
        while batch:
            loaded = await _load_values(engine.store, batch, bytes_left)
            del batch[: len(loaded)]
            for execution, values in loaded:
                is_match = is_coded = False
                for value in values:
                    data, is_input = value.data, isinstance(value, Payload)
                    encoding = execution.payload_encoding if isinstance(value, Payload) else value.encoding
                    bytes_left -= len(data)
                    if coded_header(data, encoding) is not None:
                        is_coded = True
                        continue
                    # Mask every value, not only the hits, so that the time taken confirms no guess either.
                    if args.masks_secrets:
                        if is_input:
                            data = await masks.input(data, execution.namespace, execution.execution_kind)
                        data = await masks.tokens(data)
                    is_match = is_match or wanted.is_in(data, encoding)
                found.searched += 1
                if is_coded and not is_match:
                    found.unreadable.append(execution.execution_id)
                if is_match or (is_coded and args.with_unreadable):
                    found.listed.append(execution.execution_id)
                if bytes_left <= 0 or len(found.listed) >= args.limit:
                    found.stopped_after = execution.execution_id
                    return found
    return found


async def _load_values(
    store: Store, executions: list[Outline], bytes_max: int
) -> list[tuple[Outline, list[Payload | ExecutionResult]]]:
    """Load the values of the first executions, up to and including the one that reaches ``bytes_max``."""
    keys = [_value_keys(execution) for execution in executions]
    sizes = {key: PAYLOAD_BYTES_MAX for own in keys for key in own}
    if hasattr(store, "record_sizes"):
        sizes = await store.record_sizes(list(sizes))
    values: dict[str, list[Payload | ExecutionResult]] = {}
    for execution, own in zip(executions, keys, strict=True):
        values[execution.execution_id] = []
        if (bytes_max := bytes_max - sum(sizes.get(key, 0) for key in own)) <= 0:
            break
    for record in await load_records(store, [key for own in keys[: len(values)] for key in own]):
        if isinstance(record, Payload | ExecutionResult):
            values[record.execution_id].append(record)
    return list(zip(executions, values.values(), strict=False))


def _value_keys(execution: Outline) -> list[str]:
    keys = [key_for(Payload, execution.execution_id)]
    if execution.has_result and is_terminal(execution):
        keys.append(key_for(ExecutionResult, f"{execution.execution_id}/{execution.replay_count}"))
    return keys
