"""The log records of one lease, on their way to the store.

Records join the run's next commit or lease renewal. A re-run executes the code outside steps again, so its
records have to be recognised as repeats:

- While the run is catching up with its journal, its records are held. Those that precede a recorded call are
  discarded, because an earlier run has logged them on its way to that call.
- The records after the last recorded call may be old or new. Each has a *place*, by which the store decides.

A record that is in the queue of one of the app's log handlers waits until that has written or dropped it.
"""

import hashlib
import logging
import math
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from flowfabric.contracts.limits import NAME_CHARS_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.logs import LOG_RECORDS_MAX, AppendLogsArgs, NewLogRecord
from flowfabric.core.journal.roles import JournalKey, call_digest, shown_parts
from flowfabric.engine.outages import may_pass
from flowfabric.reruns.branches import Branch, Try
from flowfabric.util.escapes import escape_line
from flowfabric.util.redaction import mask
from flowfabric.util.threads import ThreadPool
lazy from flowfabric.contracts.leases import ClaimedWork
lazy from flowfabric.observability.log_watch import LogWatch
lazy from flowfabric.reruns.ordering.gate import Gate

COMMAND_BYTES_MAX: Final = 256 * 1_024
"""The approximate size of the records in one command, which must pass any proxy along with other commands."""
RECORD_OVERHEAD_BYTES: Final = 128
HELD_AT_RENEWAL_S: Final = 1.0
"""The time after which a lease renewal takes a held record along, because its code is doing new work."""
SPARED_ON_RETRY: Final = 100
"""The number of held records that the store judges instead, if a retry may take another path."""

_threads: Final = ThreadPool("flowfabric-logs", 256)


class _Queued:
    """A record whose text is not settled, because a listener's thread has yet to handle it.

    Attributes:
        watch: the record's watch, or None once the text is settled.
        message: the text to store, or None if the record is dropped.
    """

    def __init__(self, watch: LogWatch, text_of: Callable[[logging.LogRecord], str], message: str) -> None:
        self.watch: LogWatch | None = watch
        self.message: str | None = message
        self._text_of = text_of

    def settle(self) -> None:
        """Settle the text, unless the record is still pending."""
        if (watch := self.watch) is not None and not watch.is_pending:
            if (written := watch.result()) is not watch.record:
                self.message = None if written is None else self._text_of(written)
            self.watch = None


class _Logged(NamedTuple):
    """A record with its monotonic time, and the gate of its code if a re-run could repeat the record."""

    record: NewLogRecord
    at: float
    gate: Gate | None
    is_in_step: bool
    queued: _Queued | None


class LogBuffer:
    """The records that were logged under one lease and are not stored yet. Any thread may add one."""

    def __init__(self, claim: ClaimedWork) -> None:
        self._claim = claim
        self._lock = threading.Lock()
        self._fresh: deque[_Logged] = deque()
        """The records that have no number yet, and may still turn out to be repeats."""
        self._pushed_out = self._held_pushed_out = 0
        self._numbered: deque[_Logged] = deque(maxlen=LOG_RECORDS_MAX)
        self._count = 0
        """The number of records that were numbered or pushed out."""
        self._sites: dict[str, tuple[str, Counter[tuple[str, int]]]] = {}
        """For each branch path, its latest call and how often each line has logged since."""
        self.tried_in: set[str] = set()
        """The paths of the branches in which a step's function has ended under this lease."""

    def __bool__(self) -> bool:
        return bool(self._fresh or self._numbered)

    def add(
        self,
        logged: logging.LogRecord | LogWatch,
        text_of: Callable[[logging.LogRecord], str],
        branch: Branch | None,
        step: JournalKey | None = None,
    ) -> None:
        """Add a record that a branch has logged, or that the given step has logged in another process."""
        if branch is not None and branch.is_in_step:
            own_try = next(scope for scope in reversed(branch.cancel_scopes) if isinstance(scope, Try))
            # A task that outlives its step, such as a pool's, may be working for other runs. The thread of a
            # step that has timed out is not.
            if own_try.has_ended and branch.caller != threading.get_ident():
                return
            step = own_try.journal_key
        record: logging.LogRecord | None
        if isinstance(logged, logging.LogRecord):
            record, pending = logged, None
        else:
            record, pending = (logged.record, logged) if logged.is_pending else (logged.result(), None)
        if record is None:
            return
        new = NewLogRecord(
            age_ms=0,
            severity=min(max(record.levelno, 0), SAFE_INTEGER_MAX),
            level=_name(record.levelname),
            logger=_name(record.name),
            message=text_of(record),
            step=None if step is None else _name(mask(shown_parts(step[0])[1])),
            step_digest=0 if step is None else call_digest(step),
        )
        queued = None if pending is None else _Queued(pending, text_of, new.message)
        gate = None if branch is None else branch.gate
        with self._lock:
            if branch is not None and gate is not None and not branch.is_in_step:
                is_new = branch.path in self.tried_in if branch.path else bool(self.tried_in)
                new = replace(new, place=self._place_of(record, branch.path, gate), is_new=is_new)
            elif not self._claim.resumed:
                gate = None  # A step's code is repeated only if a wait inside it has ended.
            if len(self._fresh) == LOG_RECORDS_MAX:
                is_held = _is_held(self._fresh.popleft())
                self._held_pushed_out += is_held
                self._pushed_out += not is_held
            self._fresh.append(_Logged(new, time.monotonic(), gate, step is not None, queued))

    def _place_of(self, record: logging.LogRecord, path: str, gate: Gate) -> int:
        """Return a digest of a record's position that is the same in every run of the same code."""
        anchor, site = gate.code.line(path).anchor, (record.name, record.lineno)
        if path not in self._sites or self._sites[path][0] != anchor:
            self._sites[path] = anchor, Counter()
        counts = self._sites[path][1]
        counts[site] += 1
        position = ascii((self._claim.generation, path, anchor, site, record.funcName, counts[site]))
        return int.from_bytes(hashlib.blake2b(position.encode(), digest_size=6).digest()) or 1

    def discard_repeats(self, gate: Gate, *, may_diverge: bool) -> None:
        """Discard the held records of a gate's code, which has reached a call that is in the journal."""
        if not gate.is_replaying:
            return
        spared = SPARED_ON_RETRY if may_diverge and not self._claim.resumed else 0
        with self._lock:
            self._fresh = deque(
                logged
                for index, logged in enumerate(self._fresh)
                if logged.gate is not gate or index < spared
            )
            self._held_pushed_out = 0

    async def until_written(self, *, is_simulated: bool) -> None:
        """Wait until no record is pending. Each has a short deadline."""
        for queued in self._queued():
            if (watch := queued.watch) is None or not watch.is_pending:
                continue
            if is_simulated:
                watch.wait()  # A simulation would take a worker that awaits a thread for idle.
            else:
                await _threads.run(watch.wait)

    def _queued(self) -> list[_Queued]:
        with self._lock:
            return [logged.queued for logged in self._fresh if logged.queued is not None]

    def command(self, *, held_for_s: float = math.inf) -> AppendLogsArgs | None:
        """Return the command that stores the oldest records, or None if there is nothing to store.

        Held records are included if they have been held for the given time.
        """
        claim = self._claim
        for queued in self._queued():  # This runs the app's code, which may log, so it needs the lock free.
            queued.settle()
        with self._lock:
            now = time.monotonic()
            while self._fresh and not (_is_held(self._fresh[0]) and now - self._fresh[0].at < held_for_s):
                if (late := self._fresh[0].queued) is not None and late.watch is not None:
                    break
                logged = self._fresh.popleft()
                if late is not None:
                    if late.message is None:
                        continue
                    logged = logged._replace(record=replace(logged.record, message=late.message), queued=None)
                if pushed_out := self._pushed_out + self._held_pushed_out:
                    self._numbered.clear()
                    self._pushed_out = self._held_pushed_out = 0
                self._count += pushed_out + 1
                self._numbered.append(self._judged(logged))
            first, numbered = self._count - len(self._numbered), list(self._numbered)
        records: list[NewLogRecord] = []
        size = 0
        for logged in numbered:
            size += len(logged.record.message.encode()) + RECORD_OVERHEAD_BYTES
            if size > COMMAND_BYTES_MAX:
                break
            records.append(replace(logged.record, age_ms=max(0, round((now - logged.at) * 1_000))))
        if not records:
            return None
        return AppendLogsArgs(
            execution_id=claim.execution_id,
            attempt_index=claim.attempt_index,
            lease_epoch=claim.lease_epoch,
            first=first,
            records=tuple(records),
        )

    def _judged(self, logged: _Logged) -> _Logged:
        """Remove the place of a record from a retry that has no steps, and so does all its work again."""
        is_retry = self._claim.attempt_index and not self._claim.resumed
        if is_retry and logged.gate is not None and not (logged.is_in_step or logged.gate.called_at):
            return logged._replace(record=replace(logged.record, place=0))
        return logged

    def is_last(self, command: AppendLogsArgs) -> bool:
        """Return whether a command has all the records that are ready to be sent."""
        return command.first + len(command.records) >= self._count

    def settle(self, command: AppendLogsArgs, result: object) -> None:
        """Remove the records of a command that was sent, unless sending them again may help."""
        if not (isinstance(result, Exception) and may_pass(result)):
            self.forget(command)

    def forget(self, command: AppendLogsArgs) -> None:
        """Remove the records of a command that the store has answered."""
        with self._lock:
            while self._numbered and self._count - len(self._numbered) < command.first + len(command.records):
                self._numbered.popleft()


def _is_held(logged: _Logged) -> bool:
    return logged.gate is not None and logged.gate.is_replaying


def _name(text: object) -> str:
    return escape_line(str(text).encode(errors="backslashreplace").decode())[:NAME_CHARS_MAX]
