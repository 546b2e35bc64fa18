"""Metrics and traces of the processes that the command line starts: a server, a worker."""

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
    """Make the metrics of this process, which is ours alone."""
    with needing_extra("metrics"):
        from prometheus_client import disable_created_metrics

        from flowfabric.observability.metrics import Metrics
    disable_created_metrics()  # type: ignore[no-untyped-call]
    metrics = Metrics()
    metrics.observe_process()
    return metrics


def make_tracing() -> Tracing:
    """Send the traces of this process to where the variables of OpenTelemetry say."""
    with needing_extra("otel"):
        from flowfabric.observability.tracing import Tracing

        return Tracing.exporting()


@contextmanager
def exposing(
    metrics: Metrics | None, engine: Engine | None, duties: Iterable[Duty], listen: str | None
) -> Iterator[Exposed | None]:
    """Serve the metrics at an address of their own, if there are any and an address is given.

    Yields what a server may serve as well; None without metrics.

    Raises:
        UsageError: nobody can listen there.
    """
    if metrics is None:
        yield None
        return
    from flowfabric.observability.exporter import Exposed, exposed_at

    exposed = Exposed(metrics, engine, duties)
    with ExitStack() as open_until_the_end:
        if listen is not None:
            with invalid_as_usage():
                open_until_the_end.enter_context(exposed_at(listen, exposed))
        yield exposed
