"""``Run``, the client's handle to one execution. In a handler, its calls are journalled."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import Any, Final, Literal, Protocol, overload
from uuid import UUID

import msgspec

from flowfabric import errors
from flowfabric.client.corrections import InputForm, bound_input, lock_fields, plain_input
from flowfabric.client.history import Logs, Step, read_logs, read_steps
from flowfabric.client.links import make_link
from flowfabric.client.replies import decoded, reply_to, wait_for_value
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
from flowfabric.client.timeouts import result_timeout
from flowfabric.client.updates import Updates
from flowfabric.codec import decode_result, encode_message, require_type
from flowfabric.contracts.base import Command
from flowfabric.contracts.cursors import BEGINNING, StreamCursor
from flowfabric.contracts.deletions import DeleteExecutionArgs
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation, ReadPositionArgs
from flowfabric.contracts.failing import RunNowArgs
from flowfabric.contracts.forks import ExecutionForked, ForkExecutionArgs
from flowfabric.contracts.ids import Amount, Name
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.logs import LogsPage
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import AnswerQuestionArgs, RevokeAnswerArgs
from flowfabric.contracts.replies import REQUEST_CATEGORY, AwaitedValue
from flowfabric.contracts.runs import FindRunArgs, ReadRunArgs, RunView
from flowfabric.contracts.signals import DeliverSignalResult, SendSignalArgs
from flowfabric.contracts.states import PublicState, WaitpointState
from flowfabric.contracts.steps import RecordedStep, StepOrder
from flowfabric.contracts.streams import ReadSummaryArgs, StreamFrame, TailFramesArgs
from flowfabric.contracts.suspensions import (
    ListPendingWaitpointsArgs,
    PendingWaitpointInfo,
    ReadWaitpointTokenArgs,
)
from flowfabric.contracts.tenants import tenant_name
from flowfabric.contracts.waivers import WaiveExecutionArgs
from flowfabric.core.topics import ended_topic
from flowfabric.engine.ids import new_signal_id
from flowfabric.engine.outages import reading_values
from flowfabric.errors import RunCancelled, RunExpired, RunFailed, RunSkipped
from flowfabric.handlers import BoundCall, Handler
from flowfabric.handlers.templates import Template
from flowfabric.reruns.branches import waiting_for_others
from flowfabric.reruns.calls import engine_code
from flowfabric.util.arguments import amounts, refusal, require
lazy from flowfabric.engine.interface import AnyEngine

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
"""The interval at which a waiting caller polls the store, in case it missed a notification."""
TAIL_BLOCK_MS: Final = 2_000
"""How long one stream read waits for a frame before the reader checks the execution's state.

The check is needed because an execution that is cancelled before it starts never closes a stream.
"""


class Run[T]:
    """A handle to one run.

    In a handler that takes a ``Task``, outside steps, every call except ``follow`` and ``stream`` is
    journalled: the call is made once, and re-runs of the handler get the same value or error.

    Args:
        engine: a function that returns the current engine; it is called on every use.
        execution_id: the run's id, or None to look it up by ``idempotency_key`` on first use.
        namespace: the run's namespace.
        result_type: the type to decode the run's result into.
        duplicate: whether the submission found an existing run instead of creating a new run.
        idempotency_key: the key that the run was submitted with.
        handlers: the app's handlers by name, which encode a replaced input.

    Attributes:
        duplicate: whether the submission found an existing run instead of creating a new run.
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
        handlers: Mapping[str, Handler[..., Any]] | None = None,
    ) -> None:
        self._handlers = handlers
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
        """The run's id.

        If the run was obtained by its idempotency key, the id is available only after one of the run's
        methods, such as ``view``, has been called.
        """
        if self._execution_id is None:
            raise RuntimeError(f"{self!r} has not been looked up yet; call its view() first")
        return self._execution_id

    @property
    def _sender(self) -> Sender:
        return Sender(self._engine_now, self._namespace)

    async def _id(self) -> str:
        # In a handler, journal the lookup by idempotency key even if the execution id is already cached,
        # because the id may not be cached when the handler re-runs.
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
        """Return the execution's current state like ``view``, but without journalling the call."""
        with engine_code():
            return await self.view()

    async def view(self) -> RunView:
        """Return a snapshot of the run's current state.

        Raises:
            ExecutionNotFound: the run does not exist.
        """
        execution_id = await self._id()
        return await send(self._sender, ("run.view", execution_id), ReadRunArgs(execution_id=execution_id))

    async def state(self) -> PublicState:
        """Return the run's current state, such as ``completed`` or ``failed``."""
        execution_id = await self._id()

        async def read(sender: Sender) -> PublicState:
            return (await sender.execute(ReadRunArgs(execution_id=execution_id))).public_state

        return await journalled(self._sender, ("run.state", execution_id), read, PublicState)

    async def explain(self) -> Explanation:
        """Return the explanation of the run's state, as ``flowfabric explain`` does.

        The result's ``sentence`` and ``would_change_it`` are for people, and its ``code`` is for programs.

        Raises:
            ExecutionNotFound: the run does not exist.
        """
        execution_id = await self._id()

        async def read(sender: Sender) -> Explanation:
            explanation = await sender.execute(ExplainExecutionArgs(execution_id=execution_id))
            if explanation is None:
                raise errors.ExecutionNotFound(execution_id)
            return explanation

        return await journalled(self._sender, ("run.explain", execution_id), read, Explanation)

    async def position(self) -> int | None:
        """Estimate how many runs wait before this one for its lane, quota, budget or lock.

        The first run in a queue has position 0, and 1,000 means at least that many. If the run has a tenant,
        only that tenant's runs count. A position can rise, as when a more urgent run arrives.

        Returns:
            The position, or None if the run waits in no queue: it is running, delayed, paused or has ended,
            or it waits only for signals or other runs.

        Raises:
            ExecutionNotFound: the run does not exist.
        """
        execution_id = await self._id()
        command = ReadPositionArgs(execution_id=execution_id)
        return await send(self._sender, ("run.position", execution_id), command)

    async def result(self, timeout: timedelta | float | None = None) -> T:
        """Wait for the run to end, and return the handler's result.

        Args:
            timeout: how long to wait, in seconds or as a timedelta; None waits for ever. A timeout does not
                cancel the run.

        Raises:
            TimeoutError: the timeout expired before the run ended.
            RunFailed, RunCancelled, RunExpired, RunSkipped: the run ended without completing.
        """
        if (calls := handler_calls()) is None:
            async with result_timeout(timeout, self._subject):
                with reading_values():
                    view = await self.wait()
        else:
            timeout_ms, execution_id = timeout_ms_of(timeout), await self._id()
            awaited = self._awaited(execution_id, must_succeed=True)
            view = await calls.wait(self._sender, ("run.result", execution_id), awaited, timeout_ms)
        return self.result_of(view)

    def _subject(self) -> str:
        return f"The run {self._execution_id}" if self._execution_id else "The run"

    async def wait(self, timeout: timedelta | float | None = None) -> RunView:
        """Wait for the run to end, successfully or not, and return a snapshot of its final state.

        If a handler calls this method, the handler does not occupy a worker slot while it waits.

        Args:
            timeout: how long to wait, in seconds or as a timedelta; None waits for ever. A timeout does not
                cancel the run.

        Raises:
            TimeoutError: the timeout expired before the run ended.
        """
        if (calls := handler_calls()) is None:
            if timeout is None:
                return await self._wait_here()
            async with result_timeout(timeout, self._subject):
                return await self._wait_here()
        timeout_ms, execution_id = timeout_ms_of(timeout), await self._id()
        awaited = self._awaited(execution_id, must_succeed=False)
        view: RunView = await calls.wait(self._sender, ("run.wait", execution_id), awaited, timeout_ms)
        return view

    async def _wait_here(self) -> RunView:
        with self._engine.notifier.subscribe(ended_topic(await self._id())) as changes:
            view = await self.view()
            if view.public_state not in ENDED:
                async with waiting_for_others():
                    while view.public_state not in ENDED:
                        await changes.wait_or_poll(SAFETY_POLL_MS)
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
        """Return the handler's result from the view of a run that has ended.

        Raises:
            RunFailed, RunCancelled, RunExpired, RunSkipped: the run ended without completing.
        """
        result: T = result_of(view, self._result_type)
        if (calls := handler_calls()) is not None:
            calls.note_result(result, self._result_type)
        return result

    async def cancel(self, reason: str = "cancelled by its submitter", *, rollback: bool = True) -> None:
        """Cancel the run. A running step gets five seconds to finish, and the handler is then cancelled.

        A running handler that takes ``task`` has not ended when this returns; use ``wait`` for that.

        Args:
            reason: the reason to record with the cancellation.
            rollback: whether to call the compensations registered with ``on_rollback`` before the run ends.
                If False, the run ends immediately, even in the middle of a rollback.

        Raises:
            ExecutionNotActive: the run has already ended with another outcome.
        """
        cancel = CancelExecutionArgs(execution_id=await self._id(), reason=reason, rollback=rollback)
        await send(self._sender, ("run.cancel", cancel.execution_id), cancel)

    async def replay(
        self,
        *,
        keep_journal: bool | None = None,
        limits: Mapping[str, int] | None = None,
        input: Any = None,  # noqa: A002 - the name that submit uses
        lock: str | Template | Callable[..., str | int | UUID | None] | None = None,
        quota_key: str | None = None,
        tenant: str | int | UUID | None = None,
        trust_journal: bool = False,
    ) -> None:
        """Replay a run that has ended, with the same id, idempotency key and parent.

        By default it keeps its journal, so only the work that has not completed is repeated. A run that has
        completed or was rolled back starts from its first step.

        Args:
            keep_journal: whether recorded steps return their stored results. With ``False`` every step runs
                again, including those that send mail or take payments, and children are submitted again.
            limits: new usage limits, by dimension. The run's earlier usage still counts against them.
            input: an input, or a bound call of the handler, that replaces the stored input. With an input, a
                run that is held back because of its input can be replayed too.
            lock: the lock for the new input, as for a submission. It is needed if the submitter computed the
                old one; an empty name leaves the choice to the handler.
            quota_key: the quota key for the new input. By default the handler computes it, or the old one
                stays.
            tenant: another tenant for the run, and for the runs that it submits from now on.
            trust_journal: keep the journal although a compensation gets other arguments, or the lock or its
                state has changed.

        Raises:
            ExecutionNotTerminal: the run has not ended.
            MaxReplaysExhausted: the run has been replayed as often as its policy allows.
            InvalidInput: the handler's published declaration does not accept the input.
            ReplayNotAllowed: the journal cannot be kept, or the new input needs ``keep_journal`` or ``lock``.
        """
        correction = await self._correction(input, lock)
        replay = ReplayExecutionArgs(
            execution_id=await self._id(),
            keep_journal=keep_journal,
            limits=amounts(limits, "limits") or None,
            quota_key=quota_key,
            tenant=tenant_name(tenant),
            trust_journal=trust_journal,
            **correction,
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

        # Journal the number of times that the execution has been replayed so far. That count is the only way
        # to distinguish a retry after a crash from a new call, because a busy execution does not retain old
        # request ids.
        before = await journalled(self._sender, ("run.replays", replay.execution_id), count_replays, int)
        await journalled(self._sender, ("run.replay", replay.execution_id), replay_once, None)

    async def fork(
        self,
        step: str,
        *,
        input: Any = None,  # noqa: A002 - the name that submit uses
        lock: str | Template | Callable[..., str | int | UUID | None] | None = None,
        quota_key: str | None = None,
        tenant: str | int | UUID | None = None,
        trust_journal: bool = False,
    ) -> Run[T]:
        """Submit a copy of this run that continues from a step. This run is not changed.

        Args:
            step: the name of the first step to run again. The copy reuses the journal entries recorded before
                the end of that step's first use.
            input: the copy's input, or a bound call of its handler. Defaults to this run's input.
            lock: the lock for the new input, as for a submission. It is needed if the submitter computed the
                old one; an empty name leaves the choice to the handler.
            quota_key: the quota key for the new input. By default the handler computes it, or the old one
                stays.
            tenant: the copy's tenant. Defaults to this run's tenant.
            trust_journal: keep the journal although a compensation gets other arguments, or the lock or its
                state has changed.

        Raises:
            InvalidInput: the run has no such step; the message lists its steps.
            ReplayNotAllowed: a rollback has undone the steps before ``step``, they rely on another state of
                the lock, or the new input needs ``lock``.
        """
        correction = await self._correction(input, lock)
        fork = ForkExecutionArgs(
            execution_id=await self._id(),
            step=step,
            quota_key=quota_key,
            tenant=tenant_name(tenant),
            trust_journal=trust_journal,
            **correction,
        )
        # Without a tenant, the call must have the fingerprint that 0.2.0 has journalled.
        arguments = (msgspec.structs.replace(fork, tenant=fork.tenant or msgspec.UNSET),)
        name = "run.fork", fork.execution_id, step
        forked: ExecutionForked = await journalled(
            self._sender, name, lambda sender: sender.execute(fork), ExecutionForked, arguments
        )
        return Run(
            self._engine_now,
            forked.execution_id,
            self._namespace,
            result_type=self._result_type,
            handlers=self._handlers,
        )

    async def _correction(self, value: Any, lock: object) -> dict[str, Any]:
        """Return the fields of a replay or a fork for a new input and its lock."""
        if value is None:
            if lock is not None:
                raise refusal("lock", lock, "given together with a new input", rule_is="condition")
            return {}
        if isinstance(value, BoundCall):
            handler: Handler[..., Any] | None = value.handler
            new = bound_input(value)
        else:
            form = await self._input_form()
            handler = (self._handlers or {}).get(form.kind)
            new = plain_input(value, form, handler)
        return {**new, **lock_fields(lock, handler, value, new)}

    async def _input_form(self) -> InputForm:
        read = ReadRunArgs(execution_id=await self._id(), with_input=True)

        async def read_form(sender: Sender) -> InputForm | str:
            return InputForm.of(await sender.execute(read))

        form = await journalled(self._sender, ("run.kind", read.execution_id), read_form, InputForm | str)
        # An earlier release has journalled only the kind.
        return InputForm(form, lists_arguments=False, input_name="") if isinstance(form, str) else form

    async def run_now(self, *, skip_sleep: bool = False, reason: str = "") -> bool:
        """End the delay before the run's start or its next try, and return whether there was one.

        It adds no try, and bypasses no pause, lock, quota or budget. A running run is left unchanged, as are
        timeouts, deadlines and children.

        Args:
            skip_sleep: whether to end the run's current sleeps too, even one that is a race's time limit.
            reason: the reason to record in the operator log.
        """
        command = RunNowArgs(execution_id=await self._id(), skip_sleep=skip_sleep, reason=reason)
        return (await send(self._sender, ("run.run_now", command.execution_id), command)).changed

    async def waive(self, reason: str = "") -> None:
        """Let a run that only strictness holds back continue at once, as with ``strict=False``.

        ``flowfabric explain`` says what will then happen. The waiver lasts as long as the run's journal.

        Args:
            reason: the reason to record in the operator log.

        Raises:
            ExecutionNotEligible: the run is not held back, or would be with ``strict=False`` too.
        """
        waiver = WaiveExecutionArgs(execution_id=await self._id(), reason=reason)
        await send(self._sender, ("run.waive", waiver.execution_id), waiver)

    async def delete(self, reason: str = "") -> None:
        """Delete the run and its attached descendants for good, and free its idempotency key.

        Args:
            reason: the reason to record in the operator log, which keeps the run's id.

        Raises:
            ExecutionNotTerminal: the run, a descendant or a run that still reads from them has not ended.
            ExecutionNotEligible: the run is a child or a flow member; delete its parent or its flow.
        """
        deletion = DeleteExecutionArgs(execution_id=await self._id(), reason=reason)
        await send(self._sender, ("run.delete", deletion.execution_id), deletion)

    async def signal(
        self,
        name: str,
        payload: Any = None,
        *,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> DeliverSignalResult:
        """Send a signal to the run, whether or not its handler is already waiting for it.

        The signal goes to a wait for this name, or else to a wait for any signal. If there is no such wait
        yet, the signal is buffered: the n-th wait for a name receives the n-th signal with that name.

        Args:
            name: the name of the signal that the handler waits for.
            payload: any JSON-serialisable value, or bytes.
            source_identity: the sender's name, which is recorded with the signal.
            idempotency_key: a key that deduplicates the signal for as long as the run is kept. A second call
                with the same key returns ``SignalDuplicate``.

        Raises:
            ExecutionNotFound: the run does not exist, or does not exist yet.
            ExecutionNotActive: the run has ended.
            IdempotencyConflict: the key was already used for a different signal.
            InvalidInput: the payload has the wrong type, the handler does not declare this name, or several
                waitpoints accept any signal. In the last case, use a waitpoint's key as the name.
            SignalLimitExceeded: the run has received or buffered too many signals.
        """
        return await self._signal(name, payload, source_identity, idempotency_key, "")

    @overload
    async def ask[R](
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: type[R],
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> R: ...

    @overload
    async def ask(
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: Any = Any,
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> Any: ...

    async def ask(
        self,
        name: str,
        payload: Any = None,
        *,
        reply_type: Any = Any,
        timeout: timedelta | float | None = None,
        source_identity: str = "",
        idempotency_key: str | None = None,
    ) -> Any:
        """Send a signal, and wait until the handler answers it with ``task.reply``.

        Args:
            name: the name of the signal that the handler waits for.
            payload: any JSON-serialisable value, or bytes.
            reply_type: the type to decode the reply into. By default, a dataclass becomes a dict.
            timeout: how long to wait once the signal is accepted; None waits for ever.
            source_identity: the sender's name, which is recorded with the signal.
            idempotency_key: a key with which asking again sends nothing, and finds the first reply.

        Raises:
            RequestDeclined: the handler has called ``task.decline``, or could not read the payload.
            RequestUnanswered: the run has ended without replying.
            TimeoutError: no reply has come in time. The handler still gets the signal.
            ExecutionNotFound, IdempotencyConflict, InvalidInput, SignalLimitExceeded: as for ``signal``.
        """
        timeout_ms = timeout_ms_of(timeout)
        require_type(reply_type, f"the reply to {name!r}")
        sent = await self._signal(name, payload, source_identity, idempotency_key, REQUEST_CATEGORY)
        view = await wait_for_value(self._sender, reply_to(self.execution_id, sent), timeout_ms)
        return decoded(view, reply_type)

    async def _signal(
        self, name: str, payload: Any, source_identity: str, idempotency_key: str | None, category: str
    ) -> DeliverSignalResult:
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
                category=category,
            )

        call = "run.signal", execution_id, name
        return await journalled(self._sender, call, deliver, DeliverSignalResult, (payload,))

    async def approve(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Approve on a person's behalf, replacing any earlier answer of theirs.

        The answer has been stored durably when this method returns.

        Args:
            name: the approval's name, or the ``waitpoint_id`` of its ``OpenApproval``.
            by: the name of the person who approves. It is trusted, so authenticate the person first.
            fields: the other fields of the approval's ``payload_type``, such as ``comment``. For
                ``Task.approve_call``, ``arguments`` repeats or edits the call's arguments.

        Raises:
            Unauthorized: this person was not asked, or has been revoked.
            InvalidInput: the fields do not match the payload type; the answer was not counted.
            WaitpointNotFound, WaitpointClosed, ExecutionNotActive: no such approval is open.
        """
        return await self._answer(name, by, fields, approved=True)

    async def refuse(self, name: str = "approval", /, *, by: str, **fields: Any) -> DeliverSignalResult:
        """Refuse on a person's behalf. A single refusal rejects the whole approval. See ``approve``."""
        return await self._answer(name, by, fields, approved=False)

    async def _answer(
        self, name: str, by: str, fields: dict[str, Any], *, approved: bool
    ) -> DeliverSignalResult:
        require(by, Name, "by", "the name of the person who answers")
        if "approved" in fields:
            raise TypeError("approve() and refuse() set the field `approved` themselves; do not pass it")
        payload, _ = encode_message({"approved": approved, **fields})
        answer = AnswerQuestionArgs(execution_id=await self._id(), name=name, by=by, payload=payload)
        method = "run.approve" if approved else "run.refuse"
        return await send(self._sender, (method, answer.execution_id, name), answer)

    async def revoke(self, name: str, person: str) -> None:
        """Remove a person from an open approval.

        Their answer is discarded, their link stops working, and any later answer from them is rejected.

        Raises:
            InvalidInput: the approval does not name this person.
            WaitpointNotFound, ExecutionNotActive: no such approval is open. A decision cannot be undone.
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
        """Return a single-use link that lets a person send the named signal from a browser.

        The link is a secret, because anyone who has it can answer. See ``Task.waitpoint_link``.

        Raises:
            WaitpointNotFound: the run is not waiting for this signal.
            InvalidInput: several waitpoints accept the signal, or the server's public URL is not configured.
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
        """Return the current values of the notes that the handler has set with ``task.note``."""
        read = ReadNotesArgs(execution_id=await self._id())
        notes = await send(self._sender, ("run.notes", read.execution_id), read)
        return msgspec.json.decode(notes.document, type=dict[str, Any])

    @overload
    async def wait_for_note[R](
        self, name: str, *, note_type: type[R], timeout: timedelta | float | None = None
    ) -> R: ...

    @overload
    async def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any: ...

    async def wait_for_note(
        self, name: str, *, note_type: Any = Any, timeout: timedelta | float | None = None
    ) -> Any:
        """Wait until the run has the note with this name, and return its value as ``note_type``.

        Raises:
            RequestUnanswered: the run has ended without the note.
            TimeoutError: the note was not set in time.
        """
        value = AwaitedValue(execution_id=await self._id(), note=name)
        return decoded(await wait_for_value(self._sender, value, timeout_ms_of(timeout)), note_type)

    async def steps(
        self, order: Literal["recorded", "latest", "slowest"] = "recorded", *, limit: int | None = None
    ) -> list[Step]:
        """Return the steps that have returned, with their durations and results.

        Args:
            order: ``recorded`` (as they returned), ``latest`` (the reverse) or ``slowest``.
            limit: the maximum number of steps. By default, all are returned.
        """
        require(order, StepOrder, "order", "recorded, latest or slowest")
        require(limit, Amount | None, "limit", "a number of steps, or None")
        execution_id = await self._id()
        read = partial(read_steps, execution_id=execution_id, order=StepOrder(order), limit=limit)
        name = "run.steps", execution_id
        with reading_values():
            steps = await journalled(self._sender, name, read, list[RecordedStep], (order, limit))
        return [*map(Step, steps)]

    async def logs(self, level: str | int | None = None) -> Logs:
        """Return the records that the handler has logged with ``logging``, from all attempts.

        Args:
            level: the lowest level to return, such as ``"warning"`` or ``logging.WARNING``.
        """
        execution_id = await self._id()
        read = partial(read_logs, execution_id=execution_id, level=None if level is None else str(level))
        return Logs(await journalled(self._sender, ("run.logs", execution_id), read, LogsPage, (level,)))

    async def summary(self, attempt: int | None = None) -> dict[str, Any] | None:
        """Return the summary document built from ``SummaryMode`` frames, or None if there were none.

        Args:
            attempt: the index of the attempt whose summary to read. Defaults to the latest attempt.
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
        """Follow the run's state, progress, notes, frames and approvals with ``async for``.

        Iteration stops when the run has ended. Every frame is delivered once. For state, progress and notes,
        intermediate values may be skipped, but the latest value is always delivered. An approval is reported
        when it opens or is edited, and to each reader that starts or resumes while it is open.

        Args:
            after: where to resume: the ``cursor`` of the last handled update, or a browser's
                ``Last-Event-ID``.

        Raises:
            InvalidEventCursor: ``after`` is not a valid cursor.
            EventsTrimmed: during iteration, if frames were removed before they were read.
        """
        return Updates(self._engine_now, self._namespace, self._current_id, after)

    async def stream(self, attempt: int | None = None) -> AsyncIterator[StreamFrame]:
        """Yield the run's stream frames as they are written, until the stream is closed.

        Args:
            attempt: the index of the attempt to follow. By default, all attempts are followed in order.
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
            query = TailFramesArgs(
                execution_id=await self._current_id(), attempt_index=index, after=after, block_ms=block_ms
            )
            async with waiting_for_others() if block_ms else nullcontext():
                page = await self._sender.execute(query)
            for frame in page.frames:
                yield frame
            if page.frames:
                after = StreamCursor(page.frames[-1].id)
            elif page.is_closed or await self._never_ran(index):
                return
            block_ms = TAIL_BLOCK_MS

    async def _never_ran(self, index: int) -> bool:
        """Return whether the execution has ended without making an attempt with this index."""
        view = await self._current_view()
        return view.public_state in ENDED and index >= view.total_attempt_count


def result_of(view: RunView, result_type: Any) -> Any:
    """Return a finished execution's decoded result, or raise the error that matches its outcome."""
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
    """Decode the handler's return value from a view, or return None if the view has no result."""
    return None if view.result is None else decode_result(view.result, view.result_encoding, result_type)


class CommandExecutor(Protocol):
    """The part of the engine's interface that executes commands."""

    def execute[R](self, command: Command[R], *, namespace: str | None = None) -> Awaitable[R]:
        """Execute one command and return its result."""


async def send_signal(
    engine: CommandExecutor,
    namespace: str,
    execution_id: str,
    name: str,
    payload: Any,
    *,
    source_identity: str,
    idempotency_key: str | None,
    signal_id: str | None = None,
    category: str = "",
) -> DeliverSignalResult:
    """Send a named signal to an execution; see ``Run.signal``."""
    data, encoding = (None, None) if payload is None else encode_message(payload)
    return await engine.execute(
        SendSignalArgs(
            execution_id=execution_id,
            signal_id=signal_id or new_signal_id(),
            signal_name=name,
            signal_category=category,
            source_type="submitter",
            source_identity=source_identity,
            payload=data,
            payload_encoding=encoding,
            idempotency_key=idempotency_key,
        ),
        namespace=namespace,
    )


async def held_token(
    engine: CommandExecutor, namespace: str, execution_id: str, name: str
) -> tuple[str, WaitpointToken]:
    """Return the id and token of the waitpoint that would receive a signal with this name.

    Raises:
        WaitpointNotFound: the execution is not waiting for this signal.
        InvalidInput: several waitpoints match equally well.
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
    """Return the waitpoint that would receive a signal with this name, if there is any.

    Raises:
        InvalidInput: several waitpoints match equally well.
    """
    for_any = [entry for entry in entries if not entry.required_signal_names]
    matches = (
        [entry for entry in entries if name in entry.required_signal_names]
        or [entry for entry in for_any if entry.waitpoint_key == name]
        or [entry for entry in for_any if entry.state is WaitpointState.ACTIVE]
        or for_any
    )
    if len(matches) > 1:
        keys = ", ".join(sorted(entry.waitpoint_key for entry in matches))
        raise errors.InvalidInput(field="name", value=repr(name), rule=f"one of the waitpoint keys: {keys}")
    return matches[0] if matches else None
