"""The Django app configuration, for ``INSTALLED_APPS``."""

from django.apps import AppConfig

from flowfabric.integrations.django.backend import register_tasks


class FlowFabricConfig(AppConfig):
    """The app that provides the management commands, and the table of ``once``."""

    name = "flowfabric.integrations.django"
    label = "flowfabric"

    def tasks_imported(self) -> None:
        """Register the project's tasks on all backends. ``load_django_project`` calls this."""
        register_tasks()
