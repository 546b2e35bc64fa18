"""What an async handler holds: its execution, and everything it may do while it runs.

A handler may run more than once: after a crash, a retry, a sleep or a wait. Code inside ``step``
runs again only if it died before it was recorded; code outside steps runs again each time.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Coroutine
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, Unpack, overload

from flowfabric.client.approvals import Approval, ApprovalRequest, Decision
from flowfabric.client.links import make_link
from flowfabric.codec import Undecodable, decode_result, encode_value, require_type
from flowfabric.codec.schemas import payload_schema
from flowfabric.contracts.budgets import (
    UsageAlreadyApplied,
    UsageApplied,
    UsageSoftBreach,
)
from flowfabric.contracts.conditions import ResumeCondition
from flowfabric.contracts.executions import UpdateProgressArgs
from flowfabric.contracts.flows import ReadParentResultsArgs
from flowfabric.contracts.journal import (
    JournalKind,
)
from flowfabric.contracts.policy import Backoff, TimeoutBehavior
from flowfabric.contracts.signals import ObserveSignalsArgs, ResumeSignal
from flowfabric.contracts.streams import AppendFrameArgs, DurableMode, StreamMode
from flowfabric.contracts.suspensions import (
    CreatePendingWaitpointArgs,
    FreshWaitpoint,
    ResumePolicy,
    SuspensionReasonCode,
    UsePendingWaitpoint,
)
from flowfabric.engine.ids import new_waitpoint_id
from flowfabric.task import child_runs, children, groups, rollback, signal_waits, usage
from flowfabric.task.approvals import ApprovalWait
from flowfabric.task.base import Claimed
from flowfabric.task.entries import Place
from flowfabric.task.notes import write_notes
from flowfabric.task.reservations import Reservation
from flowfabric.task.signals import PublishedWaitpoint, ReceivedSignal, prompt_for
from flowfabric.task.step_options import step_options
from flowfabric.task.steps import run_step

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from flowfabric.client.runs import Run
    from flowfabric.client.submissions import SubmitOptions
    from flowfabric.handlers import Handler

P = ParamSpec("P")
T = TypeVar("T")


class Task(Claimed):
    """One run of a handler; see ``Claimed`` for what it says about its execution."""

    _is_async = True

    @overload
    def step(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...

    @overload
    def step(
        self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...

    def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Coroutine[Any, Any, Any]:
        """Run a function once and record what it returns; later runs get the recorded value.

        Args:
            name: the step's name. The n-th use of a name is its own entry, so loops may repeat it, and
                each branch of the handler counts its own uses.
            function: sync or async. It runs again only if it died before its result was recorded.
                A plain function runs in the event loop; hand slow ones to ``asyncio.to_thread``.
            *args: for the function.
            **kwargs: for the function.

        Returns:
            What was recorded. It went through JSON, into the type that the function's annotation
            names; without an annotation that can be resolved it is plain data. So the first run
            gets what later ones will get.

        Raises:
            JournalMismatch: the name was used before in another thread.
            Unencodable, Undecodable: the result cannot be stored, or not be read back. If the function's
                annotation says so, it is not called.
            Exception: whatever the function raises. If the handler goes on after it, later runs raise
                it again without calling the function.
        """
        return self._step(self._journal.next_place(name), functools.partial(function, *args, **kwargs))

    async def _step(self, place: Place, call: functools.partial[Any]) -> Any:
        """A coroutine of this module, by which an asyncio task that runs it is known to be the handler's."""
        return await run_step(self, place, call)

    def with_options(
        self,
        *,
        retries: int = 0,
        backoff: Backoff | timedelta | float | None = None,
        timeout: timedelta | float | None = None,
        process: bool = False,
    ) -> Task:
        """The same task, with other options for the steps that are run through it.

        Args:
            retries: how often a step is tried again before its error reaches the handler. ``Fatal`` and
                ``BudgetExceeded`` reach it at once. No worker is held between two tries.
            backoff: how long to wait between them: a backoff policy, or a fixed time; 1, 2, 4 … 60 seconds
                when absent. ``Retry(after=...)`` and a ``Retry-After`` in ``error.response.headers`` win.
            timeout: seconds or a timedelta, after which one try fails with ``TimeoutError``. An async
                function is cancelled. A plain one runs in a thread, whose late result is thrown away.
            process: run the function in a process of the worker's pool, which is killed at the timeout. The
                function must be importable, its arguments and its result picklable.
        """
        return self._with(step_options(retries, backoff, timeout, process=process))

    async def on_rollback(
        self, name: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Register a compensation: what to call if the execution fails for good, is cancelled or expires.

        Compensations run before the execution ends, the last one first, each as a step with ten retries.
        The registration is on record when this returns.

        Args:
            name: the compensation's name; loops may repeat it.
            function: sync or async. What it returns is not kept.
            *args: for the function.
            **kwargs: for the function.

        Raises:
            InvalidInput: it is called inside of a step.
        """
        await rollback.on_rollback(self, name, functools.partial(function, *args, **kwargs))

    @overload
    async def gather(self, *branches: Awaitable[T], return_exceptions: Literal[False] = False) -> list[T]: ...

    @overload
    async def gather(self, *branches: Awaitable[T], return_exceptions: bool) -> list[T | BaseException]: ...

    async def gather(self, *branches: Awaitable[Any], return_exceptions: bool = False) -> list[Any]:
        """Run coroutines at the same time, and return their results in the order of the arguments.

        Args:
            *branches: each finds its own steps and waits again in later runs, by its position.
            return_exceptions: wait for all, and return errors in place of results. Otherwise the first
                failure is raised, once the others' running steps have ended or had 30 seconds.
        """
        return await groups.gather(self, branches, return_exceptions=return_exceptions)

    async def race(self, *branches: Awaitable[T]) -> T:
        """Run coroutines at the same time, and return the result of the first that succeeds.

        The winner is recorded. The others are cancelled with their children, and their waits are closed.

        Raises:
            ExceptionGroup: all have failed.
        """
        winner: T = (await groups.quorum(self, "race", 1, branches))[0]
        return winner

    async def quorum(self, k: int, branches: Iterable[Awaitable[T]]) -> list[T]:
        """A ``race`` with ``k`` winners, whose results are in the order of ``branches``.

        Raises:
            ExceptionGroup: so many have failed that ``k`` cannot succeed.
        """
        return await groups.quorum(self, "quorum", k, groups.in_order(branches, "branches"))

    async def map(
        self,
        function_or_handler: Callable[..., Any] | str,
        items: Iterable[Any],
        *,
        concurrency: int | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Call a function or a handler for each item, and return the results in the order of the items.

        Args:
            function_or_handler: a function runs here, as one step for each item. A handler runs on any
                worker, as one child for each item.
            items: the same in every run: take them from the input or from a step.
            concurrency: how many run at once; all when absent.
            return_exceptions: as for ``gather``.
        """
        return await groups.map_items(
            self, function_or_handler, items, concurrency=concurrency, return_exceptions=return_exceptions
        )

    async def wait_for_signal(
        self,
        name: str,
        *,
        timeout: timedelta | float | None = None,
        payload_type: Any = Any,
        waitpoint: PublishedWaitpoint | None = None,
        reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
        question: str = "",
        choices: Mapping[str, Any] | Iterable[str] | None = None,
        schema: Mapping[str, Any] | None = None,
    ) -> ReceivedSignal:
        """Wait until a signal with this name arrives. No worker is held meanwhile.

        The handler stops here and runs again from the top when the signal is there; the journal
        then answers this call at once. While a branch of the handler is at work, it waits here.

        Args:
            name: the signal's name.
            timeout: seconds or a timedelta; None waits for ever.
            payload_type: the type that the signal's payload must have. Whoever sends another one is refused
                and told what is wrong; one that turns out wrong here is put aside, and the wait goes on.
            waitpoint: a waitpoint published before; without one a new waitpoint is made.
            reason: why the execution waits, for those who look at it.
            question: what people are asked. With it, or with one of the next two, the wait is in the inbox.
                If a later run has another question or other choices, people are asked again.
            choices: the only answers: texts, or labels with their payloads, ``{"Yes": True, "No": False}``.
            schema: a JSON Schema for the payload and its form, where no ``payload_type`` describes it.

        Raises:
            SignalTimeout: the signal did not come in time.
            Unencodable: no payload can ever have this type.
        """
        require_type(payload_type, f"the payload of {name!r}")
        prompt = prompt_for(name, question, choices) if question or choices or schema else None
        return await signal_waits.wait_for_signal(
            self,
            name,
            timeout_ms=None if timeout is None else _milliseconds(timeout),
            payload_type=payload_type,
            waitpoint=waitpoint,
            reason=reason,
            stated_schema=schema,
            prompt=prompt,
        )

    async def wait_for_approval(
        self,
        name: str = "approval",
        *,
        question: str = "",
        of: Iterable[str] = (),
        quorum: int = 1,
        payload_type: Any = Approval,
        timeout: timedelta | float | None = None,
        notify: Callable[[ApprovalRequest], object] | None = None,
        remind_every: timedelta | float | None = None,
        escalate_after: timedelta | float | None = None,
        escalate_to: Iterable[str] = (),
    ) -> Decision:
        """Wait until enough people have approved, or one has refused. No worker is held meanwhile.

        Times are seconds or timedeltas, and count from when the question was first asked.

        Args:
            name: what ``Run.approve`` and the command line call it.
            question: what people are asked. If a later run has another one, they are asked again.
            of: who may answer; without it, anybody who gives a name.
            quorum: how many different people must approve.
            payload_type: the type of an answer; it has a field ``approved: bool``.
            timeout: how long answers are taken; None waits for ever.
            notify: tells one person. It runs as a step: at the start, at reminders, at the escalation.
            remind_every: how often those who have not answered are notified again.
            escalate_after: when the people of ``escalate_to`` are asked too.
            escalate_to: who may answer from then on, besides ``of``.

        Raises:
            SignalTimeout: it was not decided in time.
            InvalidInput: fewer people are named than the quorum needs, or another value breaks a rule.
            TypeError: the type has no field ``approved``.
        """
        return await ApprovalWait(
            self,
            name,
            question=question,
            of=of,
            quorum=quorum,
            payload_type=payload_type,
            timeout=timeout,
            notify=notify,
            remind_every=remind_every,
            escalate_after=escalate_after,
            escalate_to=escalate_to,
        ).decision()

    async def sleep(self, duration: timedelta | float, name: str = "sleep") -> None:
        """Sleep without holding a worker. The handler runs again from the top afterwards.

        Args:
            duration: seconds or a timedelta, counted from the first time this place is reached.
            name: the journal's name for this sleep.
        """
        journal, duration_ms = self._journal, _milliseconds(duration)
        place = journal.next_place(name, alike=f"{duration_ms} ms")
        async with journal.call(place) as call:
            entry = journal.find(place, JournalKind.SLEEP)
            if entry is None:
                await self._begin(is_wait=True)
                entry = await journal.record_sleep(place, await journal.now() + duration_ms)
            else:
                call.new_place = place  # no step of this branch can be on record behind a sleep that lasts
            await self._sleep_until(entry.wake_at or 0)
            call.ended_at(entry.wake_at or 0)

    async def suspend(
        self,
        condition: ResumeCondition,
        waitpoints: tuple[FreshWaitpoint | UsePendingWaitpoint, ...],
        *,
        timeout: timedelta | float | None = None,
        timeout_behavior: TimeoutBehavior = TimeoutBehavior.AUTO_RESUME_WITH_TIMEOUT_SIGNAL,
        resume_policy: ResumePolicy | None = None,
        reason: SuspensionReasonCode = SuspensionReasonCode.WAITING_FOR_SIGNAL,
        name: str = "suspend",
    ) -> tuple[ResumeSignal, ...]:
        """Suspend on any condition; the full form of ``wait_for_signal``.

        Args:
            condition: what has to happen before the handler runs again.
            waitpoints: where signals arrive; the first is the primary one.
            timeout: seconds or a timedelta; None waits for ever.
            timeout_behavior: what happens when the time is over.
            resume_policy: what happens when the condition is met.
            reason: why the execution waits, for those who look at it.
            name: the journal's name for this wait.

        Returns:
            The signals that met the condition, in the order of their arrival.
        """
        return await signal_waits.suspend(
            self,
            name,
            condition,
            waitpoints,
            timeout_ms=None if timeout is None else _milliseconds(timeout),
            timeout_behavior=timeout_behavior,
            resume_policy=resume_policy,
            reason=reason,
        )

    async def create_waitpoint(
        self, key: str, *, expires_in: timedelta | float = timedelta(days=1), payload_type: Any = Any
    ) -> PublishedWaitpoint:
        """Publish a waitpoint before waiting on it, so that an early signal is not lost.

        It is recorded like a step, in the commit that opens it: every later run gets the same waitpoint
        and token, and what was answered meanwhile. A replay that keeps the journal opens it again.

        Args:
            key: a name for the waitpoint.
            expires_in: seconds or a timedelta, after which it takes no answer any more. One that was
                accepted does not expire; without one, waiting for it raises ``SignalTimeout``.
            payload_type: what ``wait_for_signal`` will ask for, so that an early answer is checked, too.
        """
        journal = self._journal
        place = journal.next_place(f"waitpoint {key}")
        async with journal.call(place) as call:
            if (entry := journal.find(place, JournalKind.STEP)) is not None:
                call.ended_at(entry.recorded_at, is_wait=False)
                published: PublishedWaitpoint = journal.value_of(entry, PublishedWaitpoint)
                return published
            await self._begin()
            created = await self._leased.execute(
                CreatePendingWaitpointArgs(
                    execution_id=self.execution_id,
                    lease_id=self._fence.lease_id,
                    lease_epoch=self._fence.lease_epoch,
                    attempt_id=self._fence.attempt_id,
                    attempt_index=self._claim.attempt_index,
                    waitpoint_id=new_waitpoint_id(),
                    waitpoint_key=key,
                    expires_in_ms=_milliseconds(expires_in),
                    payload_schema=payload_schema(payload_type),
                    journal_name=place[0],
                    journal_ordinal=place[1],
                )
            )
        return PublishedWaitpoint(
            waitpoint_id=created.waitpoint_id,
            waitpoint_key=created.waitpoint_key,
            token=created.waitpoint_token.value,
        )

    def waitpoint_link(
        self,
        waitpoint: PublishedWaitpoint,
        name: str,
        *,
        question: str = "",
        choices: Mapping[str, Any] | None = None,
        public_url: str | None = None,
        person: str | None = None,
    ) -> str:
        """The link with which somebody outside answers a waitpoint in a browser, once.

        Args:
            waitpoint: one that was published with ``create_waitpoint``.
            name: what ``wait_for_signal`` waits for.
            question: what is asked, as the page shows it.
            choices: what can be chosen, with the payload of each: ``{"Yes": True, "No": False}``;
                without any, the page asks for a text.
            public_url: where outsiders reach the server; ``FF_PUBLIC_URL`` when absent.
            person: makes the link theirs: it answers under this name and no other.

        Raises:
            InvalidInput: nobody has said where the server is, or the link would be too long.
        """
        return make_link(
            self.execution_id,
            waitpoint.waitpoint_id,
            waitpoint.token,
            name=name,
            question=question,
            choices=choices,
            public_url=public_url,
            person=person,
        )

    async def emit(
        self,
        frame_type: str,
        payload: Any = b"",
        *,
        correlation_id: str | None = None,
        mode: StreamMode | None = None,
    ) -> None:
        """Append a frame to this attempt's stream. Readers see it at once.

        Args:
            frame_type: a name for the kind of frame, such as ``token``.
            payload: bytes and text stay as they are, other values become JSON.
            correlation_id: ties frames together that belong together.
            mode: of ``flowfabric.contracts``: ``SummaryMode()`` merges the payload, a dict, into the document
                of ``Run.summary``; ``BestEffortMode(ttl_ms=...)`` keeps the frame only briefly.
        """
        data, encoding = _frame_payload(payload)
        frame = AppendFrameArgs(
            execution_id=self.execution_id,
            attempt_index=self._claim.attempt_index,
            lease_id=self._fence.lease_id,
            lease_epoch=self._fence.lease_epoch,
            attempt_id=self._fence.attempt_id,
            frame_type=frame_type,
            payload=data,
            encoding=encoding,
            correlation_id=correlation_id,
            mode=mode or DurableMode(),
        )
        async with self._journal.unjournalled("emit"), self._frames.place():
            await self._leased.execute(frame)

    async def note(self, /, **notes: Any) -> None:
        """Say something about the run, for ``Run.notes`` and its followers: ``note(phase="drafting")``.

        None removes a note, and a dict is merged into the one that is there. Notes outlive attempts and
        waits. Outside of steps this is journalled, so later runs of the handler do not write it again.

        Raises:
            InvalidInput: all notes together would have more than 64 KiB of JSON; nothing was changed.
            Unencodable: a value has no JSON form.
        """
        await write_notes(self, notes)

    async def progress(self, percent: int | None = None, message: str | None = None) -> None:
        """Say how far the work is. What is None keeps its value."""
        update = UpdateProgressArgs(
            execution_id=self.execution_id,
            lease_id=self._fence.lease_id,
            lease_epoch=self._fence.lease_epoch,
            attempt_id=self._fence.attempt_id,
            progress_pct=percent,
            progress_message=message,
        )
        async with self._journal.unjournalled("progress"):
            await self._leased.execute(update)

    def reserve(self, budget: str | None = None, /, **amounts: int) -> Reservation:
        """Hold amounts while a paid call runs: ``async with task.reserve(tokens=4_000) as spent``.

        The block is entered only if they fit under all hard limits. ``spent.settle(tokens=310)`` says what
        the call has cost. What is not settled is free again if the block raises, and counts in full
        otherwise, also if the worker dies. A block around steps counts once, however often the handler runs.
        A block without steps is the paid call itself and counts each time, so put it inside a step.

        Args:
            budget: a name or id. Without one: all budgets of this execution that have the dimension.
                The limits of this execution and of its ancestors count in both cases.
            amounts: the most that the call can cost, by dimension.

        Raises:
            BudgetExceeded: they do not fit. A budget that pauses has the handler wait instead, unless
                they are above the limit itself. So does one that cancels, while only other reservations
                are in the way.
            BudgetNotFound: there is no such budget.
        """
        return Reservation(self, budget, amounts)

    async def report_usage(
        self, budget: str | None = None, /, *others: str, **amounts: int
    ) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
        """Count what this execution has spent of a budget: ``report_usage("team", tokens=310)``.

        It counts also beyond a hard limit, because it cannot be unspent. Inside of a step it counts
        each time that the step runs, for the step has spent it again. Outside of steps it is recorded
        like one: later runs of the handler do not count it again.

        Args:
            budget: a name or id. Without one: all budgets of this execution that have the dimension.
                The limits of this execution and of its ancestors count in both cases.
            *others: further budgets that it is to be counted in, before any of them can stop the handler.
            amounts: how much of which dimension.

        Returns:
            Whether a soft limit is passed.

        Raises:
            BudgetExceeded: a hard limit is passed; spend no more. A step that it ends is not retried.
                An attached budget that pauses raises nothing: the step is recorded, and the next one
                waits for headroom.
            BudgetNotFound: there is no such budget.
        """
        budgets = others if budget is None else (budget, *others)
        return await usage.report_usage(self, budgets, amounts)

    @overload
    def call(
        self, handler: Handler[..., T], input: Any = None, **options: Unpack[SubmitOptions]
    ) -> Coroutine[Any, Any, T]: ...

    @overload
    def call(
        self, handler: str, input: Any = None, **options: Unpack[SubmitOptions]
    ) -> Coroutine[Any, Any, Any]: ...

    def call(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        **options: Unpack[SubmitOptions],
    ) -> Coroutine[Any, Any, Any]:
        """Have a handler run as a child, and return its result. No worker is held meanwhile.

        The child is submitted once, however often this handler runs. It shares this execution's budgets
        and limits, and is cancelled if this execution is cancelled, fails for good or expires.

        Args:
            handler: a handler, or the kind of one that another program has.
            input: what it is called with.
            **options: those of ``FlowFabric.submit``, without ``idempotency_key`` and ``execution_id``.

        Raises:
            RunFailed, RunCancelled, RunExpired: the child has ended so.
            InvalidInput: the input or an option is wrong, or there are too many children or levels of them.
        """
        return children.call_child(self, handler, input, options)

    @overload
    def submit(
        self,
        handler: Handler[..., T],
        input: Any = None,
        *,
        detach: bool = False,
        **options: Unpack[SubmitOptions],
    ) -> Coroutine[Any, Any, Run[T]]: ...

    @overload
    def submit(
        self, handler: str, input: Any = None, *, detach: bool = False, **options: Unpack[SubmitOptions]
    ) -> Coroutine[Any, Any, Run[Any]]: ...

    def submit(
        self,
        handler: Handler[..., Any] | str,
        input: Any = None,  # noqa: A002 - the word users know
        *,
        detach: bool = False,
        **options: Unpack[SubmitOptions],
    ) -> Coroutine[Any, Any, Run[Any]]:
        """Submit a child like ``call``, and go on. It outlives this execution if that completes.

        Args:
            handler: a handler, or the kind of one that another program has.
            input: what it is called with.
            detach: make it nobody's child: it is not cancelled along, and shares no budgets or limits.
            **options: see ``call``.

        Returns:
            Its run, the same in every run of this handler. Its ``result()`` waits like ``call``.
        """
        return child_runs.submit_child(self, handler, input, options, detach=detach)

    async def resume_signals(self) -> tuple[ResumeSignal, ...]:
        """The signals that resumed this attempt; empty if it was not resumed by signals."""
        self._note_run_state()
        attempt = self._claim.attempt_index
        observe = ObserveSignalsArgs(execution_id=self.execution_id, fence=self._fence, attempt_index=attempt)
        async with self._journal.unjournalled("signals"):
            return (await self._leased.execute(observe)).signals

    async def inputs(self, expected: Any = Any) -> dict[str, Any]:
        """What the executions that this one depends on hand down to it.

        Args:
            expected: the type that every result must have.

        Returns:
            The results of the upstreams that have succeeded, by the ``data_passing_ref`` of the
            edge. An edge without one hands nothing down.
        """
        async with self._journal.unjournalled("inputs") as call:
            handed = (
                await self._leased.execute(ReadParentResultsArgs(execution_id=self.execution_id))
            ).results
            names = call.remembered([found.name for found in handed])  # after a quorum, more may succeed
        results: dict[str, Any] = {}
        for found in (one for one in handed if one.name in names):
            try:
                data = found.result
                results[found.name] = (
                    None if data is None else decode_result(data, found.encoding, expected, is_own_type=False)
                )
            except Undecodable as error:
                self._leased.hold_back(f"what {found.name!r} hands down does not fit its type: {error}")
        return results

    async def now(self) -> int:
        """The store's clock, in milliseconds. Outside of steps, later runs get the same reading here."""
        async with self._journal.unjournalled("now") as call:
            now: int = call.remembered(await self._journal.now())
            return now


def _milliseconds(duration: timedelta | float) -> int:
    """A duration in milliseconds; numbers are seconds."""
    return round((duration.total_seconds() if isinstance(duration, timedelta) else duration) * 1_000)


def _frame_payload(payload: Any) -> tuple[bytes, str]:
    if isinstance(payload, str):
        return payload.encode(), "utf8"
    data, encoding = encode_value(payload)
    return data, encoding
