"""The Django settings of all tests, and the app of their default task backend."""

from contextvars import ContextVar

import django
from django.conf import settings

from flowfabric import sync
from tests.support.postgres import PORT, server

tenant = ContextVar("tenant")
ff = sync.FlowFabric("memory://", carry={"app.tenant": tenant})


def configure():
    """A process has one set of settings, so every test that uses Django calls this."""
    path = "flowfabric.integrations.django.FlowFabricBackend"
    joined = {"url": server().url(schema="django", durability="D1"), "database": "default"}
    address = {"NAME": "postgres", "USER": "postgres", "HOST": str(server().folder), "PORT": PORT}
    if not settings.configured:
        settings.configure(
            INSTALLED_APPS=["flowfabric.integrations.django"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}},
            LOGGING_CONFIG=None,
            TASKS={
                "default": {
                    "BACKEND": path,
                    "QUEUES": [],
                    "OPTIONS": {"app": f"{__name__}.ff", "retries": 1},
                },
                "joined": {"BACKEND": path, "OPTIONS": joined},
            },
        )
        django.setup()
