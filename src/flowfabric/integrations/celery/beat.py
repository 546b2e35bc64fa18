"""The entries of ``celery beat`` as schedules. Each has a handler that sends the entry's message."""

import hashlib
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from datetime import UTC, timedelta
from typing import Any, Final, NamedTuple

from celery.schedules import crontab, schedule

from flowfabric import errors
from flowfabric.client.cron import Cron, Every
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.schedules import DeclareScheduleArgs
from flowfabric.core.cron import scheduled_time
from flowfabric.integrations.celery import internals
from flowfabric.integrations.celery.attachment import Attachment
from flowfabric.integrations.celery.runs import cancel_run, current_runs, leased_engine
from flowfabric.integrations.celery.sending import send_once
from flowfabric.integrations.celery.store_calls import Caller, current_caller
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

_WEEKDAYS: Final = 7
_DAYS: Final = 31


class Entry(NamedTuple):
    """The handler for one entry."""

    name: str
    lane: str
    when: Cron | Every
    tick: Callable[[], Coroutine[Any, Any, None]]


def entries_of(attachment: Attachment) -> Iterator[Entry]:
    """Yield the moved tasks' entries, and warn of those that cannot be translated."""
    app = attachment.celery
    entries, send = internals.beat_entries(app)
    for name, entry in entries.items():
        if not attachment.is_moved(entry.task):
            continue
        try:
            when = _timing_of(entry.schedule, app.timezone)
        except (ValueError, errors.InvalidInput) as error:
            problem = f"the beat entry {name!r} does not run, because it cannot be translated: {error}"
            warn(log, Code.SETTING_IGNORED, problem, "Change it, or pass beat=False and keep `celery beat`")
            continue
        # A task of another service may have a queue that no worker of this app serves.
        lane = internals.routed_queue(app, entry.task, entry.options) if entry.task in app.tasks else None
        yield Entry(_name_of(app, name), lane or attachment.worker.queues[0], when, _tick_of(entry, send))


class RemovedEntries:
    """The schedules of an app's beat entries that this worker does not have.

    The worker declares that they have ended, which takes effect once no live worker declares them. It has no
    handler for them, so it never claims their runs.
    """

    def __init__(self, attachment: Attachment) -> None:
        self._attachment, self._ff = attachment, attachment.access.app
        self._names: list[str] = []
        self._cleared: set[str] = set()

    async def find(self) -> None:
        """List the schedules once, at the start, so that this worker never ends a later release's entry."""
        attachment, prefix = self._attachment, _prefix_of(self._attachment.celery)
        if attachment.options.ends_schedules:
            names = [schedule.name async for schedule in self._ff.schedules()]
            self._names = [
                name for name in names if name.startswith(prefix) and name not in self._ff.handlers
            ]

    async def end(self) -> None:
        """Declare their ends, and cancel the runs that an ended schedule has left without a worker."""
        for name in self._names:
            result = await self._ff.engine.execute(
                DeclareScheduleArgs(namespace=self._ff.namespace, name=name)
            )
            if result.changed or not result.is_accepted:
                self._cleared.discard(name)
            if result.is_accepted and name not in self._cleared:
                await self._cancel_runs(name)
                self._cleared.add(name)

    async def _cancel_runs(self, name: str) -> None:
        async for run in self._ff.runs(kind=name, state="open"):
            with suppress(errors.ExecutionNotActive, errors.ExecutionNotFound):  # It has ended meanwhile.
                await run.cancel("its beat entry was removed")


def _prefix_of(app: Any) -> str:
    """Return the start of the names of an app's schedules, which tells them from another app's."""
    return f"{'celery' if app.main in (None, '__main__') else app.main}.beat:"


def _name_of(app: Any, entry: str) -> str:
    name = f"{_prefix_of(app)}{entry}"
    if len(name) <= NAME_CHARS_MAX and name.isprintable():
        return name
    digest = hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()[:16]
    return f"{''.join(filter(str.isprintable, name))[: NAME_CHARS_MAX // 2]}-{digest}"


def _timing_of(when: Any, zone: Any) -> Cron | Every:
    """Translate one of Celery's schedules, or raise ``ValueError`` with the reason."""
    if type(when) not in (schedule, crontab):
        raise ValueError(f"its schedule is of the class {type(when).__name__}")
    if when.nowfun is not None:
        raise ValueError("it has a nowfun")
    if type(when) is schedule:
        if when.relative or when.run_every < timedelta(seconds=1):
            raise ValueError("its interval is relative, or shorter than a second")
        return Every(when.run_every, overlap="allow")
    if not (name := "UTC" if zone is UTC else getattr(zone, "key", None)):
        raise ValueError("Celery's setting timezone is missing")
    # Cron needs either of two day fields to match, and Celery both. So the tick checks the weekday.
    weekdays = when.day_of_week if len(when.day_of_month) == _DAYS else range(_WEEKDAYS)
    fields = (
        (when.minute, 60),
        (when.hour, 24),
        (when.day_of_month, _DAYS),
        (when.month_of_year, 12),
        (weekdays, _WEEKDAYS),
    )
    parts = ("*" if len(values) == count else ",".join(map(str, sorted(values))) for values, count in fields)
    return Cron(" ".join(parts), tz=name, overlap="allow")


def _tick_of(entry: Any, send: Callable[[Any], object]) -> Callable[[], Coroutine[Any, Any, None]]:
    def send_once_only() -> None:
        try:
            send(entry)
        except Exception as error:
            # Celery wraps the error. A conflict shows that an earlier attempt has sent its message.
            if not isinstance(error.__context__, errors.IdempotencyConflict):
                raise

    async def tick() -> None:
        """Send the message of a beat entry."""
        leased, when = leased_engine(), entry.schedule
        claim = leased.lease.claim
        if type(when) is crontab and (due := scheduled_time(claim.tags)) is not None:
            if len(when.day_of_month) < _DAYS and due.isoweekday() % _WEEKDAYS not in when.day_of_week:
                return
            deadline_s = entry.app.conf.beat_cron_starting_deadline
            has_deadline = deadline_s is not None and not claim.replay_count
            if has_deadline and await leased.now() / 1_000 - due.timestamp() > deadline_s:
                await cancel_run(leased, "it is later than beat_cron_starting_deadline allows")
        send_once.set(f"celery/beat/{claim.idempotency_key}")
        current_caller.set(Caller(claim.execution_id, leased.lease))
        await current_runs.get().pool.chore(send_once_only)

    return tick
