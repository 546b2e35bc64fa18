"""Journalling a handler's calls to other runs, such as ``ff.submit`` and the methods of ``Run``.

- Each call's result is journalled, so a re-run works even if the other run has since been deleted.
- A call's effect and its journal entry are committed separately, possibly in different stores. Request ids
  and the ids of created objects derive from the call's journal key, so it is safe to repeat a call after a
  crash.
- A submission to a closed lane waits until the lane reopens, so that closing a lane does not make handlers
  fail.
- Earlier releases did not journal these calls, so a call without an entry never counts as a journal mismatch.

In a thread without the handler's context variables, only calls to children are journalled. A wait inside a
sync handler's ``asyncio.run(main())`` stays on the worker if ``main`` has started other tasks or timers.
"""

import asyncio
import hashlib
import re
import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

import msgspec

from flowfabric import errors
from flowfabric.client.run_calls import Awaited, CallName, Ended, Open, Sender
from flowfabric.contracts.base import Command
from flowfabric.contracts.journal import FORMAT_4, JournalEntry
from flowfabric.contracts.limits import JOURNAL_BYTES_MAX
from flowfabric.contracts.locks import ReadLockArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.words import unknown_words_kept
from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role
from flowfabric.core.payloads.coded_payloads import MARKER
from flowfabric.engine.codecs import payloads_in
from flowfabric.engine.event_loop import running_loop
from flowfabric.engine.outages import may_pass
from flowfabric.reruns.awaits import has_other_work
from flowfabric.reruns.branches import UNORDERED, Branch, BranchCoroutine
from flowfabric.reruns.calls import current_call, engine_code
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.reruns.lifetimes.unwinding import is_ending
from flowfabric.task.calls.deadlines import Deadline
from flowfabric.task.calls.own_lock import wait_for_own_lock
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.journal import Journal, JournalCall
from flowfabric.task.journal.waits import Wait
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime
lazy from flowfabric.core.registry import result_type_of

PART_BYTES: Final = JOURNAL_BYTES_MAX - 4_096

POLL_MS_MIN: Final = 250
POLL_MS_MAX: Final = 3_600_000
POLL_SHARE: Final = 10
"""The number by which the time waited so far is divided to get the next polling interval.

The interval stays between ``POLL_MS_MIN`` and ``POLL_MS_MAX``. If the handler will most likely be woken by
the end of an execution, the maximum interval is used from the start.
"""
LANE_POLL_MS_MIN: Final = 30_000
"""The minimum interval between attempts to submit to a closed lane.

The interval is long because a lane may stay closed for a long time and block many handlers.
"""

_SINCE_FORMAT_4: Final = ("budget.", "quota.", "lane.", "schedule.create")
"""The prefixes of the calls that journals of format 3 have no entries for."""

_IDS: Final = uuid.UUID("7c1f4d0a-52b9-4e37-9d6c-0e8a3b5f21c4")
_PLAIN_WORD: Final = re.compile(r"[\w.:{}/@-]{1,80}")


class Recorded(msgspec.Struct, frozen=True, omit_defaults=True):
    """A call's result as stored in the journal.

    The result is encoded as MessagePack, so that a server can find and mask the tokens in it.
    """

    value: bytes = b""
    ended_at: int | None = None
    parts: tuple[int, ...] = ()
    """The numbers of the journal entries that hold the value in parts, if it is too large for one entry."""


class JournalledCalls:
    """The object that journals one handler run's calls to other runs. It implements ``RunCalls``."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime, self.loop = runtime, runtime.run.loop
        self.execution_id = runtime.execution_id

    @property
    def journal(self) -> Journal:
        """The handler's journal."""
        return self._runtime.journal

    async def call[T](
        self,
        sender: Sender,
        name: CallName,
        perform: Callable[[Sender], Awaitable[T]],
        returns: Any,
        arguments: tuple[Any, ...],
    ) -> T:
        """Return a call's recorded result, or make the call and record its result."""
        runtime, journal = self._runtime, self.journal
        if running_loop() is not self.loop:
            return await self._from_other_loop(lambda: self.call(sender, name, perform, returns, arguments))
        own_name = _name_of(name)
        role = Role.SUBMISSION if str(name[0]).startswith("submit") else Role.RUN_CALL
        fingerprint = digest_of(own_name, arguments)
        journal_key = journal.next_key(
            own_name, alike=f"{fingerprint:x}", fingerprint=digest_of, arguments=arguments
        )
        if self._is_left_behind():
            # The call can no longer be journalled. Its ids still derive from the journal key, which prevents
            # a re-run from repeating the call's effect.
            return await perform(RepeatableSender(runtime, journal_key, sender))
        async with journal.addable(journal_key) as call:
            entry = journal.get(journal_key, role)
            # The other calls' arguments are commands, to which the client adds new ids and times.
            has_own_values = role is Role.SUBMISSION or name[0] == "run.signal"
            basis = runtime.basis_in(call.branch) if has_own_values else 0
            runtime.matcher.compare(journal_key, entry, fingerprint, arguments, basis=basis)
            if entry is not None:
                call.ended_at(entry.recorded_at, is_wait=False)
                value: T = self._read(entry, returns)[0]
                return value
            call.arguments = arguments
            if role is Role.SUBMISSION and journal.checks_submissions:
                call.new = journal_key, role
            await call.raise_stored_failure(perform)
            if self._blocks_old_rollback(name):
                return await perform(RepeatableSender(runtime, journal_key, sender))
            while True:
                await runtime.begin()
                runtime.matcher.before_running(journal_key, fingerprint)
                await journal.leased.confirm()
                began = self.loop.time()
                try:
                    value = await perform(RepeatableSender(runtime, journal_key, sender))
                    break
                except errors.LaneClosed:
                    await runtime.begin(is_wait=True)
                await runtime.waits.until_over(
                    Wait(wake_at=await self._next_poll(journal_key, LANE_POLL_MS_MIN))
                )
            took_ms = round((self.loop.time() - began) * 1_000)
            await self._record(
                journal_key, role, value, took_ms=took_ms, fingerprint=fingerprint, basis=basis
            )
            return value

    def note_result(self, value: Any, kind: Any) -> None:
        """Take note of another run's decoded result, which the handler is about to receive."""
        self._runtime.matcher.note_received(value, kind)

    async def send[T](self, sender: Sender, name: CallName, command: Command[T]) -> T:
        """Journal a call that consists of a single command; see ``call``."""
        returns = result_type_of(type(command))
        return await self.call(
            sender, name, lambda repeatable: repeatable.execute(command), returns, (command,)
        )

    async def wait(self, sender: Sender, name: CallName, awaited: Awaited, timeout_ms: int | None) -> Any:
        """Wait for another run or a flow to end, and journal the outcome."""

        def wait(*, may_leave: bool) -> Awaitable[Any]:
            journal_key = self.journal.next_key(_name_of(name), alike=f"{timeout_ms} ms")
            return self.wait_at(journal_key, Role.RUN_CALL, sender, awaited, timeout_ms, may_leave=may_leave)

        if self._is_left_behind():
            with engine_code():
                async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1_000):
                    await awaited.wait_here()
                return cast("Ended", await awaited.look(sender)).unwrap()
        if running_loop() is self.loop:
            return await wait(may_leave=True)
        # The caller is in another event loop, whose timers and tasks are not journalled. If that loop has
        # timers or other tasks, the handler must stay on its worker, since a suspension would end them.
        may_leave = not has_other_work(asyncio.get_running_loop())
        return await self._from_other_loop(lambda: wait(may_leave=may_leave))

    def _is_left_behind(self) -> bool:
        """Return whether the caller is an asyncio task that has outlived the handler run.

        Such a task may be a background service that the whole process depends on. After an interrupt, only
        the tasks that ``reruns.lifetimes.services`` spares count.
        """
        run, branch = self._runtime.run, self.journal.branch()
        return run.is_over and not branch.is_member and run.is_branch(branch.caller) and not is_ending(branch)

    async def wait_at(
        self,
        journal_key: JournalKey,
        role: Role,
        sender: Sender,
        awaited: Awaited,
        timeout_ms: int | None,
        *,
        may_leave: bool = True,
    ) -> Any:
        """Return the recorded outcome of a wait for another run, or wait for the outcome and record it."""
        runtime, journal = self._runtime, self.journal
        async with journal.call(journal_key, is_optional=True) as call:
            if (entry := journal.get(journal_key, role)) is not None:
                value, ended_at = self._read(entry, awaited.returns)
                call.ended_at(ended_at or entry.recorded_at)
                return value
            await call.raise_stored_failure(awaited.look)
            sender = RepeatableSender(runtime, journal_key, sender)
            if self._blocks_old_rollback():
                if isinstance(status := await awaited.look(sender), Ended):
                    return status.unwrap()
                if timeout_ms is not None:
                    raise TimeoutError(f"{awaited.what} has not ended in time")
            await runtime.begin(is_wait=True)
            await journal.leased.confirm()
            if timeout_ms is None and runtime.claim.lock:
                await self._refuse_wait_for_own_lock(sender, awaited, runtime.claim.lock)
            deadline = Deadline(runtime, call, journal_key, timeout_ms, awaited.what)
            if may_leave:
                ended = await self._until_ended(journal_key, sender, awaited, deadline)
            else:
                ended = await self._until_ended_here(call, sender, awaited, deadline)
            await deadline.require_met(ended.at)
            ended_at = ended.at or journal.now_ms
            call.ended_at(ended_at)
            await self._record(journal_key, role, ended.unwrap(), ended_at)
            return ended.value

    def block[T](self, make: Callable[[], Awaitable[T]]) -> T:
        """Await ``make()`` in the worker's event loop, blocking the calling thread until it returns."""
        return self._runtime.call_from_thread(lambda _: make())

    # Waiting for other runs

    async def _refuse_wait_for_own_lock(self, sender: Sender, awaited: Awaited, lock: str) -> None:
        """Raise ``InvalidInput`` if the awaited run needs the lock that this execution holds."""
        status = await awaited.look(sender)
        if isinstance(status, Ended) or status.execution_id is None or status.may_end_earlier:
            return
        if (await sender.execute(ReadRunArgs(execution_id=status.execution_id))).needed_lock != lock:
            return
        # In another store or namespace, the same name is another lock.
        info = await sender.execute(ReadLockArgs(namespace=sender.namespace, lock=lock))
        if self._runtime.execution_id in (info.holder_id, *info.holder_ids):
            raise wait_for_own_lock(f"The run {status.execution_id}", lock, self._runtime.claim.places)

    async def _until_ended(
        self, journal_key: JournalKey, sender: Sender, awaited: Awaited, deadline: Deadline
    ) -> Ended:
        """Wait for another run to end, without occupying a worker.

        If that run cannot wake the handler, for example because it is in another store, it is polled.
        """
        runtime, journal = self._runtime, self.journal
        silent = {None, runtime.execution_id}
        """The ids of the executions that must be polled, because their end will not wake the handler."""
        while isinstance(status := await awaited.look(sender), Open):
            await runtime.begin(is_wait=True)
            instants = [await deadline.start()]
            waker = None if status.execution_id in silent else status.execution_id
            if waker is None:
                instants.append(await self._next_poll(journal_key, POLL_MS_MIN))
            elif status.may_end_earlier:
                instants.append(await journal.now() + POLL_MS_MAX)
            wake_at = min(filter(None, instants), default=None)
            value = status.value if waker else None
            await runtime.waits.until_over(Wait(execution_id=waker, value=value, wake_at=wake_at))
            if wake_at is None or journal.now_ms < wake_at:
                # The wait returned early, so the awaited execution has already ended or is not in this store.
                silent.add(waker)
        return status

    async def _next_poll(self, journal_key: JournalKey, least_ms: int) -> int:
        """Return the time at which to poll next for a change that would not wake the handler by itself."""
        journal = self.journal
        now, since = await journal.now(), attachment_key(journal_key, Role.POLLING, 0)
        began_at = (
            journal.recorded.get(since) or await journal.record_sleep(since, Role.POLLING, 0)
        ).recorded_at
        return now + min(max((now - began_at) // POLL_SHARE, least_ms), POLL_MS_MAX)

    async def _until_ended_here(
        self, call: JournalCall, sender: Sender, awaited: Awaited, deadline: Deadline
    ) -> Ended:
        """Wait for another run to end, while the handler stays on its worker.

        Other handlers may use this handler's concurrency slot meanwhile.
        """
        assert call.log is not None
        while isinstance(status := await awaited.look(sender), Open):
            call.log.gate.stop_looking(call)
            at = await deadline.start()
            try:
                async with asyncio.timeout(None if at is None else (at - self.journal.now_ms) / 1_000):
                    await awaited.wait_here()
            except TimeoutError:
                await deadline.expire()
        return status

    def _blocks_old_rollback(self, name: CallName = ()) -> bool:
        """Return whether a call without a journal entry must be executed during a rollback.

        Earlier releases did not journal calls to other runs. When a rollback re-runs the handler from such a
        journal, the handler has to get past the call to reach the remaining compensations.
        """
        compensations = self.journal.compensations
        is_since_format_4 = bool(name) and name[0].startswith(_SINCE_FORMAT_4)
        is_old = self._runtime.run.has_old_names or (
            is_since_format_4 and self._runtime.claim.journal_format < FORMAT_4
        )
        is_old_replay = is_old and compensations.replaying() is not None
        return is_old_replay and compensations.has_unreached

    async def _from_other_loop[T](self, make: Callable[[], Awaitable[T]]) -> T:
        """Make a call on behalf of another event loop, such as ``asyncio.run`` in a sync handler.

        If that loop has other tasks or timers, a wait stays on the worker, since leaving would repeat them.
        """
        if not has_other_work(asyncio.get_running_loop()):
            return self.block(make)
        run, parent = self._runtime.run, self.journal.branch()
        branch = Branch(run, parent.path, None if parent.is_calling else UNORDERED, parent)

        async def carry_out() -> T:
            return await make()

        async def as_branch() -> T:
            current_call.set(None)
            result: T = await asyncio.create_task(BranchCoroutine(carry_out(), branch, is_concurrent=True))
            return result

        with engine_code():
            answer = asyncio.run_coroutine_threadsafe(as_branch(), run.loop)
        return await asyncio.wrap_future(answer)

    # Recording and reading results

    async def _record(
        self, journal_key: JournalKey, role: Role, value: Any, ended_at: int | None = None, **fields: Any
    ) -> None:
        """Record a value of any size, splitting a large value across several journal entries.

        Entries that an interrupted earlier write has left behind are skipped.
        """
        journal, data = self.journal, msgspec.msgpack.encode(value)
        if MARKER in data:  # A payload that is still coded would stay so in every re-run.
            for payload, encoding in payloads_in(value):
                journal.leased.require_decoded(payload, encoding)
        recorded = Recorded(data, ended_at)
        if len(data) > PART_BYTES:
            parts = dict(enumerate(range(0, len(data), PART_BYTES), journal.count(journal_key, Role.PART)))
            for ordinal, offset in parts.items():
                piece = data[offset : offset + PART_BYTES]
                await journal.record_result(
                    attachment_key(journal_key, Role.PART, ordinal),
                    Role.PART,
                    piece,
                    bytes,
                    is_finished_work=True,
                )
            recorded = Recorded(ended_at=ended_at, parts=tuple(parts))
        await journal.record_result(
            journal_key, role, msgspec.msgpack.encode(recorded), bytes, is_finished_work=True, **fields
        )

    def _read(self, entry: JournalEntry, returns: Any) -> tuple[Any, int | None]:
        """Return a recorded value, and the time at which the awaited run ended."""
        journal, journal_key = self.journal, (entry.name, entry.ordinal)
        try:
            recorded = msgspec.msgpack.decode(journal.value_of(entry, bytes), type=Recorded)
            parts = [
                journal.recorded[attachment_key(journal_key, Role.PART, ordinal)]
                for ordinal in recorded.parts
            ]
            data = recorded.value or b"".join(journal.value_of(part, bytes) for part in parts)
            with unknown_words_kept():
                return msgspec.msgpack.decode(data, type=returns), recorded.ended_at
        except msgspec.DecodeError:
            journal.leased.hold_back(
                Rule.NAMES.cited(
                    f"this release cannot read the recorded result of {entry.name!r}",
                    "Deploy the version of FlowFabric that has recorded it",
                )
            )


class RepeatableSender(Sender):
    """The sender of the commands for one journalled call.

    It retries commands during outages, and derives all request ids and object ids from the call's journal
    key.
    """

    __slots__ = ("_base", "_count", "_leased")

    def __init__(self, runtime: Runtime, journal_key: JournalKey, sender: Sender) -> None:
        super().__init__(sender.engine, sender.namespace)
        self._leased = runtime.leased
        # The generated ids increase with the call's ordinal and the item's index. Queues break ties by id, so
        # submissions made within one millisecond keep their order.
        self._base = uuid.uuid5(_IDS, f"{runtime.idempotency_key}/{journal_key[0]!a}").int + (
            journal_key[1] << 32
        )
        self._count = 0

    def execute[T](self, command: Command[T], *, namespace: str | None = None) -> Awaitable[T]:
        """Execute a command. The call's n-th command has the same request id in every run."""
        self._count += 1
        return self._send(command, namespace or self.namespace, f"{self.uuid()}-{self._count}")

    async def _send[T](self, command: Command[T], namespace: str, request_id: str) -> T:
        engine, was_ending = self.engine(), self._leased.lease.is_interrupted
        try:
            return await self._leased.persist(
                lambda same_id: engine.execute(command, request_id=same_id, namespace=namespace), request_id
            )
        except Exception as error:
            if may_pass(error) and not was_ending:
                # The handler was stopped while the command was being retried after a transient error.
                raise LeaseLostInterrupt("the lease was released or lost during this call") from error
            raise

    async def execute_many[T](self, commands: Sequence[Command[T]]) -> list[T | Exception]:
        """Execute a batch of commands. Those that fail because of an outage are retried one by one."""
        try:
            outcomes = await self.engine().execute_many(
                commands, request_ids=[None] * len(commands), namespace=self.namespace
            )
        except Exception as error:  # noqa: BLE001 - the error is the outcome of every command
            outcomes = [error] * len(commands)
        for index, outcome in enumerate(outcomes):
            if isinstance(outcome, Exception) and may_pass(outcome):
                try:
                    outcomes[index] = await self.execute(commands[index])
                except errors.FlowFabricError as refusal:
                    outcomes[index] = refusal
        return outcomes

    async def now(self) -> int:
        """Return the store's time in milliseconds."""
        return (await self.execute(ServerTimeArgs())).now_ms

    def uuid(self, index: int = 0) -> str:
        """Return a UUID that is the same in every run.

        The UUID is marked as version 4, because version 5 identifies flows that have an idempotency key.
        """
        return str(uuid.UUID(int=(self._base + index) % 2**128, version=4))


def _name_of(name: CallName) -> str:
    """Return a call's journal name.

    Any part of the name that could be mistaken for a branch path is replaced by its digest.
    """
    words = [word if _PLAIN_WORD.fullmatch(word) else _digest(word) for word in map(str, name)]
    return f"ff.{' '.join(words)}"


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=12).hexdigest()
