"""Metrics and tracing for the servers and workers that the command line starts."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from flowfabric.cli.exits import invalid_as_usage, needing_extra

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from flowfabric.engine.duties.table import Duty
    from flowfabric.engine.engine import Engine
    from flowfabric.observability.exporter import Exposed
    from flowfabric.observability.metrics import Metrics
    from flowfabric.observability.tracing import Tracing


def make_metrics() -> Metrics:
    """Create the metrics. They include process metrics, because FlowFabric owns the whole process here."""
    with needing_extra("metrics"):
        from prometheus_client import disable_created_metrics

        from flowfabric.observability.metrics import Metrics
    disable_created_metrics()  # type: ignore[no-untyped-call]
    metrics = Metrics()
    metrics.observe_process()
    return metrics


def make_tracing() -> Tracing:
    """Create a tracer that exports to the endpoint set by the OpenTelemetry environment variables."""
    with needing_extra("otel"):
        from flowfabric.observability.tracing import Tracing

        return Tracing.exporting()


@contextmanager
def exposing(
    metrics: Metrics | None, engine: Engine | None, duties: Iterable[Duty], listen: str | None
) -> Iterator[Exposed | None]:
    """Serve the metrics on the separate address ``listen`` during the block.

    Nothing is served if ``metrics`` or ``listen`` is None.

    Yields the metrics exporter, which a server may also mount, or None if there are no metrics.

    Raises:
        UsageError: the address cannot be bound.
    """
    if metrics is None:
        yield None
        return
    from flowfabric.observability.exporter import Exposed, exposed_at

    exposed = Exposed(metrics, engine, duties)
    with ExitStack() as stack:
        if listen is not None:
            with invalid_as_usage():
                stack.enter_context(exposed_at(listen, exposed))
        yield exposed
