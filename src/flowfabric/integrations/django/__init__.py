"""Django integration: a backend for the Tasks framework, and the ``flowfabric_worker`` command."""

from flowfabric.integrations.django.backend import FlowFabricBackend

__all__ = ["FlowFabricBackend"]
