"""Reading and changing the retention periods in the store."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, TypeVar

from flowfabric import errors
from flowfabric.contracts.retention import ReadRetentionArgs, Retention
from flowfabric.util.arguments import milliseconds

if TYPE_CHECKING:
    from datetime import timedelta

    from flowfabric.contracts.base import Command
    from flowfabric.contracts.retention import (
        RetentionPeriod,
        RetentionStatus,
        SetRetentionArgs,
        UnsetRetentionArgs,
    )
    from flowfabric.engine.interface import AnyEngine

R = TypeVar("R")


def period_of(period: timedelta | float | None, name: str) -> RetentionPeriod | None:
    """Convert seconds or a timedelta to a period, and ``math.inf`` to ``off``."""
    return Retention.OFF if period == math.inf else milliseconds(period, name)


async def read_status(engine: AnyEngine) -> RetentionStatus:
    """Return the stored periods and the processes' settings."""
    return await _execute(engine, ReadRetentionArgs())


async def change_periods(engine: AnyEngine, change: SetRetentionArgs | UnsetRetentionArgs) -> RetentionStatus:
    """Change the stored periods, and return the status afterwards."""
    await _execute(engine, change)
    return await read_status(engine)


async def _execute(engine: AnyEngine, command: Command[R]) -> R:
    try:
        return await engine.execute(command)
    except errors.InvalidInput as error:
        if error.details.get("field") != "operation":
            raise
        raise errors.Unavailable(
            "The server is of an earlier release, which cannot store retention periods. Upgrade it, and "
            "keep FF_RETENTION in every process until then."
        ) from None
