"""Static files for the web page. Their URLs contain a content hash, so browsers can cache them forever."""

import hashlib
from functools import cache
from importlib.resources import files
from typing import Final

from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

ASSETS: Final = {
    "icon.svg": "image/svg+xml",
    "page.css": "text/css",
    "page.js": "text/javascript",
    "answers.js": "text/javascript",
    "zone.js": "text/javascript",
    "timeline.css": "text/css",
    "timeline.js": "text/javascript",
    "defaults.js": "text/javascript",
    "graph.js": "text/javascript",
    "vendor/idiomorph.min.js": "text/javascript",
    "vendor/dagre.min.js": "text/javascript",
}


@cache
def asset_path(name: str) -> str:
    """Return a static file's versioned URL, relative to ``/ui/``."""
    return f"static/{name}?v={hashlib.sha256(_content(name)).hexdigest()[:8]}"


async def serve_asset(request: Request) -> ASGIApp:
    """Serve a static file.

    If the URL has the content hash of another release, as can happen during a deployment, the browser is
    instructed not to cache the response.
    """
    name = request.path_params["name"]
    if name not in ASSETS:
        return Response(status_code=404)
    is_current = asset_path(name).endswith(f"?v={request.query_params.get('v')}")
    headers = {"Cache-Control": "max-age=31536000, immutable" if is_current else "no-store"}
    return GZipMiddleware(Response(_content(name), headers=headers, media_type=ASSETS[name]), compresslevel=6)


@cache
def _content(name: str) -> bytes:
    return files(__package__).joinpath(f"static/{name}").read_bytes()
