"""Sending the events that Sentry and OpenTelemetry have buffered, if the program has imported them."""

import sys
from typing import Final

from flowfabric.frameworks.sentry import SENTRY

FLUSH_S: Final = 2.0
_PROVIDERS: Final = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}


def flush_telemetry() -> None:
    """Flush Sentry's events and OpenTelemetry's providers, whose exit functions a forked process skips."""
    if sentry := sys.modules.get(SENTRY):
        sentry.flush(FLUSH_S)
    for name, getter in _PROVIDERS.items():
        # Only the SDK's providers have a buffer.
        if (module := sys.modules.get(name)) and hasattr(
            provider := getattr(module, getter)(), "force_flush"
        ):
            provider.force_flush(round(FLUSH_S * 1_000))
