"""Automatic answers to the signals and approvals that simulated executions wait for."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from flowfabric import errors
from flowfabric.client.runs import Run
from flowfabric.codec import encode_value
from flowfabric.contracts.questions import AnswerQuestionArgs, ListQuestionsArgs, QuestionInfo
from flowfabric.contracts.states import WaitpointState
from flowfabric.contracts.suspensions import ListPendingWaitpointsArgs, PendingWaitpointInfo
from flowfabric.core.indexes import SEPARATOR, SUSPENDED
from flowfabric.testing.simulation.timers import members
lazy from flowfabric.engine.engine import Engine


class AutoResponder:
    """A responder that delivers the configured answers to signal and approval waits, once per wait."""

    def __init__(self, engine: Callable[[], Engine], namespace: str) -> None:
        self._engine = engine
        self._namespace = namespace
        self._answered: set[tuple[object, ...]] = set()

    async def give(self, answers: Mapping[str, Any], running: list[str]) -> bool:
        """Answer the waits of all suspended executions and of the executions listed in ``running``.

        Return whether any wait was answered.

        Raises:
            InvalidInput: an answer does not have the type that the handler expects.
        """
        if not answers:
            return False
        store, waiting, answered_before = self._engine().store, list(running), len(self._answered)
        for scope in await store.index_scopes(SUSPENDED, self._namespace + SEPARATOR):
            waiting += [member async for member in members(store, SUSPENDED, scope)]
        for execution_id in waiting:
            for name, waitpoint in await open_waits(self._engine(), execution_id):
                if name in answers:
                    # The previous answer may have ended the wait, or the whole execution.
                    with suppress(
                        errors.ExecutionNotActive, errors.WaitpointNotFound, errors.WaitpointClosed
                    ):
                        await self._answer(waitpoint, name, answers[name])
        return len(self._answered) > answered_before

    async def _answer(self, waitpoint: PendingWaitpointInfo, name: str, payload: Any) -> None:
        engine, execution_id, waitpoint_id = self._engine(), waitpoint.execution_id, waitpoint.waitpoint_id
        approvals = await engine.execute(
            ListQuestionsArgs(execution_id=execution_id, waitpoint_id=waitpoint_id, approvals_only=True)
        )
        for person in _still_needed(approvals.questions[0]) if approvals.questions else [None]:
            key = (waitpoint_id, waitpoint.activated_at, name, person)
            if key in self._answered:
                continue
            if person is None:
                await Run(lambda: engine, execution_id, self._namespace).signal(name, payload)
            else:
                data, _ = encode_value({"approved": payload} if isinstance(payload, bool) else payload)
                await engine.execute(
                    AnswerQuestionArgs(execution_id=execution_id, name=waitpoint_id, by=person, payload=data)
                )
            self._answered.add(key)


def _still_needed(approval: QuestionInfo) -> list[str | None]:
    people = approval.missing if approval.of else [f"person {n + 1}" for n in range(approval.quorum)]
    return [*people[: approval.quorum - len(approval.answers)]]


async def open_waits(engine: Engine, execution_id: str) -> list[tuple[str, PendingWaitpointInfo]]:
    """Return the signal and approval names that an execution is waiting for, each with its waitpoint."""
    waits, after = [], None
    while True:
        page = await engine.execute(ListPendingWaitpointsArgs(execution_id=execution_id, after=after))
        for waitpoint in page.entries:
            if waitpoint.state is WaitpointState.ACTIVE or waitpoint.required_signal_names:
                waits += [
                    (name, waitpoint)
                    for name in waitpoint.required_signal_names or (waitpoint.waitpoint_key,)
                ]
        if (after := page.next_cursor) is None:
            return waits
