"""One call of a handler function from the top: its input, its dependencies, its task and its result."""

import asyncio
import decimal
import inspect
import logging
import time
import zlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from traceback import clear_frames
from typing import Any, NamedTuple
from weakref import ref

from msgspec.structs import replace

from flowfabric.client.submissions import Submissions
from flowfabric.codec import Undecodable, Unencodable, encode_result, encode_value, require_size
from flowfabric.codec.untyped import reads_plain_values
from flowfabric.contracts.executions import INPUT_MISFIT, CompleteExecutionArgs
from flowfabric.contracts.journal import FORMAT_3, FORMAT_4, JournalEntry
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX
from flowfabric.contracts.rounds import NextRound
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.journal.contract import Rule, type_misfit
from flowfabric.core.payloads.input_bindings import Input, current_binding
from flowfabric.handlers import Handler
from flowfabric.handlers.exceptions import Fatal
from flowfabric.observability.log_policy import LogPolicy
from flowfabric.reruns.activity import STEPS_S
from flowfabric.reruns.branches import BranchingRun, call_as_branch_owner
from flowfabric.reruns.calls import engine_code
from flowfabric.reruns.interrupts import ExecutionSuspendedInterrupt, Interrupt
from flowfabric.reruns.lifetimes.cleanups import has_thread_in_block
from flowfabric.reruns.lifetimes.unwinding import AWAITED_S, end_tasks, unwinding_of
from flowfabric.reruns.sync.threads import HandlerThread, run_in_thread
from flowfabric.reruns.tenants import run_tenant
from flowfabric.task import SyncTask, Task
from flowfabric.task.base import runtime_of
from flowfabric.task.calls.background_steps import finish_background_steps
from flowfabric.task.calls.rollback import roll_back, run_on_end
from flowfabric.task.calls.run_calls import JournalledCalls
from flowfabric.task.calls.tries import call_in_process
from flowfabric.task.calls.withheld_steps import undo_withheld_steps
from flowfabric.task.decoded import keep_arguments
from flowfabric.task.journal.cleanup_warnings import SKIPS_CLAUSE, warn_of_cleanup
from flowfabric.task.journal.deployment import Deployment, StepTracing
from flowfabric.task.journal.entries import has_recorded_calls
from flowfabric.task.journal.failures import Failure
from flowfabric.task.journal.stopped_cleanup import is_last_timeout
from flowfabric.task.leases.engine import LeasedEngine
from flowfabric.task.leases.lease import LEASE_HOLDER, Phase, Stop
from flowfabric.task.matching.cancellation_clauses import skipped_clause
from flowfabric.task.matching.leftovers.rehearsal import Rehearsal
from flowfabric.task.runtime import Runtime
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
from flowfabric.worker.runs.dependencies import Providers
from flowfabric.worker.runs.ending_checks import check_error, check_return
from flowfabric.worker.runs.failures import (
    FINAL,
    category_of,
    describe,
    printable,
    printable_name,
)
from flowfabric.worker.runs.format_4_inputs import with_named_input
from flowfabric.worker.runs.outcomes import Outcome, outcome_of
from flowfabric.worker.slots import Slot
lazy from flowfabric.task.processes import ProcessPool

log = logging.getLogger("flowfabric.worker")

type PoolSource = Callable[[], ProcessPool]  # A field's own annotation would import the pool at once.


class WorkerContext(NamedTuple):
    """The objects and settings that all runs on one worker share."""

    providers: Providers
    processes: PoolSource
    submissions: Submissions
    release: str
    tracing: StepTracing | None
    store_logs: bool | None
    log_policy: LogPolicy
    source_digest: str
    strict: bool | None
    holds_misfits: bool
    reruns_at_end: bool = False
    broken_hooks: tuple[str, ...] = ()


class Invocation:
    """One call of a handler function. If the handler stays in memory, the call spans several leases.

    Args:
        worker: the worker's shared objects.
        handler: the handler.
        leased: the engine, which always has the run's current lease.
        slot: the handler's slot on the worker.
        entries: the journal entries of earlier runs.
        rehearsal: the rehearsal that has preceded this call, or that this call is.

    Attributes:
        runtime: the runtime behind the handler's task, while the handler runs. None if it needs none.
    """

    runtime: Runtime | None = None
    _run_with_tasks: BranchingRun | None = None
    _input: dict[str, Any]
    _given: dict[str, Any]
    """The arguments without the defaults of field specifiers."""
    _provided: Mapping[str, Any] = frozendict()
    _has_factories = False
    _thread: HandlerThread | None = None
    _has_begun = True
    _unreached_steps = ""
    _origin: tuple[str, Failure | None] = "", None
    _new_state: tuple[bytes | None, str | None] | None = None
    _state_set_after = 0
    _fixed: CompleteExecutionArgs | None = None
    """The completion whose result is stored already, because ``on_end`` functions have followed it."""

    def __init__(
        self,
        worker: WorkerContext,
        handler: Handler[..., Any],
        leased: LeasedEngine,
        slot: Slot,
        entries: Sequence[JournalEntry],
        *,
        rehearsal: Rehearsal | None = None,
    ) -> None:
        self.handler, self.leased, self._rehearsal = handler, leased, rehearsal
        self._worker, self._slot, self._entries = worker, slot, entries

    async def run(self) -> Outcome:
        """Decode the input, open the dependencies, call the handler, and return the run's outcome."""
        handler, leased, worker = self.handler, self.leased, self._worker
        # An asyncio task inherits the worker's mutable decimal context, which all runs would then share.
        decimal.setcontext(decimal.getcontext().copy())
        claim = leased.lease.claim
        reads_plain_values.set(claim.has_earlier_rules)
        run_tenant.set(tenant_of(claim.tags))
        wanted = worker.store_logs if handler.store_logs is None else handler.store_logs
        stores_logs = not leased.hides_values if wanted is None else wanted
        leased.log_policy = worker.log_policy if stores_logs else None
        try:
            try:
                was_accepted = bool(self._entries or claim.retry_count)
                self._input = self._given = arguments_of(handler, claim, has_begun=was_accepted)
                if handler.parameters.fields:
                    self._has_factories = bool(handler.parameters.computed_defaults(self._given))
                    self._input = handler.parameters.with_field_defaults(self._input, has_begun=was_accepted)
            except Undecodable as error:
                self._has_begun = bool(self._entries)
                leased.lease.hold_back(type_misfit(f"{INPUT_MISFIT}: {error}"))
            arguments, named = handler.parameters.arranged(self._input)
            try:
                if handler.dependencies or worker.providers.common:
                    value = await self._call_with_dependencies(arguments, named)
                else:
                    value = await self._call(arguments, named)
            finally:
                if self._run_with_tasks is not None:
                    await end_tasks(self._run_with_tasks, leased.lease.interrupted_at)
            return outcome_of(leased.lease, self._fixed or await self._completion(value))
        except BaseException as error:  # noqa: BLE001 - no exception from a handler may stop the worker
            if leased.resident is not None and isinstance(error, Interrupt):
                # A long run is in the oldest generation, so its variables would outlive it for a long time.
                clear_frames(error.__traceback__)
            return outcome_of(leased.lease, error, handler, origin=self._origin, has_begun=self._has_begun)

    async def _call_with_dependencies(self, arguments: list[Any], named: dict[str, Any]) -> Any:
        """Call the handler while its dependencies are open.

        A rollback is never retried as an attempt is, so it must not fail because of a dependency.
        But no run completes whose dependency has failed to close, which may be a failed commit.
        """
        handler, lease, claim = self.handler, self.leased.lease, self.leased.lease.claim
        name = f"flowfabric-handler {claim.execution_id}"
        is_called = has_returned = False
        try:
            with nullcontext() if handler.is_async else HandlerThread(name) as thread:
                self._thread = thread
                async with self._worker.providers.opened(handler.dependencies, claim, thread) as provided:
                    try:
                        is_called, self._provided = True, provided
                        value = await self._call(arguments, named | provided)
                        has_returned = True
                    finally:
                        if not self.leased.lease.is_open:
                            # A refused renewal must not cancel the closing providers.
                            self.leased.lease.end()
        except Exception as error:
            if claim.rollback is not None and not is_called and category_of(error) != FINAL[Fatal]:
                lease.hold_back(f"its rollback waits for a dependency that has failed: {describe(error)}")
            if claim.rollback is None or claim.has_fixed_result or not has_returned:
                raise
            log.exception("%s is rolled back, but a dependency has failed to close", claim.execution_id)
        return value

    async def _call(self, arguments: list[Any], named: dict[str, Any]) -> Any:
        """Call the handler with its asyncio tasks as branches."""
        handler, leased, lease = self.handler, self.leased, self.leased.lease
        with BranchingRun(self._slot, lease.task, lease.threads) as run:
            run.function = handler.function
            run.package = str(getattr(handler.function, "__module__", "")).partition(".")[0]
            try:
                if handler.takes_task or handler.process or lease.claim.rollback or self._has_factories:
                    value = await self._call_with_task(run, arguments, named)
                else:
                    value = await self._invoke(arguments, named)
                if leased.lease.phase is Phase.HANDING_OVER:
                    leased.lease.require_write()  # It has swallowed its cancellation, so its work is cut off.
                return value
            finally:
                leased.lease.finish()
                if leased.lease.is_continued_later:
                    unwinding_of(run).is_handler_over = True
                    self._run_with_tasks = run if run.may_have_tasks else None

    async def _call_with_task(self, run: BranchingRun, arguments: list[Any], named: dict[str, Any]) -> Any:
        handler, claim, is_new = self.handler, self.leased.lease.claim, not self._entries
        task = self._new_task(run)
        self.runtime = runtime = runtime_of(task)
        if (observer := self.leased.lease.observer) is not None:
            observer.begin(runtime)
        try:
            arguments = await self._bind(task, arguments, named, is_new=is_new)
            if claim.rollback is not None:
                await roll_back(
                    runtime, handler.bound(arguments, named), self._open_run, is_async=handler.is_async
                )
                return None
            if handler.process:
                function = handler.bound(arguments, named)
                value = await call_in_process(runtime, (handler.kind, 0), function, None, is_step=False)
            else:
                value = await self._invoke(arguments, named)
            check_return(runtime, value)
            if observer is not None:
                await observer.end(value, None)
        except BaseException as error:
            if observer is not None:
                await observer.end(None, error)
            self._note_skipped_clause(run, error)
            try:
                check_error(runtime, error)
                await self._end_steps(runtime, error)
            finally:
                if runtime.has("journal"):
                    runtime.journal.end_shielded_steps(error)
            raise
        finally:
            if not is_new:
                runtime.matcher.warn_of_repeated_items()
        if not self.leased.lease.is_continued_later:
            # A re-run does not repeat the calls of asyncio tasks that outlive the handler.
            run.run_calls = None
        if runtime.has("journal"):
            await self._end_journal(runtime, value)
        return value

    def _new_task(self, run: BranchingRun) -> Task:
        handler, worker, claim = self.handler, self._worker, self.leased.lease.claim
        run.salt = zlib.crc32(claim.execution_id.encode()) & 0xFFF
        run.has_old_names = claim.journal_format < FORMAT_3
        run.has_old_order = claim.journal_format < FORMAT_4
        strict = worker.strict if handler.strict is None else handler.strict
        task = Task(
            self.leased,
            claim,
            self._entries,
            run=run,
            deployment=Deployment(
                worker.release,
                handler.version,
                worker.broken_hooks,
                worker.tracing,
                not claim.has_earlier_rules if strict is None else strict,
                worker.holds_misfits,
                worker.source_digest,
                handler,
            ),
            submissions=worker.submissions,
            processes=worker.processes,
        )
        self._entries = ()
        return task

    async def _bind(
        self, task: Task, arguments: list[Any], named: dict[str, Any], *, is_new: bool
    ) -> list[Any]:
        """Return the positional arguments, and update ``named``, with the task and the first run's values."""
        handler, runtime, kept = self.handler, runtime_of(task), self._input
        if self._has_factories or (handler.takes_task and not handler.parameters.has_plain_types):
            parameters, values = handler.parameters, self._input
            kept = await keep_arguments(runtime, parameters, values, self._given, is_new=is_new)
            if kept is not values:
                arguments, own = parameters.arranged(kept)
                named |= own
        if handler.takes_task:
            if self.leased.has_codecs and self.leased.hides_values:
                await self.leased.load_fingerprint_key()
            runtime.handler, runtime.arguments, runtime.dependencies = handler, kept, self._provided
            lease = self.leased.lease
            lease.run, lease.is_awaited, lease.needs_rerun = runtime.run, True, False
            runtime.borrow = self._worker.providers.borrow
            if not is_new:
                runtime.matcher.begin_rerun(kept, handler.parameters.known_type_of, self._rehearsal)
            arguments.insert(0, task if handler.is_async else SyncTask(task))
            runtime.run.run_calls, runtime.run.runtime = JournalledCalls(runtime), ref(runtime)
            runtime.task = ref(task)
        return arguments

    @asynccontextmanager
    async def _open_run(
        self, entries: list[JournalEntry]
    ) -> AsyncIterator[tuple[Runtime, Callable[[], Any]]]:
        """Prepare a further call of the handler, with the open dependencies and a fresh copy of the input."""
        handler, lease, parameters = self.handler, self.leased.lease, self.handler.parameters
        assert self.runtime is not None
        self._entries, self._rehearsal = entries, None
        self._given = arguments_of(handler, lease.claim, has_begun=True)
        self._input = parameters.with_field_defaults(self._given, has_begun=True)
        arguments, named = parameters.arranged(self._input)
        with BranchingRun(self._slot, self.runtime.run.task, lease.threads) as run:
            run.function, run.package = handler.function, self.runtime.run.package
            task, named = self._new_task(run), {**named, **self._provided}
            arguments = await self._bind(task, arguments, named, is_new=False)
            yield runtime_of(task), handler.bound(arguments, named)

    def _note_skipped_clause(self, run: BranchingRun, error: BaseException) -> None:
        lease = self.leased.lease
        if lease.is_rehearsal or lease.claim.rollback or not isinstance(error, ExecutionSuspendedInterrupt):
            return
        if place := skipped_clause(error, run.package):
            lease.has_cleanup_calls = True
        if place and lease.claim.has_earlier_rules:
            warn_of_cleanup(SKIPS_CLAUSE, self.handler, place, remedy="on_rollback")

    async def _end_journal(self, runtime: Runtime, value: Any) -> None:
        """Finish the journal of a handler that has returned, and run its ``on_end`` functions."""
        if (shielded := runtime.journal.shielded) is not None:
            try:
                with engine_code():
                    await shielded.complete(runtime.run)
            except asyncio.CancelledError as error:
                await self._end_steps(runtime, error)
                raise
            finally:
                runtime.journal.end_shielded_steps(None)
        has_on_end = bool(runtime.journal.compensations.on_end)
        goes_on = has_on_end or (shielded is not None and any(shielded.withheld.values()))
        await runtime.journal.end_run(stores_order=self._worker.reruns_at_end or goes_on)
        self._unreached_steps = printable(runtime.matcher.unreached_steps())
        if shielded is not None and shielded.undo_keys:
            try:
                await undo_withheld_steps(runtime, shielded, is_async=self.handler.is_async)
            except BaseException as error:
                await self._end_steps(runtime, error)
                raise
        if runtime.has("state"):
            self._new_state, self._state_set_after = runtime.state.new, runtime.state.set_after
        if not has_on_end or self.leased.lease.is_interrupted:
            return
        try:
            with engine_code():
                self._fixed = await self._completion(value)
            await run_on_end(runtime, self._fixed, self._open_run, is_async=self.handler.is_async)
        except BaseException as error:
            await self._end_steps(runtime, error)
            raise

    async def _invoke(self, arguments: list[Any], named: dict[str, Any]) -> Any:
        handler = self.handler
        if self._thread is not None:
            function = handler.bound(arguments, named)
            value = await self._thread.run_handler(lambda: call_as_branch_owner(function))
        elif not handler.is_async:
            name = f"flowfabric-handler {self.leased.lease.claim.execution_id}"
            value = await run_in_thread(call_as_branch_owner, handler.bound(arguments, named), name=name)
        else:
            value = handler.bound(arguments, named)() if named else handler.function(*arguments)
            value = await value if inspect.isawaitable(value) else value
        if (runtime := self.runtime) and (gate := runtime.root.gate) and gate.code.activity:
            await finish_background_steps(runtime)
        return value

    async def _end_steps(self, runtime: Runtime, error: BaseException) -> None:
        """Wait for the running steps of a handler that has raised, and prepare the journal for a retry."""
        lease = self.leased.lease
        is_stopped = lease.stop_reason is not None
        has_rollback = is_stopped and (lease.has_compensations or lease.has_run_ended)
        if isinstance(error, Interrupt) and not has_rollback:
            return
        if lease.cleanup_until:
            await runtime.journal.stopped_cleanup.until_blocks_end(runtime.run)
        # A rollback must not start before the steps have ended, but a thread may hang.
        if lease.has_left_calls and lease.cleanup_until:
            threads_s = lease.cleanup_until - time.monotonic()
        elif lease.has_compensations or (
            lease.stop_reason is Stop.ATTEMPT_TIMEOUT and has_thread_in_block(runtime.run)
        ):
            threads_s = lease.claim.lease_ttl_ms / 1_000 if is_stopped else STEPS_S
        else:
            threads_s = AWAITED_S if lease.phase is Phase.HANDING_OVER else 0.0
        lease.finish()
        if lease.is_continued_later:
            unwinding_of(runtime.run).is_handler_over = True
        await runtime.run.end(threads_s=threads_s)
        if is_stopped:
            _note_unfinished(runtime)
        if not isinstance(error, Interrupt) and runtime.has("journal"):
            step, failure = runtime.journal.origin_of(error)
            self._origin = printable_name(step), failure
            await runtime.journal.end_attempt(runtime.journal.root_log, error)

    async def _completion(self, value: Any) -> CompleteExecutionArgs:
        """Build the command that completes the execution with the handler's result and new state."""
        leased, claim = self.leased, self.leased.lease.claim
        data, encoding = (
            (None, None) if value is None else encoded_result(claim, value, self.handler.result_type)
        )
        if self._worker.reruns_at_end:
            leased.lease.result = data, self._new_state
        if self._unreached_steps and not leased.lease.is_interrupted:
            warn(
                log,
                Code.STEPS_UNREACHED,
                f"{claim.execution_id} is completing without having reached these recorded steps: "
                f"{self._unreached_steps}. Their effects are not undone, except by on_end",
                Rule.CLEANUP.advice(
                    "To undo a step only when the run fails permanently, use task.on_rollback"
                ),
            )
        following = None
        if data is not None:
            if leased.has_codecs:
                data, encoding = await leased.encode(data, encoding)
            if type(value) is NextRound:
                require_size(data, PAYLOAD_BYTES_MAX, "the input")
                is_expected = self.runtime is not None and bool(self.runtime.journal.compensations.opening)
                following = replace(
                    value, input_payload=data, payload_encoding=encoding, expects_compensation=is_expected
                )
                data = encoding = None
            else:
                require_size(data, RESULT_BYTES_MAX, "the result")
        completed = CompleteExecutionArgs(
            execution_id=claim.execution_id,
            fence=claim.fence,
            attempt_index=claim.attempt_index,
            result_payload=data,
            result_encoding=encoding,
            unreached_steps=self._unreached_steps,
            source=LEASE_HOLDER,
            next_round=following,
        )
        if self._new_state is None:
            return completed
        data, encoding = self._new_state
        if data is not None and leased.has_codecs:
            data, encoding = await leased.encode(data, encoding)
            require_size(data, RESULT_BYTES_MAX, "the state")
        return replace(
            completed,
            writes_state=True,
            state_payload=data,
            state_encoding=encoding,
            state_set_after=self._state_set_after,
        )


def _note_unfinished(runtime: Runtime) -> None:
    """Record on the lease whether a stopped handler needs a re-run, and whether a thread outlives it."""
    lease = runtime.leased.lease
    lease.is_outlived = bool(runtime.run.running_threads)
    if lease.has_left_calls or (lease.is_outlived and has_thread_in_block(runtime.run)):
        lease.needs_rerun = lease.has_begun_calls or has_recorded_calls(runtime.journal.recorded.values())
    elif runtime.matcher.last_unreached(None) is not None:
        lease.needs_rerun = None  # An earlier run may have got as far as a clean-up block.
    has_rollback = lease.has_compensations or lease.needs_rerun is not False
    is_awaited = lease.pending_stop is not None or is_last_timeout(lease)
    lease.cleans_up_late = lease.is_outlived and is_awaited and not has_rollback


def with_current_binding(handler: Handler[..., Any], claim: ClaimedWork) -> ClaimedWork:
    """Return a claim whose binding names the parameters of this worker's handler."""
    if claim.input_binding is None:
        return with_named_input(handler, claim)
    given = Input(claim.input_payload, claim.payload_encoding, claim.input_name)
    return replace(
        claim, input_binding=current_binding(handler.parameters.signature, claim.input_binding, given)
    )


def arguments_of(handler: Handler[..., Any], claim: ClaimedWork, *, has_begun: bool) -> dict[str, Any]:
    """Decode a claim's input into arguments by name.

    Raises:
        Undecodable: the input does not fit the handler's parameters.
    """
    parameters = handler.parameters
    if has_begun and claim.journal_format < FORMAT_3 and not (parameters.single or parameters.required):
        # An earlier release began this run, and gave such a handler no arguments.
        return {}
    if has_begun and claim.has_unchecked_input:
        # The earlier runs accepted another input, so validators may still reject this one.
        parameters.decode(claim.input_payload, claim.payload_encoding, claim.input_binding)
    # The releases that began runs in earlier formats did not let a parameter's validators change its value.
    is_constrained = not has_begun or claim.journal_format >= FORMAT_4
    return parameters.decode(
        claim.input_payload,
        claim.payload_encoding,
        claim.input_binding,
        has_begun=has_begun,
        is_constrained=is_constrained,
    )


def encoded_result(claim: ClaimedWork, result: Any, expected: Any) -> tuple[bytes, str]:
    """Encode a result, or return a restart's input. A result that misfits its annotation is still stored."""
    if type(result) is NextRound:
        return result.input_payload, result.payload_encoding or "json"
    try:
        return encode_result(result, expected, claim.execution_id, has_other_readers=True)
    except (Undecodable, Unencodable) as error:
        encoded = encode_value(result)
        warn(
            log,
            Code.RESULT_UNVALIDATED,
            f"the result of {claim.execution_id} does not match its annotation, so reading it as the "
            f"annotated type will give a different value: {error}",
            "Correct the value or the return type",
            place="result",
        )
        return encoded
