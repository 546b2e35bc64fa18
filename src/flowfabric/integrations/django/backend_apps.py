"""The app of each backend in ``TASKS``, as an attribute that is named by the backend's alias.

A backend without the option ``app`` creates its own. This module gives that app an import path, which the
command line and the worker process of ``dev`` need.
"""

from django.conf import settings

from flowfabric.integrations.django.backend import backend_of
from flowfabric.sync import FlowFabric


def __getattr__(alias: str) -> FlowFabric:
    if alias.startswith("__") or alias not in getattr(settings, "TASKS", ()):
        raise AttributeError(alias)
    return backend_of(alias).ff
