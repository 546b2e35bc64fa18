"""Django integration: a backend for Tasks, management commands, submissions and exactly-once steps."""

from flowfabric.integrations.django.backend import FlowFabricBackend
from flowfabric.integrations.django.steps import once
from flowfabric.integrations.django.submissions import asubmit, submit

__all__ = ["FlowFabricBackend", "asubmit", "once", "submit"]
