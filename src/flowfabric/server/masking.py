"""Masking what a caller may not see in a response.

Workers and operators see everything. For other callers, diagnostics lose all their secrets, and values lose
only what is known to be secret: answer tokens, which would let the caller answer in another person's place,
and the password fields of inputs and of calls that people approve.
"""

import asyncio
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.packed import MSGPACK, pack
from flowfabric.contracts.runs import RunView
from flowfabric.core.diagnostics import masked_outcome
from flowfabric.engine.value_masks import note_signing_keys, without_tokens
from flowfabric.util.answer_tokens import has_candidate
lazy from flowfabric.engine.engine import Engine

INLINE_BYTES_MAX: Final = 256 * 1_024
"""The size above which an outcome, such as a page of long logs, is masked outside the event loop."""


async def without_secrets[R](engine: Engine, outcome: R, kind: Any, *, is_for_submitter: bool = False) -> R:
    """Return an outcome with its diagnostics and its answer tokens masked.

    Args:
        engine: the engine, which knows the ids of the signing keys.
        outcome: the outcome to mask.
        kind: the outcome's type.
        is_for_submitter: whether to leave the answer tokens in results, notes and frames.
    """
    packed = pack(outcome, MSGPACK)
    may_hold_tokens = has_candidate(packed)
    if may_hold_tokens:
        await note_signing_keys(engine)
    is_large = len(packed) > INLINE_BYTES_MAX
    outcome = await asyncio.to_thread(masked_outcome, outcome) if is_large else masked_outcome(outcome)
    if not may_hold_tokens:
        return outcome
    if not is_for_submitter:
        return without_tokens(outcome, kind)
    if isinstance(outcome, RunView):
        # An input is not addressed to the submitter: a parent may pass a token to its child in it.
        return replace(outcome, input=without_tokens(outcome.input, bytes | None))
    return outcome
