"""``Cron`` and ``Every``, which define the times at which a schedule runs."""

import logging
import warnings
from datetime import datetime, timedelta
from itertools import islice
from typing import Annotated, Any, Literal, TypeAlias

import msgspec

from flowfabric.contracts.cron import cron_fields
from flowfabric.contracts.ids import Name
from flowfabric.contracts.schedules import TIMING_OPTIONS, CatchUp, Overlap, ScheduleTiming
from flowfabric.core.cron import local_time, times_after
from flowfabric.errors import InvalidInput
from flowfabric.util.arguments import instant_ms, milliseconds, refusal, require
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

OverlapName: TypeAlias = Literal["skip", "queue", "cancel", "allow"]
CatchUpName: TypeAlias = Literal["latest", "none", "all"]


class When:
    """The base class of ``Cron`` and ``Every``."""

    def __init__(
        self, overlap: str | None, catch_up: str | None, jitter: timedelta | float | None, **times: Any
    ) -> None:
        if overlap is not None:
            require(overlap, Overlap, "overlap", f"one of {', '.join(Overlap)}")
        if catch_up is not None:
            require(catch_up, CatchUp, "catch_up", f"one of {', '.join(CatchUp)}")
        fields = {"overlap": overlap, "catch_up": catch_up, "jitter_ms": milliseconds(jitter, "jitter")}
        given = {name: value for name, value in (fields | times).items() if value is not None}
        self._omitted = tuple(name for name in TIMING_OPTIONS if name not in given)
        try:
            self.timing = msgspec.convert(given, ScheduleTiming)
        except msgspec.ValidationError as error:
            raise InvalidInput(field="schedule", rule=str(error), rule_is="problem") from None
        self.timing.validate()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.timing}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, When) and other.timing == self.timing

    def __hash__(self) -> int:
        return hash(self.timing)

    def upcoming(self, count: int, *, after: datetime) -> list[datetime]:
        """Return the next ``count`` scheduled times after ``after``.

        The times are in the schedule's time zone, and do not include jitter.

        Raises:
            InvalidInput: ``after`` is a naive datetime.
        """
        require(count, Annotated[int, msgspec.Meta(ge=0)], "count", "a whole number, 0 or more")
        times = times_after(self.timing, required_instant_ms(after, "after"))
        return [local_time(self.timing, at) for at in islice(times, count)]


class Cron(When):
    """A schedule timing defined by a cron expression.

    If neither the minute nor the hour starts with ``*``, the expression names wall-clock times, which occur
    once a day even when daylight saving time changes. Otherwise it follows elapsed time.

    The defaults are UTC, ``overlap="skip"``, ``catch_up="latest"`` and no jitter. In ``Schedule.change``, an
    omitted option keeps its current value instead.

    Args:
        expression: five fields (minute, hour, day of month, month and day of week), in which names, ``L`` and
            ``#`` are allowed; or ``@hourly``, ``@daily``, ``@weekly``, ``@monthly`` or ``@yearly``. A step
            larger than its field, as in ``*/90 * * * *``, causes a ``UserWarning``.
        tz: an IANA time zone, such as ``Europe/Berlin``.
        overlap: the policy if the previous run has not ended: ``skip`` the new run, ``queue`` it, ``cancel``
            the previous run, or ``allow`` both.
        catch_up: which missed times (no worker for a minute) to run: the ``latest``, ``none`` or ``all``.
        jitter: the maximum delay added to the start of each run, in seconds or as a timedelta.

    Raises:
        InvalidInput: the expression, the time zone or an option is invalid.
    """

    def __init__(
        self,
        expression: str,
        *,
        tz: str | None = None,
        overlap: OverlapName | None = None,
        catch_up: CatchUpName | None = None,
        jitter: timedelta | float | None = None,
    ) -> None:
        if not isinstance(expression, str) or not expression.strip():
            raise refusal("cron", expression, "five fields, such as '30 2 * * MON-FRI'")
        # The time zone may also be a ZoneInfo, whose `key` is its name.
        tz = getattr(tz, "key", tz)
        if tz is not None:
            require(tz, Name, "tz", "the name of an IANA zone, such as 'Europe/Berlin'")
        super().__init__(overlap, catch_up, jitter, cron=" ".join(expression.split()), tz=tz)
        if warning := self.timing.warning:
            warnings.warn(warning, stacklevel=2)
        *_, day, _, weekday = cron_fields(expression)
        if not (day.startswith("*") or weekday.startswith("*")):
            warn(
                logging.getLogger("flowfabric"),
                Code.CRON_BOTH_DAYS,
                f"{expression!r} restricts both the day of the month and the day of the week, so it runs "
                "whenever either matches",
                "For a month's first Saturday, write * and SAT#1 in those fields",
            )


class Every(When):
    """A schedule timing with a fixed interval, aligned to the Unix epoch so that restarts do not shift it.

    Args:
        period: the interval, in seconds or as a timedelta; at least one second.
        overlap: the policy if the previous run has not ended; see ``Cron``.
        catch_up: which missed times to run; see ``Cron``.
        jitter: the maximum delay added to the start of each run; see ``Cron``.

    Raises:
        InvalidInput: the period or an option is invalid.
    """

    def __init__(
        self,
        period: timedelta | float,
        *,
        overlap: OverlapName | None = None,
        catch_up: CatchUpName | None = None,
        jitter: timedelta | float | None = None,
    ) -> None:
        super().__init__(overlap, catch_up, jitter, every_ms=milliseconds(period, "period"))


def timing_of(when: object, name: str = "when") -> ScheduleTiming:
    """Return the ``ScheduleTiming`` of a ``Cron`` or an ``Every``.

    Raises:
        InvalidInput: ``when`` is of another type.
    """
    if not isinstance(when, When):
        raise refusal(name, when, 'Cron("30 2 * * *") or Every(timedelta(hours=1))')
    return when.timing


def required_instant_ms(moment: datetime, name: str) -> int:
    """Convert an aware datetime to milliseconds since the epoch.

    Raises:
        InvalidInput: ``moment`` is not a datetime with a time zone.
    """
    at = instant_ms(moment, name)
    if at is None:
        raise refusal(name, moment, "a datetime with a zone")
    return at
