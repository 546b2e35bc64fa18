"""Pydantic AI's external events, implemented as signals to published waitpoints."""

# ruff: noqa: SLF001 - the integration uses the task's internals

import base64
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Final, cast

import msgspec
from pydantic import JsonValue
from pydantic_ai.external_events import ExternalEventError, ExternalEventWaiter
from pydantic_core import to_json

from flowfabric import errors
from flowfabric.client.run_calls import Sender, journalled
from flowfabric.codec import JSON
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.signals import DeliverSignalArgs, DeliverSignalResult
from flowfabric.integrations.pydantic_ai.context import current_context
from flowfabric.task import PublishedWaitpoint, SignalTimeout
from flowfabric.task.base import runtime_of
from flowfabric.task.calls.waitpoints import close_waitpoint
lazy from flowfabric.app import FlowFabric

PREFIX: Final = "ff_"
"""The prefix of resume tokens. Tokens with this prefix are masked in logs."""
RESOLVED: Final = "external_event"
FAILED: Final = "external_event_failure"
"""The ``source_type`` of a signal that makes an agent's wait fail. The signal's payload is the reason."""
FOR_EVER: Final = timedelta(days=100 * 365)


class _Token(msgspec.Struct, array_like=True):
    """The contents of a resume token."""

    execution_id: str
    waitpoint_id: str
    secret: str
    name: str


class SignalWaiter(ExternalEventWaiter):
    """A waiter that publishes a waitpoint, hands out its token in a step, and waits for the signal."""

    async def wait(
        self, name: str, *, ask: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None
    ) -> JsonValue:
        """Wait for an external event and return its payload; see ``ExternalEventWaiter.wait``."""
        task, control = current_context().task, current_context().control
        waitpoint = await task.create_waitpoint(name, expires_in=FOR_EVER)
        waiting = partial(self._wait_at, waitpoint, name, ask, timeout)
        if control is None:
            return await waiting()
        return await control.wait(waiting, partial(close_waitpoint, runtime_of(task), waitpoint))

    @staticmethod
    async def _wait_at(
        waitpoint: PublishedWaitpoint,
        name: str,
        ask: Callable[[str], Awaitable[JsonValue]],
        timeout: timedelta | None,
    ) -> JsonValue:
        task = current_context().task
        token = _Token(task.execution_id, waitpoint.waitpoint_id, waitpoint.token, name)
        encoded = base64.urlsafe_b64encode(msgspec.json.encode(token)).rstrip(b"=").decode()

        async def hand_out() -> object:
            return await ask(PREFIX + encoded)

        answer = cast("JsonValue", await task.step(f"ask {name}", hand_out))
        if answer is not None:
            await close_waitpoint(runtime_of(task), waitpoint)
            return answer
        try:
            signal = await task.wait_for_signal(name, waitpoint=waitpoint, timeout=timeout)
        except SignalTimeout as error:
            raise ExternalEventError(f"No resolution arrived within {timeout}.") from error
        if signal.source_type == FAILED:
            raise ExternalEventError(signal.payload)
        return cast("JsonValue", signal.payload)


async def resolve_external_event(ff: FlowFabric, token: str, payload: object) -> None:
    """Answer an agent's wait for an external event. The answer is stored by the time this returns.

    Args:
        ff: an app that uses the run's store, in any process.
        token: the resume token that was passed to ``ask`` or to a ``HandleDeferredToolCalls`` handler.
        payload: any value that Pydantic can serialise as JSON, such as ``DeferredToolResults``.

    Raises:
        InvalidInput, InvalidToken: the token was not issued by FlowFabric.
        WaitpointClosed, ExecutionNotActive: the wait has already ended.
    """
    await _deliver(ff, token, payload, RESOLVED)


async def fail_external_event(ff: FlowFabric, token: str, reason: str) -> None:
    """Make an agent's wait raise ``ExternalEventError`` with a reason; see ``resolve_external_event``."""
    await _deliver(ff, token, reason, FAILED)


async def _deliver(ff: FlowFabric, token: str, payload: object, source_type: str) -> None:
    try:
        wait = msgspec.json.decode(base64.urlsafe_b64decode(token.removeprefix(PREFIX) + "=="), type=_Token)
    except ValueError:
        raise errors.InvalidInput(field="token", rule="a resume token of an agent's wait") from None

    def send(sender: Sender) -> Awaitable[DeliverSignalResult]:
        signal = DeliverSignalArgs(
            execution_id=wait.execution_id,
            waitpoint_id=wait.waitpoint_id,
            waitpoint_token=WaitpointToken(wait.secret),
            signal_id=sender.uuid(),
            signal_name=wait.name,
            signal_category="",
            source_type=source_type,
            source_identity="",
            payload=to_json(payload, by_alias=True),
            payload_encoding=JSON,
        )
        return sender.execute(signal)

    call = "run.signal", wait.execution_id, wait.name
    await journalled(ff.run(wait.execution_id)._sender, call, send, DeliverSignalResult)
