"""The part of ``once`` that does not depend on a database library.

A database step inserts its ``step_key`` into a table in the same transaction as its own writes, and stores
its result in that row. The key is unique, so of all tries of the step exactly one commits, and the others
read its result.
"""

import functools
import logging
from collections.abc import Callable, Generator, Sequence
from types import NoneType
from typing import Any, Final

from flowfabric.codec import Undecodable
from flowfabric.contracts.journal import FORMAT_7
from flowfabric.core.journal.contract import type_misfit
from flowfabric.errors import InvalidInput
from flowfabric.handlers.exceptions import Fatal
from flowfabric.reruns.branches import Try
from flowfabric.reruns.interrupts import LeaseLostInterrupt
from flowfabric.task.base import TaskBase, runtime_of
from flowfabric.task.calls.database_codecs import RowCodecs, Wait
from flowfabric.task.journal.step_values import return_type, step_bytes, value_from_bytes
from flowfabric.task.leases.lease import Stop
from flowfabric.util.blocks import transparent_context

TABLE: Final = "flowfabric_step"
SETTINGS: Final = ("search_path", "role")
"""The PostgreSQL settings that decide which table ``TABLE`` names, and whether it may be written.

A function may change them, so the result is stored with the values that the key was inserted with. The
function's values are then restored, because deferred triggers and listeners run at the commit.
"""
READ_SETTINGS: Final = (*(f"current_setting('{name}')" for name in SETTINGS), f"to_regclass('{TABLE}')::oid")
"""The SQL expressions for the values of ``SETTINGS``, and for the table that they select."""
_ACTIVE_TRANSACTION: Final = "25001"
_ATTEMPT_IS_OVER: Final = (Stop.ATTEMPT_TIMEOUT, Stop.EXECUTION_DEADLINE, Stop.CANCELLED)

log = logging.getLogger("flowfabric.worker")


class DatabaseStep:
    """A function that runs as a database step of a task.

    Args:
        task: the handler's task.
        function: the function.
        wait: how the transaction's sync code can await a codec, if it can.

    Raises:
        TypeError: ``task`` is not a task, or ``function`` is not callable.
    """

    def __init__(self, task: TaskBase, function: Callable[..., Any], wait: Wait | None = None) -> None:
        if not isinstance(task, TaskBase):
            raise TypeError(f"once takes the handler's task first, not a {type(task).__name__}")
        if not callable(function):
            raise TypeError("once takes the function itself; pass the function's arguments to task.step")
        self._runtime, self._function = runtime_of(task), function
        self._name: str = getattr(function, "__name__", "once")
        self._returns = return_type(function)
        codecs = self._runtime.leased.engine.codecs
        # A run ends by the rules of the release that began it, which stored such rows without the codec.
        may_skip = self._runtime.claim.journal_format < FORMAT_7
        self._codecs = (
            None if codecs is None else RowCodecs(codecs, self._runtime.run.loop, wait, may_skip=may_skip)
        )

    def wrap[F: Callable[..., Any]](self, wrapper: F) -> F:
        """Give a wrapper the function's name and return type, by which a step decodes its result."""
        functools.update_wrapper(wrapper, self._function, updated=())
        wrapper.__name__, wrapper.__annotations__ = self._name, {"return": self._returns}
        return wrapper

    @transparent_context
    def running(self) -> Generator[str]:
        """Yield the step's key, and refuse the task's journalled calls until the block ends.

        Raises:
            InvalidInput: the code is not in a step, the step has used its key already, the result could not
                be passed to a codec, or the block has sent a statement that must come before the
                transaction's first query.
        """
        tries = self._tries()
        if not tries:
            raise InvalidInput(
                'A function of once(...) must run as a step: task.step("name", once(...), arguments).',
                field="once",
            )
        current = tries[-1]
        if current.in_transaction or current.has_committed:
            raise InvalidInput(
                "One step called two functions of once(...), which share its key. Give each its own step.",
                field="once",
            )
        # A function that may well return None is judged by its result, before the commit.
        if self._codecs is not None and self._returns not in (None, NoneType, Any):
            self._codecs.require_callable()
        current.in_transaction = True
        current.is_cleanup = self._runtime.leased.lease.stop_reason in _ATTEMPT_IS_OVER
        try:
            yield self._runtime.step_key
            current.has_committed = True
        except Exception as error:
            if sqlstate_of(error) != _ACTIVE_TRANSACTION:
                raise
            reason = str(error.__cause__).partition("\n")[0]
            raise InvalidInput(
                f"once(...) has begun the transaction, so the database refused a statement: {reason}. Choose "
                "an isolation level with SQLAlchemy's execution_options or in the OPTIONS of a Django "
                "database. Run a statement that allows no transaction in a plain step.",
                field="once",
            ) from error
        finally:
            current.in_transaction = False

    def require_awaited(self) -> None:
        """Raise if the handler has given the try up, whose thread has run on. Call it just before the commit.

        A worker that has only lost its lease may commit, because its successor reads the result.

        Raises:
            LeaseLostInterrupt: the try has timed out or was cancelled, or its attempt has ended meanwhile.
        """
        tries = self._tries()
        is_cut_off = self._runtime.leased.lease.stop_reason in _ATTEMPT_IS_OVER and not tries[-1].is_cleanup
        if is_cut_off or tries[-1].has_ended or any(one.is_stopped for one in tries):
            raise LeaseLostInterrupt(f"{self._name!r} was rolled back, because its step had been given up")

    def log_failed_callback(self, error: Exception) -> None:
        """Log an error that a callback raised after the commit, which must not fail the step."""
        log.error(
            "a callback failed after %r had committed; the step keeps its result", self._name, exc_info=error
        )

    def encode(self, value: Any) -> bytes:
        """Encode the function's result. Raise if the step would be unable to record it."""
        data = step_bytes(self._name, value, self._returns)
        value_from_bytes(data, self._returns)
        return data

    def to_row(self, data: bytes) -> bytes:
        """Apply the app's codecs to an encoded result."""
        return data if self._codecs is None else self._codecs.to_row(data)

    def from_row(self, data: bytes | None) -> bytes | None:
        """Undo the app's codecs in a row's result."""
        return data if self._codecs is None or data is None else self._codecs.from_row(bytes(data))

    def decode(self, data: bytes | None) -> Any:
        """Decode a stored result. If it no longer fits the function's type, hold the execution back.

        Raises:
            Fatal: the row has no result.
        """
        if data is None:
            raise Fatal(
                f"an earlier try of {self._name!r} committed before it had a result, so only part of its "
                f"writes may exist. Repair them, and delete the row {self._runtime.step_key} of {TABLE}"
            )
        try:
            return value_from_bytes(bytes(data), self._returns)
        except Undecodable as error:
            self._runtime.leased.hold_back(
                type_misfit(f"the stored result of {self._name!r} does not fit its type: {error}")
            )

    def _tries(self) -> list[Try]:
        return [scope for scope in self._runtime.journal.branch().cancel_scopes if isinstance(scope, Try)]


def sqlstate_of(error: Exception) -> str | None:
    """Return the SQLSTATE of the PostgreSQL error that SQLAlchemy or Django has wrapped, if there is one."""
    return getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)


def have_settings_changed(before: Sequence[Any], after: Sequence[Any]) -> bool:
    """Compare two rows of ``READ_SETTINGS``.

    Raises:
        InvalidInput: the new settings select a second step table. They may outlive the transaction, and a
            later try on that connection would then miss the key.
    """
    if None not in (before[-1], after[-1]) and before[-1] != after[-1]:
        raise InvalidInput(
            f"The function of once(...) chose the search_path {after[0]!r}, which has another table {TABLE}. "
            "Keep that table in one schema only, or set the path before the transaction begins.",
            field="once",
        )
    return tuple(before[:-1]) != tuple(after[:-1])


def needs_transactions(**details: str) -> InvalidInput:
    """Build the error for a connection that commits each statement by itself."""
    return InvalidInput(
        "once(...) needs a transaction, but the connection is in AUTOCOMMIT mode. Give it a connection "
        "without that isolation level, the driver's autocommit=True, or sqlite3's isolation_level=None.",
        rule_is="expectation",
        **details,
    )


def ends_transaction() -> InvalidInput:
    """Build the error for a function that commits or rolls back the transaction of ``once``."""
    return InvalidInput(
        "A function of once(...) must not commit or roll back. Return to commit, raise to roll back, and use "
        "a savepoint to undo a part.",
        field="once",
    )
