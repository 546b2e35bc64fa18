"""The options of a step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from flowfabric.contracts.policy import Backoff, ExponentialBackoff

DEFAULT_BACKOFF: Final = ExponentialBackoff()


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """How a task runs its steps; see ``Task.with_options``."""

    retries: int = 0
    backoff: Backoff = DEFAULT_BACKOFF
    timeout_ms: int | None = None
    process: bool = False

    @property
    def in_callers_thread(self) -> bool:
        """Whether a plain function is simply called."""
        return self.timeout_ms is None and not self.process


NO_OPTIONS: Final = StepOptions()
