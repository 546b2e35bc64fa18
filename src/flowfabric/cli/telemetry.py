"""Metrics and tracing for the servers and workers that the command line starts."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

lazy from prometheus_client import disable_created_metrics

from flowfabric.cli.exits import UsageError, invalid_as_usage
from flowfabric.util.extras import require_extra
lazy from flowfabric.engine.duties.table import Duty
lazy from flowfabric.engine.engine import Engine
lazy from flowfabric.observability.exporter import Exposed, exposed_at
lazy from flowfabric.observability.metrics import Metrics
lazy from flowfabric.observability.tracing import Tracing


def make_metrics() -> Metrics:
    """Create the metrics. They include process metrics, because FlowFabric owns the whole process here."""
    require_extra("metrics", UsageError, "prometheus_client")
    disable_created_metrics()  # type: ignore[no-untyped-call]
    metrics = Metrics()
    metrics.observe_process()
    return metrics


def make_tracing() -> Tracing:
    """Create a tracer that exports to the endpoint set by the OpenTelemetry environment variables."""
    require_extra("otel", UsageError, "opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http")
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
    exposed = Exposed(metrics, engine, duties)
    with ExitStack() as stack:
        if listen is not None:
            with invalid_as_usage():
                stack.enter_context(exposed_at(listen, exposed))
        yield exposed
