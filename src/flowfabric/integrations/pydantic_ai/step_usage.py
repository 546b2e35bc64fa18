"""The usage that a step adds to its agent's ``ctx.usage``, for example by running another agent.

The step works on a copy, so concurrent steps do not absorb each other's usage. The difference is stored with
the step's result or exception, and reaches the agent when that does, in the first run as in a re-run.
"""

from collections.abc import Generator, Iterable
from copy import copy
from typing import Any, Final

from pydantic import TypeAdapter
from pydantic_ai import RunContext
from pydantic_ai.usage import RunUsage

from flowfabric.integrations.pydantic_ai.error_data import attach, detach
from flowfabric.util.blocks import transparent_context

_FIELDS: Final = TypeAdapter(RunUsage)


class StepUsage:
    """The usage of one step, whose function gets ``contexts``. No concurrent code may use them.

    Attributes:
        added: the fields of the usage that the latest try has added. It is empty if there was none.
    """

    def __init__(self, contexts: Iterable[object]) -> None:
        self._contexts = [ctx for ctx in contexts if isinstance(ctx, RunContext)]
        self._shared = self._contexts[0].usage if self._contexts else RunUsage()
        self._before = copy(self._shared)
        self.added: dict[str, Any] = {}

    @transparent_context
    def measuring(self) -> Generator[None]:
        """Return a block for one try of the step. An exception that leaves it carries the usage."""
        own = copy(self._before)
        for ctx in self._contexts:
            ctx.usage = own
        try:
            try:
                yield
            finally:
                for ctx in self._contexts:
                    ctx.usage = self._shared
                added = own - self._before
                has_added = added.has_values() or added.unmeasured_requests
                self.added = _FIELDS.dump_python(added, mode="json") if has_added else {}
        except Exception as error:
            attach(error, "usage", self.added)
            raise

    def add(self, recorded: dict[str, Any] | None) -> None:
        """Add the usage that was recorded with the step's result to the agent's."""
        if recorded:
            self._shared.incr(_FIELDS.validate_python(recorded))

    def add_from(self, error: Exception) -> None:
        """Add the usage that the step's exception carries to the agent's."""
        self.add(detach(error, "usage"))
