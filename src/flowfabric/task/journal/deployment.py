"""The properties of a worker's deployment that a handler run depends on."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

lazy from flowfabric.handlers import Handler


class StepTracing(Protocol):
    """A tracer that opens a span around each try of a step; see ``flowfabric.observability.tracing``."""

    def step(self, name: str, attributes: Mapping[str, str | int]) -> AbstractContextManager[None]:
        """Return a context manager that opens the tracing span for one try of a step."""

    def for_thread(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a function so that it runs in the current tracing span, even if another thread calls it."""

    def for_process(self) -> Callable[[], AbstractContextManager[object]]:
        """Return a function that continues the current span in another process."""


class Deployment(NamedTuple):
    """The deployment that runs a handler.

    Attributes:
        release: a digest of the application's code.
        version: the handler's version, if it has one.
        broken_hooks: the names of the asyncio hooks that do not work in this process.
        tracing: the step tracer, or None if tracing is off.
        is_strict: whether a broken contract holds a run back, unless an operator has waived that.
        holds_misfits: whether code that does not fit the journal is held back in any case, as in a check.
        source_digest: a digest of the code's text; see ``worker.release``.
        handler: the registered handler, which warnings name.
    """

    release: str = ""
    version: int | None = None
    broken_hooks: Sequence[str] = ()
    tracing: StepTracing | None = None
    is_strict: bool = False
    holds_misfits: bool = False
    source_digest: str = ""
    handler: Handler[..., Any] | None = None
