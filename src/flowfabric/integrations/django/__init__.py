"""Django: a backend for its Tasks framework, and the management command ``flowfabric_worker``."""

from flowfabric.integrations.django.backend import FlowFabricBackend

__all__ = ["FlowFabricBackend"]
