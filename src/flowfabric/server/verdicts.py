"""Sending the answer of a form, and learning whether the handler has accepted it.

The engine checks an answer against a schema. If the type has validators besides, only the handler can tell,
so the request waits a moment for it: the person is still there, and can correct the answer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.client.runs import ENDED
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.signals import SignalAccepted, SignalEffect
from flowfabric.contracts.states import PublicState
from flowfabric.core.payload_schemas import VALIDATED
from flowfabric.engine.notifications.topics import execution_topic

if TYPE_CHECKING:
    from flowfabric.contracts.questions import AnswerQuestionArgs
    from flowfabric.contracts.signals import DeliverSignalArgs, DeliverSignalResult
    from flowfabric.server.request import Call

VERDICT_S: Final = 3.0
"""How long a form waits for the handler. An answer that is not refused by then counts as received."""
POLL_MS: Final = 100


def has_validators(schema: str) -> bool:
    """Whether the handler may refuse an answer that fits this schema."""
    return f'"{VALIDATED}":true' in schema


async def send_answer(
    call: Call, answer: DeliverSignalArgs | AnswerQuestionArgs, schema: str
) -> DeliverSignalResult:
    """Deliver an answer. If it wakes a handler whose type has validators, wait until that has read it.

    Raises:
        InvalidInput: the answer does not fit the schema, or the handler has put it aside.
    """
    if not has_validators(schema):
        return await call.execute(answer)
    position = await call.engine.store.last_event()
    outcome = await call.execute(answer)
    if isinstance(outcome, SignalAccepted) and outcome.effect is SignalEffect.RESUME_CONDITION_SATISFIED:
        reason = None
        with suppress(errors.FlowFabricError):  # the answer is stored, whatever becomes of these reads
            reason = await _refusal(call, answer.execution_id, outcome.signal_id, position)
        if reason is not None:
            raise errors.InvalidInput(field="payload", rule=reason)
    return outcome


async def _refusal(call: Call, execution_id: str, signal_id: str, position: int) -> str | None:
    """Why the handler has put the signal aside; None if it has gone on, or has not read it in time."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + VERDICT_S
    with call.engine.notifier.subscribe(execution_topic(execution_id)) as changes:
        while True:
            state = (await call.execute_unseen(ReadRunArgs(execution_id=execution_id))).public_state
            for stored in await call.engine.store.read_events(position, execution_id=execution_id):
                position, event = stored.sequence, stored.event
                if event.name == "signal_put_aside" and event.data["signal_id"] == signal_id:
                    return str(event.data["reason"])
            has_gone_on = state in ENDED or state is PublicState.SUSPENDED
            if has_gone_on or loop.time() >= deadline or call.service.closing:
                return None
            await changes.wait(POLL_MS)
