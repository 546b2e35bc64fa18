"""Flask integration: an app that starts on first use, and application contexts for its handlers."""

from collections.abc import Iterator
from typing import Final

from flask import Flask

from flowfabric.frameworks.flask_contexts import flask_app
from flowfabric.frameworks.flask_sessions import own_app_context, watch_sessions
from flowfabric.handlers.dependencies import Dependency
from flowfabric.integrations.access import access_to
from flowfabric.sync import FlowFabric

__all__ = ["init_app"]

_LATEST: Final = "_flowfabric_flask_app"


def init_app(ff: FlowFabric, app: Flask) -> None:
    """Connect ``ff`` to a Flask app, in place of any earlier one. Call it before a worker starts.

    ``ff`` then opens its store on first use, so a web server may fork first. Each call of a handler, each try
    of a step and each branch of a sync handler gets a new application context, except in a pool process.

    Raises:
        TypeError: ``ff`` is not a ``flowfabric.sync.FlowFabric``, or ``app`` is not a ``Flask`` object.
    """
    # Unlike `isinstance`, this refuses the proxy `current_app`, which is unbound in a worker.
    if not (isinstance(ff, FlowFabric) and issubclass(type(app), Flask)):
        given = " and ".join(f"{type(one).__module__}.{type(one).__name__}" for one in (ff, app))
        raise TypeError(f"init_app takes a flowfabric.sync.FlowFabric and a Flask app, but got {given}.")

    def application_context() -> Iterator[None]:
        latest = vars(ff)[_LATEST]
        token = flask_app.set(latest)
        try:
            with own_app_context(latest):
                yield
        finally:
            flask_app.reset(token)

    watch_sessions()
    access = access_to(ff)
    if _LATEST not in vars(ff):
        # It comes first, so that the other providers can use the context.
        dependency = Dependency(application_context, "run")
        dependency.holds_only_connections = True
        access.add_first_dependency(dependency)
    vars(ff)[_LATEST] = app
    access.open_on_first_use()
