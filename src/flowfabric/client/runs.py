"""A run: one submitted execution, as its submitter holds it. In a handler, its calls are journalled."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

import msgspec

from flowfabric import errors
from flowfabric.client.links import make_link
from flowfabric.client.run_calls import (
    Awaited,
    Ended,
    Open,
    Sender,
    handler_calls,
    journalled,
    send,
    timeout_ms_of,
)
from flowfabric.client.updates import Updates
from flowfabric.codec import decode_result, encode_message
from flowfabric.contracts.cursors import BEGINNING, StreamCursor
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.ids import Name
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import AnswerQuestionArgs, RevokeAnswerArgs
from flowfabric.contracts.runs import FindRunArgs, ReadRunArgs, RunView
from flowfabric.contracts.signals import DeliverSignalResult, SendSignalArgs
from flowfabric.contracts.states import PublicState, WaitpointState
from flowfabric.contracts.streams import ReadSummaryArgs, StreamFrame, TailFramesArgs
from flowfabric.contracts.suspensions import ListPendingWaitpointsArgs, ReadWaitpointTokenArgs
from flowfabric.engine.ids import new_signal_id
from flowfabric.engine.notifications.topics import ended_topic
from flowfabric.errors import RunCancelled, RunExpired, RunFailed, RunSkipped
from flowfabric.handlers.branches import waiting_for_others
from flowfabric.handlers.calls import engine_code
from flowfabric.util.arguments import amounts, require, seconds

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
    from datetime import timedelta

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.keyring import WaitpointToken
    from flowfabric.contracts.suspensions import PendingWaitpointInfo
    from flowfabric.engine.interface import AnyEngine

R = TypeVar("R")
T = TypeVar("T")

ENDED: Final = frozenset(
    {
        PublicState.COMPLETED,
        PublicState.FAILED,
        PublicState.CANCELLED,
        PublicState.EXPIRED,
        PublicState.SKIPPED,
    }
)
SAFETY_POLL_MS: Final = 1_000
"""How often a waiter looks even if nothing woke it."""
TAIL_BLOCK_MS: Final = 2_000
"""How long one look at a stream waits for a frame. An execution that is cancelled before it ever
ran closes no stream, so whoever follows it has to look at the execution now and then."""


class Run(Generic[T]):
    """One execution, by its id.

    In a handler that takes a ``task``, outside of steps, each call but ``follow`` and ``stream`` is
    journalled: it is made once, and later runs of the handler get the same value or error.

    Args:
        engine: gives the engine to ask; called whenever the run is used.
        execution_id: the execution; None to find it by ``idempotency_key`` at the first call.
        namespace: the one it belongs to.
        result_type: what its result is decoded into.
        duplicate: True if submitting found that it existed already.
        idempotency_key: the key that it was submitted with.

    Attributes:
        duplicate: True if submitting found that it existed already.
    """

    def __init__(
        self,
        engine: Callable[[], AnyEngine],
        execution_id: str | None,
        namespace: str,
        *,
        result_type: Any = Any,
        duplicate: bool = False,
        idempotency_key: str = "",
    ) -> None:
        self._execution_id = execution_id
        self._idempotency_key = idempotency_key
        self.duplicate = duplicate
        self._engine_now = engine
        self._namespace = namespace
        self._result_type = result_type

    @property
    def _engine(self) -> AnyEngine:
        return self._engine_now()

    def __repr__(self) -> str:
        return f"<Run {self._execution_id or f'with the key {self._idempotency_key!r}'}>"

    @property
    def execution_id(self) -> str:
        """The id of the execution. A run that was named by its key has it after its first call."""
        if self._execution_id is None:
            raise RuntimeError(f"{self!r} has not been looked up yet; call its view() first")
        return self._execution_id

    @property
    def _sender(self) -> Sender:
        return Sender(self._engine_now, self._namespace)

    async def _id(self) -> str:
        # A journal needs the id even if this object has it: in the next run of the handler it may not.
        if self._execution_id is None or (self._idempotency_key and handler_calls() is not None):
            name = "run.find", self._idempotency_key
            self._execution_id = await journalled(self._sender, name, self._find, str)
        return self.execution_id

    async def _find(self, sender: Sender) -> str:
        if self._execution_id is not None:
            return self._execution_id
        return await sender.execute(
            FindRunArgs(namespace=self._namespace, idempotency_key=self._idempotency_key)
        )

    async def _current_id(self) -> str:
        with engine_code():
            return await self._id()

    async def _current_view(self) -> RunView:
        """``view`` without the journal."""
        with engine_code():
            return await self.view()

    async def view(self) -> RunView:
        """How the execution stands.

        Raises:
            ExecutionNotFound: there is no such execution.
        """
        execution_id = await self._id()
        return await send(self._sender, ("run.view", execution_id), ReadRunArgs(execution_id=execution_id))

    async def state(self) -> PublicState:
        """The execution's public state."""
        execution_id = await self._id()

        async def read(sender: Sender) -> PublicState:
            return (await sender.execute(ReadRunArgs(execution_id=execution_id))).public_state

        return await journalled(self._sender, ("run.state", execution_id), read, PublicState)

    async def result(self, timeout: timedelta | float | None = None) -> T:
        """Wait for the end and return the handler's result.

        Args:
            timeout: seconds or a timedelta to wait; None waits for ever. The execution goes on in any case.

        Raises:
            TimeoutError: the time was over first.
            RunFailed, RunCancelled, RunExpired, RunSkipped: it ended otherwise.
        """
        if (calls := handler_calls()) is None:
            async with asyncio.timeout(seconds(timeout, "timeout")):
                view = await self.wait()
        else:
            timeout_ms, execution_id = timeout_ms_of(timeout), await self._id()
            awaited = self._awaited(execution_id, must_succeed=True)
            view = await calls.wait(self._sender, ("run.result", execution_id), awaited, timeout_ms)
        return self.result_of(view)

    async def wait(self) -> RunView:
        """Wait for the end, whatever it is. A handler that waits here holds no place of its worker."""
        if (calls := handler_calls()) is None:
            return await self._wait_here()
        execution_id = await self._id()
        awaited = self._awaited(execution_id, must_succeed=False)
        view: RunView = await calls.wait(self._sender, ("run.wait", execution_id), awaited, None)
        return view

    async def _wait_here(self) -> RunView:
        with self._engine.notifier.subscribe(ended_topic(await self._id())) as changes:
            view = await self.view()
            if view.public_state not in ENDED:
                async with waiting_for_others():
                    while view.public_state not in ENDED:
                        await changes.wait(SAFETY_POLL_MS)
                        view = await self.view()
            return view

    def _awaited(self, execution_id: str, *, must_succeed: bool) -> Awaited:
        async def look(sender: Sender) -> Ended | Open:
            view = await sender.execute(ReadRunArgs(execution_id=execution_id))
            if view.public_state not in ENDED:
                return Open(execution_id)
            return Ended(view, view.completed_at, _error_of(view) if must_succeed else None)

        return Awaited(f"the run {execution_id}", look, RunView, self._wait_here)

    def result_of(self, view: RunView) -> T:
        """The handler's result, once the execution has ended.

        Raises:
            RunFailed, RunCancelled, RunExpired, RunSkipped: it ended otherwise.
        """
        result: T = result_of(view, self._result_type)
        return result

    async def cancel(self, reason: str = "cancelled by its submitter", *, rollback: bool = True) -> None:
        """Cancel the execution. A running handler is stopped when its worker renews the lease.

        Args:
            reason: why, for the record.
            rollback: run what it has registered with ``on_rollback``; it ends only after that. With False it
                ends at once, also in the middle of a rollback.

        Raises:
            ExecutionNotActive: it has ended otherwise already.
        """
        cancel = CancelExecutionArgs(execution_id=await self._id(), reason=reason, rollback=rollback)
        await send(self._sender, ("run.cancel", cancel.execution_id), cancel)

    async def replay(self, *, keep_journal: bool = False, limits: Mapping[str, int] | None = None) -> None:
        """Run the execution again after its end, with the same id and input.

        Args:
            keep_journal: whether recorded steps answer from the journal instead of running again.
            limits: new limits for these dimensions. What it has spent so far still counts.

        Raises:
            ExecutionNotTerminal: it has not ended.
            MaxReplaysExhausted: it was replayed as often as its policy allows.
        """
        replay = ReplayExecutionArgs(
            execution_id=await self._id(), keep_journal=keep_journal, limits=amounts(limits, "limits") or None
        )
        if handler_calls() is None:
            await self._sender.execute(replay)
            return
        read = ReadRunArgs(execution_id=replay.execution_id)

        async def count_replays(sender: Sender) -> int:
            return (await sender.execute(read)).generation

        async def replay_once(sender: Sender) -> None:
            if await count_replays(sender) <= before:
                await sender.execute(replay)

        # A busy execution forgets request ids, so only a count on record tells a crash from a new call.
        before = await journalled(self._sender, ("run.replays", replay.execution_id), count_replays, int)
        await journalled(self._sender, ("run.replay", replay.execution_id), replay_once, None)

    async def fork(self, step: str, *, input: Any = None) -> Run[T]:  # noqa: A002 - as in submit
        """Submit another run that goes on from a step. This one stays as it is.

        Args:
            step: what was recorded before its first use answers from the journal; the rest runs again.
            input: what the handler gets; None for the same as in this run.

        Raises:
            InvalidInput: this run has used no such step; the message names those that it has.
            ReplayNotAllowed: a rollback has undone what came before the step.
        """
        data, encoding = (None, None) if input is None else encode_message(input)
        fork = ForkExecutionArgs(
            execution_id=await self._id(), step=step, input_payload=data, payload_encoding=encoding
        )
        forked = await send(self._sender, ("run.fork", fork.execution_id, step), fork)
        return Run(self._engine_now, forked.execution_id, self._namespace, result_type=self._result_type)

    async def signal(
        self,
        name: str,
        payload: Any = None,
        *,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> DeliverSignalResult:
        """Send a signal. Whether the handler waits for it already does not matter.

        It goes to what waits for this name, else to what takes any signal. If nothing waits for it yet,
        it is kept: the n-th wait for a name gets the n-th signal.

        Args:
            name: what the handler waits for.
            payload: anything with a JSON form, or bytes.
            source_identity: who sends it, for the record.
            idempotency_key: a signal that is sent again with its key is received once, for as long as
                the execution is kept: the second call returns ``SignalDuplicate``.

        Raises:
            ExecutionNotFound: there is no such execution, or not yet.
            ExecutionNotActive: it has ended.
            IdempotencyConflict: the key was used for another signal.
            InvalidInput: the payload has another type, the handler declares other names, or several
                waitpoints take any signal: send it under the key of one.
            SignalLimitExceeded: the execution has received too many, or keeps too many.
        """
        execution_id = await self._id()

        def deliver(sender: Sender) -> Awaitable[DeliverSignalResult]:
            return send_signal(
                sender,
                self._namespace,
                execution_id,
                name,
                payload,
                source_identity=source_identity,
                idempotency_key=idempotency_key,
                signal_id=sender.uuid(),
            )

        call = "run.signal", execution_id, name
        return await journalled(self._sender, call, deliver, DeliverSignalResult, (payload,))

    async def approve(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Approve in a person's name, in place of their earlier answer. It is on disk when this returns.

        Args:
            name: of the approval, or the ``waitpoint_id`` that the inbox gives it.
            by: who approves. You vouch for it: authenticate them first.
            fields: the other fields of the approval's ``payload_type``, such as ``comment``.

        Raises:
            Unauthorized: this person is not asked, or was revoked.
            InvalidInput: the fields do not fit the type; nothing was counted.
            WaitpointNotFound, WaitpointClosed, ExecutionNotActive: no such approval is open.
        """
        return await self._answer(name, by, fields, approved=True)

    async def refuse(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Refuse in a person's name, which decides the approval; see ``approve``."""
        return await self._answer(name, by, fields, approved=False)

    async def _answer(
        self, name: str, by: str, fields: dict[str, Any], *, approved: bool
    ) -> DeliverSignalResult:
        require(by, Name, "by", "the name of whoever answers")
        if "approved" in fields:
            raise TypeError("approve() and refuse() set the field `approved`; call the one that you mean")
        payload, _ = encode_message({"approved": approved, **fields})
        answer = AnswerQuestionArgs(execution_id=await self._id(), name=name, by=by, payload=payload)
        method = "run.approve" if approved else "run.refuse"
        return await send(self._sender, (method, answer.execution_id, name), answer)

    async def revoke(self, name: str, person: str) -> None:
        """Take a person out of an open approval: their answer, their link and later answers count nothing.

        Raises:
            InvalidInput: the approval does not name this person.
            WaitpointNotFound, ExecutionNotActive: no such approval is open; a decision stands.
        """
        revocation = RevokeAnswerArgs(execution_id=await self._id(), name=name, person=person)
        await send(self._sender, ("run.revoke", revocation.execution_id, name), revocation)

    async def waitpoint_link(
        self,
        name: str,
        *,
        question: str = "",
        choices: Mapping[str, Any] | None = None,
        public_url: str | None = None,
        person: str | None = None,
    ) -> str:
        """The link with which somebody outside sends this signal in a browser, once.

        It is a secret: whoever has it may answer. See ``Task.waitpoint_link``.

        Raises:
            WaitpointNotFound: nothing waits for such a signal now.
            InvalidInput: several waitpoints take it, or nobody has said where the server is.
        """
        execution_id = await self._id()

        async def link(sender: Sender) -> str:
            waitpoint_id, token = await held_token(sender, self._namespace, execution_id, name)
            return make_link(
                execution_id,
                waitpoint_id,
                token.value,
                name=name,
                question=question,
                choices=choices,
                public_url=public_url,
                person=person,
            )

        call = "run.waitpoint_link", execution_id, name
        return await journalled(self._sender, call, link, str, (person, question))

    async def notes(self) -> dict[str, Any]:
        """What the handler has said with ``task.note``, as it is now."""
        read = ReadNotesArgs(execution_id=await self._id())
        notes = await send(self._sender, ("run.notes", read.execution_id), read)
        return msgspec.json.decode(notes.document, type=dict[str, Any])

    async def summary(self, attempt: int | None = None) -> dict[str, Any] | None:
        """The document that frames in ``SummaryMode`` have built; None if there were none.

        Args:
            attempt: each attempt has its own; the latest when absent.
        """
        execution_id = await self._id()

        async def read(sender: Sender) -> bytes | None:
            index = attempt
            if index is None:
                index = (await sender.execute(ReadRunArgs(execution_id=execution_id))).current_attempt_index
            summary = await sender.execute(ReadSummaryArgs(execution_id=execution_id, attempt_index=index))
            return None if summary is None else summary.document

        document = await journalled(
            self._sender, ("run.summary", execution_id), read, bytes | None, (attempt,)
        )
        return None if document is None else msgspec.json.decode(document, type=dict[str, Any])

    def follow(self, after: str | None = None) -> Updates:
        """State, progress, notes and frames until the run has ended: ``async for update in run.follow()``.

        Every frame comes once; of the rest, at least what holds now.

        Args:
            after: the ``cursor`` of the last update that was handled, or a browser's ``Last-Event-ID``.

        Raises:
            InvalidEventCursor: ``after`` is no cursor.
            EventsTrimmed: while iterating, if frames were removed before they were read.
        """
        return Updates(self._engine_now, self._namespace, self._current_id, after)

    async def stream(self, attempt: int | None = None) -> AsyncIterator[StreamFrame]:
        """Frames as they are written; ends by itself when the stream is closed.

        Args:
            attempt: the attempt to follow; None follows the execution through all its attempts.
        """
        index = 0 if attempt is None else attempt
        while True:
            async for frame in self._attempt_frames(index):
                yield frame
            view = await self._current_view()
            if attempt is not None or (view.public_state in ENDED and index >= view.current_attempt_index):
                return
            index += 1

    async def _attempt_frames(self, index: int) -> AsyncIterator[StreamFrame]:
        after, block_ms = BEGINNING, 0
        while True:
            look = TailFramesArgs(
                execution_id=await self._current_id(), attempt_index=index, after=after, block_ms=block_ms
            )
            async with waiting_for_others() if block_ms else nullcontext():
                page = await self._sender.execute(look)
            for frame in page.frames:
                yield frame
            if page.frames:
                after = StreamCursor(page.frames[-1].id)
            elif page.is_closed or await self._never_ran(index):
                return
            block_ms = TAIL_BLOCK_MS

    async def _never_ran(self, index: int) -> bool:
        """True if the execution has ended without an attempt of this index."""
        view = await self._current_view()
        return view.public_state in ENDED and index >= view.total_attempt_count


def result_of(view: RunView, result_type: Any) -> Any:
    """See ``Run.result_of``."""
    if (error := _error_of(view)) is not None:
        raise error
    return decoded_result(view, result_type)


def _error_of(view: RunView) -> errors.RunEnded | None:
    match view.public_state:
        case PublicState.COMPLETED:
            return None
        case PublicState.CANCELLED:
            return RunCancelled(execution_id=view.execution_id, reason=view.cancellation_reason)
        case PublicState.EXPIRED:
            return RunExpired(execution_id=view.execution_id, reason=view.failure_reason)
        case PublicState.SKIPPED:
            return RunSkipped(execution_id=view.execution_id)
        case _:
            return RunFailed(
                execution_id=view.execution_id,
                reason=view.failure_reason,
                category=view.failure_category,
                attempts=view.total_attempt_count,
            )


def decoded_result(view: RunView, result_type: Any) -> Any:
    """What a handler has returned; None where there is no result."""
    return None if view.result is None else decode_result(view.result, view.result_encoding, result_type)


class Asked(Protocol):
    """The part of an engine that carries out commands."""

    def execute(self, command: Command[R], *, namespace: str | None = None) -> Awaitable[R]:
        """Carry out one command and return its outcome."""


async def send_signal(
    engine: Asked,
    namespace: str,
    execution_id: str,
    name: str,
    payload: Any,
    *,
    source_identity: str,
    idempotency_key: str | None,
    signal_id: str | None = None,
) -> DeliverSignalResult:
    """Send a signal by its name; see ``Run.signal``."""
    data, encoding = (None, None) if payload is None else encode_message(payload)
    return await engine.execute(
        SendSignalArgs(
            execution_id=execution_id,
            signal_id=signal_id or new_signal_id(),
            signal_name=name,
            source_type="submitter",
            source_identity=source_identity,
            payload=data,
            payload_encoding=encoding,
            idempotency_key=idempotency_key,
        ),
        namespace=namespace,
    )


async def held_token(
    engine: Asked, namespace: str, execution_id: str, name: str
) -> tuple[str, WaitpointToken]:
    """The waitpoint that a signal of this name is meant for, and its token.

    Raises:
        WaitpointNotFound: nothing waits for such a signal now.
        InvalidInput: several waitpoints take it equally well.
    """
    pending = await engine.execute(ListPendingWaitpointsArgs(execution_id=execution_id), namespace=namespace)
    waitpoint = _waitpoint_for(name, pending.entries)
    if waitpoint is None:
        raise errors.WaitpointNotFound(execution_id=execution_id, signal_name=name)
    token = await engine.execute(
        ReadWaitpointTokenArgs(execution_id=execution_id, waitpoint_id=waitpoint.waitpoint_id),
        namespace=namespace,
    )
    if token is None:
        raise errors.WaitpointNotFound(execution_id=execution_id, signal_name=name)
    return waitpoint.waitpoint_id, token


def _waitpoint_for(name: str, entries: Sequence[PendingWaitpointInfo]) -> PendingWaitpointInfo | None:
    """The waitpoint that a signal of this name is meant for.

    Raises:
        InvalidInput: it could be meant for several.
    """
    for_any = [entry for entry in entries if not entry.required_signal_names]
    found = (
        [entry for entry in entries if name in entry.required_signal_names]
        or [entry for entry in for_any if entry.waitpoint_key == name]
        or [entry for entry in for_any if entry.state is WaitpointState.ACTIVE]
        or for_any
    )
    if len(found) > 1:
        keys = ", ".join(sorted(entry.waitpoint_key for entry in found))
        raise errors.InvalidInput(field="name", value=repr(name), rule=f"one waitpoint's key of: {keys}")
    return found[0] if found else None
