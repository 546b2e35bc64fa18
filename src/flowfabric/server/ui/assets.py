"""Styles and scripts. Their addresses contain a hash, so browsers fetch each of them once."""

from __future__ import annotations

import gzip
import hashlib
from functools import cache
from importlib.resources import files
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

if TYPE_CHECKING:
    from starlette.requests import Request

ASSETS: Final = {
    "icon.svg": "image/svg+xml",
    "page.css": "text/css",
    "page.js": "text/javascript",
    "graph.js": "text/javascript",
    "vendor/idiomorph.min.js": "text/javascript",
    "vendor/dagre.min.js": "text/javascript",
}


@cache
def asset_path(name: str) -> str:
    """The address of this version of a file, below ``/ui/``."""
    return f"static/{name}?v={hashlib.sha256(_content(name)).hexdigest()[:8]}"


async def serve_asset(request: Request) -> Response:
    """Answer with a file. During a deployment it may be of another release, which must not be cached."""
    name = request.path_params["name"]
    if name not in ASSETS:
        return Response(status_code=404)
    response = compressed(request, _content(name), ASSETS[name])
    is_current = asset_path(name).endswith(f"?v={request.query_params.get('v')}")
    response.headers["Cache-Control"] = "max-age=31536000, immutable" if is_current else "no-store"
    return response


def compressed(request: Request, content: bytes, media_type: str, status: int = 200) -> Response:
    """An answer in gzip, where the browser takes that."""
    headers = {"Vary": "Accept-Encoding"}
    if "gzip" in request.headers.get("accept-encoding", ""):
        content, headers["Content-Encoding"] = gzip.compress(content, 6), "gzip"
    return Response(content, status, headers, media_type)


@cache
def _content(name: str) -> bytes:
    return files(__package__).joinpath(f"static/{name}").read_bytes()
