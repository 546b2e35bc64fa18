"""Delivery of an answer from a form, followed by a short wait to see whether the handler accepts it.

The engine validates an answer against its schema, but only the handler can run the payload type's own
validators. The request therefore waits briefly for the handler, so that the person can correct the answer.
"""

import asyncio
from contextlib import suppress
from typing import Final

from flowfabric import errors
from flowfabric.client.runs import ENDED
from flowfabric.contracts.questions import AnswerQuestionArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.signals import (
    DeliverSignalArgs,
    DeliverSignalResult,
    SendSignalArgs,
    SignalAccepted,
    SignalEffect,
)
from flowfabric.contracts.states import PublicState
from flowfabric.core.payloads.payload_schemas import VALIDATED
from flowfabric.core.topics import execution_topic
lazy from flowfabric.server.request import ApiRequest

VERDICT_S: Final = 3.0
"""How long the submission of a form waits for the handler to validate the answer.

An answer that the handler has not rejected by then is reported as received.
"""
POLL_MS: Final = 100


def has_validators(schema: str) -> bool:
    """Return whether the handler may reject an answer even though it matches this schema."""
    return f'"{VALIDATED}":true' in schema


async def send_answer(
    request: ApiRequest, answer: DeliverSignalArgs | SendSignalArgs | AnswerQuestionArgs, schema: str
) -> DeliverSignalResult:
    """Deliver an answer, and wait briefly to see whether the handler rejects it.

    The wait happens only if the answer resumes the execution and the payload type has its own validators.

    Raises:
        InvalidInput: the answer does not match the schema, or the handler rejected it.
    """
    if not has_validators(schema):
        return await request.execute(answer)
    position = await request.engine.store.last_event()
    outcome = await request.execute(answer)
    if isinstance(outcome, SignalAccepted) and outcome.effect is SignalEffect.RESUME_CONDITION_SATISFIED:
        reason = None
        # The answer is already stored, so a failure to read the handler's verdict must not fail the request.
        with suppress(errors.FlowFabricError):
            reason = await _refusal(request, answer.execution_id, outcome.signal_id, position)
        if reason is not None:
            raise errors.InvalidInput(field="payload", rule=reason, rule_is="problem")
    return outcome


async def _refusal(request: ApiRequest, execution_id: str, signal_id: str, position: int) -> str | None:
    """Return the reason why the handler rejected a signal.

    Return None if the handler accepted the signal or did not read it in time.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + VERDICT_S
    with request.engine.notifier.subscribe(execution_topic(execution_id)) as changes:
        while True:
            state = (await request.execute_internal(ReadRunArgs(execution_id=execution_id))).public_state
            for stored in await request.engine.store.read_events(position, execution_id=execution_id):
                position, event = stored.sequence, stored.event
                if event.name == "signal_put_aside" and event.data["signal_id"] == signal_id:
                    return str(event.data["reason"])
            has_continued = state in ENDED or state is PublicState.SUSPENDED
            if has_continued or loop.time() >= deadline or request.service.closing:
                return None
            await changes.wait(POLL_MS)
