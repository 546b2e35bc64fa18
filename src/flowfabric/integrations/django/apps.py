"""The entry for ``INSTALLED_APPS``."""

from django.apps import AppConfig


class FlowFabricConfig(AppConfig):
    """Brings the management command. There are no models and no migrations."""

    name = "flowfabric.integrations.django"
    label = "flowfabric"
