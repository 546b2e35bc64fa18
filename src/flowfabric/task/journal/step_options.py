"""The options of a step."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

import msgspec

from flowfabric.contracts.limits import RETRIES_DEFAULT
from flowfabric.contracts.policy import Backoff, ExponentialBackoff, FixedBackoff
from flowfabric.handlers.backoff import warn_if_cut
from flowfabric.handlers.error_conditions import Conditions, error_conditions, retry_conditions
from flowfabric.util import arguments

DEFAULT_BACKOFF: Final = ExponentialBackoff()


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """The options with which a task runs its steps; see ``Task.with_options``."""

    retries: float = 0
    backoff: Backoff = DEFAULT_BACKOFF
    timeout_ms: int | None = None
    process: bool = False
    shield: bool = False
    states_retries: bool = False
    """Whether ``retries`` was given, so that it replaces a compensation's default even if it is 0."""
    deadline_ms: int | None = None
    retry_on: Conditions = ()
    give_up_on: Conditions = ()
    in_thread: bool = False
    """Whether the function runs in a thread even in an async handler, as a declared ``def`` does."""
    stated: tuple[str, ...] = field(default=(), compare=False)
    """The fields that were given, and so replace those of a declared step."""

    def overridden_by(self, given: StepOptions) -> StepOptions:
        """Return these options with those that another set states."""
        merged = replace(self, **{name: getattr(given, name) for name in given.stated})
        if self.states_retries or given.states_retries:
            return replace(merged, states_retries=True)
        return replace(merged, retries=RETRIES_DEFAULT if merged.retry_on else 0)

    @property
    def omits_tries(self) -> bool:
        """Whether the journal keeps only the first tries and the latest, because they are many or large."""
        return self.retries == math.inf or self.deadline_ms is not None


NO_OPTIONS: Final = StepOptions()


def step_options(
    retries: float | None = None,
    backoff: Backoff | timedelta | float | None = None,
    timeout: timedelta | float | None = None,
    *,
    process: bool | None = None,
    shield: bool | None = None,
    deadline: timedelta | float | None = None,
    retry_on: Iterable[str | type[Exception]] | None = None,
    give_up_on: Iterable[str | type[Exception]] | None = None,
) -> StepOptions:
    """Validate the arguments of ``with_options`` and return them as ``StepOptions``."""
    given = {
        "retries": retries,
        "backoff": backoff,
        "timeout_ms": timeout,
        "process": process,
        "shield": shield,
        "deadline_ms": deadline,
        "retry_on": retry_on,
        "give_up_on": give_up_on,
    }
    if retries not in (None, math.inf) and (type(retries) is not int or retries < 0):
        raise arguments.refusal("retries", retries, "a whole number, 0 or more, or math.inf")
    retry_on = retry_conditions(retry_on)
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
    process, shield = False if process is None else process, False if shield is None else shield
    arguments.require(process, bool, "process", "True or False")
    arguments.require(shield, bool, "shield", "True or False")
    return StepOptions(
        retries=RETRIES_DEFAULT if retries is None and retry_on else retries or 0,
        backoff=backoff,
        timeout_ms=timeout_ms,
        process=process,
        shield=shield,
        states_retries=retries is not None,
        deadline_ms=arguments.milliseconds(deadline, "deadline", may_be_zero=False),
        retry_on=retry_on,
        give_up_on=error_conditions(give_up_on, "give_up_on"),
        stated=tuple([name for name, value in given.items() if value is not None]),
    )
