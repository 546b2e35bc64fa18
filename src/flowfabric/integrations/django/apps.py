"""The Django app configuration, for ``INSTALLED_APPS``."""

from django.apps import AppConfig


class FlowFabricConfig(AppConfig):
    """The app that provides the management commands, and the table of ``once``."""

    name = "flowfabric.integrations.django"
    label = "flowfabric"
