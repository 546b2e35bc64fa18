"""Django integration: a backend for the Tasks framework, a worker command, and exactly-once steps."""

from flowfabric.integrations.django.backend import FlowFabricBackend
from flowfabric.integrations.django.steps import once

__all__ = ["FlowFabricBackend", "once"]
