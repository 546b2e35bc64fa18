"""Running a step, with its retries and timeouts.

The rules this module keeps:

- A try that fails is recorded with the instant of the next one. A try whose worker dies leaves no record,
  so it is not counted.
- A step has all its tries again in each retry or replay of the execution, and in each try of an outer step.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import math
import random
import time
from contextlib import contextmanager, suppress
from datetime import UTC
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric import arguments, errors
from flowfabric.branching.branches import Try, current_tries, inside_step
from flowfabric.branching.threads import run_branch_in_thread
from flowfabric.codec import Undecodable, Unencodable
from flowfabric.contracts.journal import (
    CompensationState,
    FailedTry,
    JournalKind,
    ReadJournalArgs,
    RecordSleepArgs,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.policy import Backoff, FixedBackoff
from flowfabric.core.journal_pointer import TRY
from flowfabric.core.policies import retry_delay_ms
from flowfabric.outcomes import Fatal, Retry
from flowfabric.task.exceptions import summary
from flowfabric.task.failures import Place, beside, leaves
from flowfabric.task.step_values import return_type
from flowfabric.task.steps import DEFAULT_BACKOFF, StepOptions

if TYPE_CHECKING:
    import functools
    from collections.abc import Iterator
    from datetime import timedelta

    from flowfabric.task.places import Claimed

PROCESS: Final = " process"
"""What follows a step's place in the names of the entries that say what each try has used of a process."""

HINT_MS_MAX: Final = 30 * 24 * 3_600_000
"""The longest wait that an error may ask for."""

NEVER_RETRIED: Final = (Fatal, errors.BudgetExceeded, errors.JournalMismatch, Undecodable, Unencodable)


async def run_step(
    task: Claimed, place: Place, call: functools.partial[Any], *, is_compensation: bool = False
) -> Any:
    """Return what a step has recorded; if nothing, try it and record its result first."""
    returns = Any if is_compensation else return_type(call)
    entry = task._entry(*place, JournalKind.STEP)
    if entry is None:
        task._require_recordable(*place, returns)
        if cancelled_within_s := task.failed_steps.raise_recorded(place, call.func):
            await asyncio.sleep(cancelled_within_s)
        await task._go_on()
        await task._leased.confirm()
        with task._running_step(place):
            tries = Tries(task, place)
            value = await tries.until_success(call)
            value, state = (None, CompensationState.DONE) if is_compensation else (value, None)
            entry = await task._record_step(*place, value, returns, took_ms=tries.took_ms, compensation=state)
    return task._step_value(entry, returns)


def step_options(
    retries: int,
    backoff: Backoff | timedelta | float | None,
    timeout: timedelta | float | None,
    *,
    process: bool,
) -> StepOptions:
    """Check what a handler has passed to ``with_options``."""
    if type(retries) is not int or retries < 0:
        raise arguments.refusal("retries", retries, "a whole number, 0 or more")
    if backoff is None:
        backoff = DEFAULT_BACKOFF
    elif isinstance(backoff, Backoff):
        arguments.require(
            msgspec.to_builtins(backoff), Backoff, "backoff", "delays from 0, a multiplier from 1"
        )
    else:
        backoff = FixedBackoff(delay_ms=arguments.milliseconds(backoff, "backoff") or 0)
    timeout_ms = arguments.milliseconds(timeout, "timeout", may_be_zero=False)
    arguments.require(process, bool, "process", "True or False")
    return StepOptions(retries=retries, backoff=backoff, timeout_ms=timeout_ms, process=process)


async def call_once(call: functools.partial[Any], options: StepOptions) -> Any:
    """Make one try. With a timeout a plain function gets a thread, or nothing could stop waiting for it."""
    if options.timeout_ms is None:
        value = call()
        return await value if inspect.isawaitable(value) else value
    limit = asyncio.timeout(options.timeout_ms / 1_000)
    try:
        async with limit:
            value = call() if inspect.iscoroutinefunction(call) else await run_branch_in_thread(call)
            return await value if inspect.isawaitable(value) else value
    except TimeoutError as error:
        if not limit.expired():
            raise
        raise TimeoutError(
            f"the step took longer than its timeout of {options.timeout_ms / 1_000:g} s"
        ) from error


async def call_in_process(task: Claimed, place: Place, call: functools.partial[Any]) -> Any:
    """Make one try in a process of the worker's pool, and record what it has used."""
    if task._processes is None:
        raise RuntimeError("process=True needs a task that a worker has made")
    answer = await task._processes.call(call, task._options.timeout_ms)
    places = (beside(place, PROCESS, index) for index in itertools.count())
    name, ordinal = next(one for one in places if one not in task._journal)
    usage = RecordSleepArgs(**task._leased_work, name=name, ordinal=ordinal, wake_at=0, process=answer.usage)
    task._journal[name, ordinal] = (await task._leased.execute(usage)).entry
    if answer.error is not None:
        raise answer.error
    return answer.value


class Tries:
    """The tries of one step, beginning with those that earlier runs have recorded.

    Attributes:
        next_at: when the next try is due; None if nothing has to be waited for.
    """

    def __init__(self, task: Claimed, place: Place) -> None:
        self.next_at: int | None = None
        self._task = task
        self._place = place
        claim = task._leased.lease.claim
        self._series = (claim.replay_count, claim.retry_count, *(one.index for one in current_tries()))
        self._failed = 0
        """How many tries of this series have failed."""
        index = 0
        while (entry := task._journal.get(beside(place, TRY, index))) and entry.failed_try:
            index += 1
            self.next_at = entry.wake_at
            self._failed += entry.failed_try.series == self._series
        self._try = Try(index)
        self._began = 0.0

    @property
    def took_ms(self) -> int:
        """For how long the latest try has run."""
        return round((time.monotonic() - self._began) * 1_000)

    async def until_success(self, call: functools.partial[Any]) -> Any:
        """Try until the function returns, or raise the error of the last try."""
        while True:
            await self.until_due()
            try:
                with self.running():
                    if self._task._options.process:
                        return await call_in_process(self._task, self._place, call)
                    return await call_once(call, self._task._options)
            except Exception as error:
                if not await self.retry_after(error):
                    raise

    async def until_due(self) -> None:
        """Wait for the next try as a sleep does."""
        if self.next_at is not None:
            await self._task._sleep_until(self.next_at)
            await self._task._go_on()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the step's function. What it records has the step in its name."""
        self._began = time.monotonic()
        with inside_step(self._task._run, *self._place, self._try):
            yield

    async def retry_after(self, error: Exception) -> bool:
        """Record that a try has failed, and say whether another one follows."""
        task, options = self._task, self._task._options
        if options.retries or options.timeout_ms:
            self._try.stop()
        if not options.retries:
            return False
        is_last = self._failed >= options.retries or any(
            isinstance(one, NEVER_RETRIED) for one in leaves(error)
        )
        now = await task._leased.now()
        hint_ms = None if is_last else _hint_ms(error, now)
        wait_ms = hint_ms or 0
        if hint_ms is None and not is_last:
            wait_ms = retry_delay_ms(options.backoff, self._failed, random.random())  # noqa: S311 - jitter
        self._failed += 1
        failed_try = FailedTry(
            step=self._place[0],
            number=self._failed,
            series=self._series,
            error=summary(error),
            is_last=is_last,
            is_hinted=hint_ms is not None,
        )
        if not is_last:
            await task.failed_steps.end_try(self._place, error)
        name, ordinal = beside(self._place, TRY, self._try.index)
        self.next_at = min(now + wait_ms, SAFE_INTEGER_MAX)
        await task._leased.execute(
            RecordSleepArgs(
                **task._leased_work,
                name=name,
                ordinal=ordinal,
                wake_at=self.next_at,
                took_ms=self.took_ms,
                failed_try=failed_try,
            )
        )
        if self._try.names and not is_last:
            await self._rewind()
        self._try = Try(self._try.index + 1)
        return not is_last

    async def _rewind(self) -> None:
        """Have the next try find the places that this one has recorded inside of the step."""
        task = self._task
        page = await task._leased.execute(ReadJournalArgs(execution_id=task.execution_id))
        with task._lock:
            task._journal.update(((entry.name, entry.ordinal), entry) for entry in page.entries)
            for name in self._try.names:
                task._ordinals.pop(name, None)
                task._used_once.discard(name)


def timed_retry(error: BaseException) -> Retry | None:
    """The ``Retry`` that names a time, in an exception or a group of them."""
    return next((one for one in leaves(error) if isinstance(one, Retry) and one.after is not None), None)


def wait_ms_of(retry: Retry, now: int) -> int:
    """How long a ``Retry`` asks to wait."""
    return _bounded(retry.delay_ms or 0 if retry.instant_ms is None else retry.instant_ms - now)


def _hint_ms(error: BaseException, now: int) -> int | None:
    """How long an error, or the one that it was raised from, asks to wait; None if neither says."""
    if retry := timed_retry(error):
        return wait_ms_of(retry, now)
    for source in (error, error.__cause__):
        # Neither the exception nor the header is ours. What cannot be read is no hint.
        with suppress(Exception):
            headers = source.response.headers  # type: ignore[union-attr]
            text = str(next(value for name, value in headers.items() if name.lower() == "retry-after"))
            return _retry_after_ms(text, now)
    return None


def _retry_after_ms(text: str, now: int) -> int | None:
    """Read a ``Retry-After`` header, which has seconds or an HTTP date."""
    try:
        seconds = float(text)
    except ValueError:
        from email.utils import parsedate_to_datetime  # noqa: PLC0415 - slow to load, rarely needed

        moment = parsedate_to_datetime(text)
        return _bounded(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000 - now)
    return _bounded(seconds * 1_000) if 0 <= seconds < math.inf else None


def _bounded(wait_ms: float) -> int:
    return round(min(max(wait_ms, 0), HINT_MS_MAX))
