"""Preparing threads and processes for Django: its setup, its active locale and its database connections.

Django keeps a connection for each thread, and checks it only around a web request. The code that starts
threads and processes for handlers calls these functions instead. They do nothing in other projects, and never
import Django there.
"""

import asyncio
import logging
import os
import sys
import threading
from collections.abc import Callable
from datetime import tzinfo
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet

lazy import django
lazy from asgiref.sync import sync_to_async
lazy from django import db
lazy from django.apps import apps
lazy from django.conf import settings
lazy from django.utils import timezone, translation
lazy from django.utils.module_loading import autodiscover_modules

log = logging.getLogger("flowfabric.worker")
_thread: Final = threading.local()


class _Run(Protocol):
    @property
    def is_over(self) -> bool: ...


class LiveSettings(NamedTuple):
    """The settings that Django's test runner changes in memory, which a new process cannot load."""

    database_names: dict[str, Any]
    email_backend: str | None
    mailer_backends: dict[str, str | None]


class Locale(NamedTuple):
    """Django's active language and time zone, which a copied context does not carry to another thread."""

    language: str | None
    time_zone: tzinfo | None


def is_django_ready() -> bool:
    """Return whether this process has set Django up."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and bool(registry.ready)


def set_up_django() -> None:
    """Set Django up if it is installed and ``DJANGO_SETTINGS_MODULE`` is set, unless that has been done."""
    if os.environ.get("DJANGO_SETTINGS_MODULE") and not is_django_ready() and find_spec("django"):
        django.setup()


def live_settings() -> LiveSettings | None:
    """Return the settings for a pool process, or None if this process has not set Django up."""
    if not is_django_ready():
        return None
    databases = db.connections.settings
    names = {alias: database["NAME"] for alias, database in databases.items()}
    backends = {alias: mailer.get("BACKEND") for alias, mailer in _mailers().items()}
    return LiveSettings(names, getattr(_plain_settings(), "EMAIL_BACKEND", None), backends)


def _plain_settings() -> Any:
    """Return the settings without their proxy, which deprecates ``EMAIL_BACKEND`` since Django 6.1."""
    return settings._wrapped  # noqa: SLF001 - there is no public way


def _mailers() -> dict[str, Any]:
    """Return the setting ``MAILERS``, which replaces ``EMAIL_BACKEND`` since Django 6.1."""
    return getattr(_plain_settings(), "MAILERS", {}) if django.VERSION >= (6, 1) else {}


def set_up_like_worker(live: LiveSettings) -> None:
    """Set Django up in a pool process, so that under test it reaches no real database or mail server."""
    set_up_django()
    if not is_django_ready():
        return
    close_connections()
    databases = db.connections.settings
    for alias in live.database_names.keys() & databases.keys():
        databases[alias]["NAME"] = live.database_names[alias]
    if live.email_backend not in (None, getattr(_plain_settings(), "EMAIL_BACKEND", None)):
        _plain_settings().EMAIL_BACKEND = live.email_backend
        vars(settings).pop("EMAIL_BACKEND", None)  # the proxy's cached value
    mailers = _mailers()
    for alias, backend in live.mailer_backends.items():
        if backend not in (None, mailers.get(alias, {}).get("BACKEND")):
            mailers[alias] = {"BACKEND": backend}


def load_django_project() -> None:
    """Set Django up, and import ``tasks.py`` of each installed app, which registers its handlers."""
    set_up_django()
    if is_django_ready():
        autodiscover_modules("tasks")
        config = apps.app_configs.get("flowfabric")
        if hasattr(config, "tasks_imported"):
            config.tasks_imported()


def create_task_backends() -> None:
    """Create the backends in Django's ``TASKS``, so that each connects its app. Django does that lazily."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    if registry is not None and registry.models_ready:
        framework = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
        if find_spec(framework):
            import_module(framework).task_backends.all()


def active_locale() -> Locale | None:
    """Return the calling code's locale, or None if this process has not set Django up."""
    if not is_django_ready():
        return None
    language = translation.get_language()
    # `get_current_timezone` would load the default time zone, which a project need not have.
    active_zone = timezone._active  # noqa: SLF001
    return Locale(language, getattr(active_zone, "value", None))


def activate_locale(locale: Locale | None) -> None:
    """Activate the locale of another thread or process in the current context."""
    if locale is None or (own := active_locale()) is None:
        return
    if locale.language != own.language:
        if locale.language is None:
            translation.deactivate_all()
        else:
            translation.activate(locale.language)
    if locale.time_zone is not own.time_zone:
        if locale.time_zone is None:
            timezone.deactivate()
        else:
            timezone.activate(locale.time_zone)


def call_and_close[R](function: Callable[..., R], *args: Any) -> R:
    """Call a function in a thread that later calls will not return to, and close the thread's connections."""
    try:
        return function(*args)
    finally:
        close_connections()


def close_connections() -> None:
    """Close this thread's connections."""
    for connection in _idle_connections():
        _close(connection)


def close_pools() -> None:
    """Close psycopg's connection pools before a fork, because the children would share their sockets."""
    if is_django_ready():
        for connection in db.connections.all():
            if connection.settings_dict["OPTIONS"].get("pool") and hasattr(connection, "close_pool"):
                connection.close_pool()


def close_broken_connections() -> None:
    """Close those of this thread's connections that no longer work, so that Django opens new ones."""
    for connection in _idle_connections():
        if not connection.is_usable():
            _close(connection)


def database_in_atomic_block() -> str | None:
    """Return the alias of a database on which this thread has an open ``atomic`` block, if there is one.

    The blocks in which Django's ``TestCase`` wraps a test do not count.
    """
    if not is_django_ready() or (database := sys.modules.get("django.db")) is None:
        return None
    for connection in database.connections.all(initialized_only=True):
        if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
            return str(connection.alias)
    return None


def refresh_shared_connections(run: _Run) -> None:
    """Prepare the connections of a thread that serves many runs, such as the thread of ``sync_to_async``.

    A working connection stays open while a run that has used it continues, because ``aiterator`` keeps a
    cursor from one call to the next.
    """
    if not is_django_ready():
        return
    users: WeakSet[_Run] = vars(_thread).setdefault("users", WeakSet())
    close_broken_connections()
    if all(user.is_over for user in users):
        users.clear()
        for connection in _idle_connections():
            connection.close_if_unusable_or_obsolete()
    users.add(run)


def close_async_connections() -> None:
    """Close the connections of the thread of ``sync_to_async``, in a process that runs nothing else."""
    if is_django_ready():
        asyncio.run(sync_to_async(close_connections)())


def _idle_connections() -> list[Any]:
    """Return this thread's open connections, except those whose transaction would be lost with them."""
    if not is_django_ready() or (database := sys.modules.get("django.db")) is None:
        return []
    return [
        connection
        for connection in database.connections.all(initialized_only=True)
        if getattr(connection, "connection", None) is not None and not connection.in_atomic_block
    ]


def _close(connection: Any) -> None:
    try:
        connection.close()
    except Exception:
        # The work is done, and raising would repeat it.
        log.exception("the connection to the Django database %r failed to close", connection.alias)
