"""The shop, with FlowFabric's web page at /flows/ for superusers."""

import os
from contextlib import asynccontextmanager
from importlib import import_module

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.auth import get_user
from django.core.asgi import get_asgi_application
from django.db import close_old_connections
from django.http import HttpRequest
from starlette.applications import Starlette
from starlette.requests import HTTPConnection
from starlette.responses import RedirectResponse
from starlette.routing import Mount

from flowfabric import FlowFabric
from flowfabric.server import ServerOptions, Service, make_app
from mysite.fabric import ff

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")


@sync_to_async
def is_superuser(session_key):
    request = HttpRequest()
    request.session = import_module(settings.SESSION_ENGINE).SessionStore(session_key)
    close_old_connections()
    try:
        return get_user(request).is_superuser
    finally:
        close_old_connections()


async def flows(scope, receive, send):
    if await is_superuser(HTTPConnection(scope).cookies.get(settings.SESSION_COOKIE_NAME)):
        respond = scope["state"]["page"]
    else:
        respond = RedirectResponse(f"{settings.LOGIN_URL}?next=/flows/", 303)
    await respond(scope, receive, send)


@asynccontextmanager
async def lifespan(app):
    client = FlowFabric(ff.url, namespace=ff.namespace)
    await client.start(scanners=False)  # the worker runs the background duties
    # `flows` checks every request, so the page may also answer those that come through a proxy.
    options = ServerOptions(allowed_hosts=tuple(settings.ALLOWED_HOSTS), insecure=True)
    service = Service(client.engine, options)
    try:
        yield {"page": make_app(service)}
    finally:
        service.close()
        await client.stop()


application = Starlette(routes=[Mount("/flows", flows), Mount("", get_asgi_application())], lifespan=lifespan)
