"""The options of a step."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import msgspec

from flowfabric.contracts.policy import Backoff, ExponentialBackoff, FixedBackoff
from flowfabric.handlers.backoff import warn_if_cut
from flowfabric.util import arguments

DEFAULT_BACKOFF: Final = ExponentialBackoff()


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """The options with which a task runs its steps; see ``Task.with_options``."""

    retries: int = 0
    backoff: Backoff = DEFAULT_BACKOFF
    timeout_ms: int | None = None
    process: bool = False
    states_retries: bool = False
    """Whether ``retries`` was given, so that it replaces a compensation's default even if it is 0."""

    @property
    def in_callers_thread(self) -> bool:
        """Whether a sync function is called directly, without another thread or a process."""
        return self.timeout_ms is None and not self.process


NO_OPTIONS: Final = StepOptions()


def step_options(
    retries: int | None,
    backoff: Backoff | timedelta | float | None,
    timeout: timedelta | float | None,
    *,
    process: bool,
) -> StepOptions:
    """Validate the arguments of ``with_options`` and return them as ``StepOptions``."""
    if retries is not None and (type(retries) is not int or retries < 0):
        raise arguments.refusal("retries", retries, "a whole number, 0 or more")
    if backoff is None:
        backoff = DEFAULT_BACKOFF
    elif isinstance(backoff, Backoff):
        arguments.require(
            msgspec.to_builtins(backoff), Backoff, "backoff", "delays from 0, a multiplier from 1"
        )
        warn_if_cut(backoff)
    else:
        backoff = FixedBackoff(delay_ms=arguments.milliseconds(backoff, "backoff") or 0)
    timeout_ms = arguments.milliseconds(timeout, "timeout", may_be_zero=False)
    arguments.require(process, bool, "process", "True or False")
    return StepOptions(
        retries=retries or 0,
        backoff=backoff,
        timeout_ms=timeout_ms,
        process=process,
        states_retries=retries is not None,
    )
