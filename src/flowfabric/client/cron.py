"""``Cron`` and ``Every``: when a schedule runs."""

from __future__ import annotations

import warnings
from datetime import datetime, timedelta
from itertools import islice
from typing import Annotated, Any, Literal, TypeAlias

import msgspec

from flowfabric.contracts.ids import Name
from flowfabric.contracts.schedules import CatchUp, Overlap, ScheduleTiming
from flowfabric.core.cron import local_time, times_after
from flowfabric.errors import InvalidInput
from flowfabric.util.arguments import instant_ms, milliseconds, refusal, require

OverlapName: TypeAlias = Literal["skip", "queue", "cancel", "allow"]
CatchUpName: TypeAlias = Literal["latest", "none", "all"]


class When:
    """A ``Cron`` or an ``Every``."""

    def __init__(self, overlap: str, catch_up: str, jitter: timedelta | float, **times: Any) -> None:
        require(overlap, Overlap, "overlap", f"one of {', '.join(Overlap)}")
        require(catch_up, CatchUp, "catch_up", f"one of {', '.join(CatchUp)}")
        fields = {"overlap": overlap, "catch_up": catch_up, "jitter_ms": milliseconds(jitter, "jitter")}
        try:
            self.timing = msgspec.convert(fields | times, ScheduleTiming)
        except msgspec.ValidationError as error:
            raise InvalidInput(field="schedule", rule=str(error)) from None
        self.timing.validate()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.timing}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, When) and other.timing == self.timing

    def __hash__(self) -> int:
        return hash(self.timing)

    def upcoming(self, count: int, *, after: datetime) -> list[datetime]:
        """The next times after an instant, as the clocks of the zone show them, without jitter.

        Raises:
            InvalidInput: the instant has no zone.
        """
        require(count, Annotated[int, msgspec.Meta(ge=0)], "count", "a whole number, 0 or more")
        times = times_after(self.timing, required_instant_ms(after, "after"))
        return [local_time(self.timing, at) for at in islice(times, count)]


class Cron(When):
    """The times of a cron expression.

    Without ``*`` in minute and hour it names times on the wall clock, which come once a day even when the
    clocks change. With ``*`` in one of them it follows elapsed time.

    Args:
        expression: minute, hour, day of month, month and day of week; names, ``L`` and ``#`` are allowed.
            Or one of ``@hourly``, ``@daily``, ``@weekly``, ``@monthly`` and ``@yearly``. A step larger
            than its field, as in ``*/90 * * * *``, gives a ``UserWarning``.
        tz: an IANA zone, such as ``Europe/Berlin``.
        overlap: while the run before has not ended, ``skip`` this one, ``queue`` it, ``cancel`` the one
            before, or ``allow`` both.
        catch_up: of the times that are over a minute late, run the ``latest``, ``none``, or ``all``.
        jitter: seconds or timedelta; each run begins up to so much later.

    Raises:
        InvalidInput: the expression, the zone or an option is wrong.
    """

    def __init__(
        self,
        expression: str,
        *,
        tz: str = "UTC",
        overlap: OverlapName = "skip",
        catch_up: CatchUpName = "latest",
        jitter: timedelta | float = 0,
    ) -> None:
        if not isinstance(expression, str) or not expression.strip():
            raise refusal("cron", expression, "five fields, such as '30 2 * * MON-FRI'")
        tz = getattr(tz, "key", tz)  # of a ZoneInfo
        require(tz, Name, "tz", "the name of an IANA zone, such as 'Europe/Berlin'")
        super().__init__(overlap, catch_up, jitter, cron=" ".join(expression.split()), tz=tz)
        if warning := self.timing.warning:
            warnings.warn(warning, stacklevel=2)


class Every(When):
    """Each multiple of a period since 1970 in UTC, so that a restart moves nothing.

    Args:
        period: seconds or timedelta, a second at least.
        overlap: see ``Cron``.
        catch_up: see ``Cron``.
        jitter: see ``Cron``.

    Raises:
        InvalidInput: the period or an option is wrong.
    """

    def __init__(
        self,
        period: timedelta | float,
        *,
        overlap: OverlapName = "skip",
        catch_up: CatchUpName = "latest",
        jitter: timedelta | float = 0,
    ) -> None:
        super().__init__(overlap, catch_up, jitter, every_ms=milliseconds(period, "period"))


def timing_of(when: object, name: str = "when") -> ScheduleTiming:
    """The timing of a ``Cron`` or an ``Every``.

    Raises:
        InvalidInput: it is neither.
    """
    if not isinstance(when, When):
        raise refusal(name, when, 'Cron("30 2 * * *") or Every(timedelta(hours=1))')
    return when.timing


def required_instant_ms(moment: datetime, name: str) -> int:
    """An instant in milliseconds.

    Raises:
        InvalidInput: it is no datetime with a zone.
    """
    at = instant_ms(moment, name)
    if at is None:
        raise refusal(name, moment, "a datetime with a zone")
    return at
