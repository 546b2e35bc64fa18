"""Routes for health checks, metrics, the audit and the rotation of waitpoint signing keys."""

import asyncio
from functools import cache
from typing import Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.audit import AuditReport, audit
from flowfabric.contracts.keyring import RotateWaitpointHmacSecretAllArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.server.auth import Role
from flowfabric.server.problems import refused
from flowfabric.server.readiness import PATIENCE_S
from flowfabric.server.request import JSON, ApiRequest
from flowfabric.server.routing import PlainText, plain_route, route
from flowfabric.stores.formats import STORE_FORMAT
from flowfabric.util.version import installed_version
lazy from flowfabric.server.openapi import openapi_document

ROTATION_S: Final = 120


@route("GET", "/healthz", None, is_probe=True, ignores_query=True, statuses={200: dict[str, str]})
async def read_health(request: ApiRequest) -> Response:
    """Check that the server can reach its store."""
    await request.engine.execute(ServerTimeArgs())
    return request.respond({"status": "ok"})


@route("GET", "/readyz", None, is_probe=True, ignores_query=True, statuses={200: dict[str, str]})
async def read_readiness(request: ApiRequest) -> Response:
    """Check that the server is ready for traffic: it is neither shutting down nor degraded."""
    request.service.require_open()
    try:
        async with asyncio.timeout(PATIENCE_S):
            await request.engine.execute(ServerTimeArgs())
    except (errors.StoreError, TimeoutError) as error:
        raise refused(503, "the store is not responding", kind="unavailable", retryable=True) from error
    if missing := request.service.missing():
        raise refused(503, missing, kind="unavailable", retryable=True)
    if not await request.service.commits.passes():
        raise refused(503, "the store does not accept commits", kind="unavailable", retryable=True)
    return request.respond({"status": "ready"})


@route("GET", "/openapi.json", None, ignores_query=True, statuses={200: dict[str, object]})
async def read_openapi(request: ApiRequest) -> Response:
    """Read the OpenAPI document."""
    return Response(_document(), media_type=JSON)


@cache
def _document() -> bytes:
    """Return the encoded OpenAPI document.

    The result is cached, because the document is large and callers can request it without a token.
    """
    return msgspec.json.encode(openapi_document())


@route("GET", "/v1/server", None, roles=Role, statuses={200: dict[str, object]})
async def read_server(request: ApiRequest) -> Response:
    """Read the server's version, store and durability level, and the caller's identity."""
    durability = request.engine.durability
    assert durability is not None
    return request.respond(
        {
            "version": installed_version(),
            "store": durability.store,
            "store_format": STORE_FORMAT,
            "durability": durability.level,
            "name": request.principal.name,
            "namespace": request.namespace,
            "roles": sorted(request.principal.roles),
            **({"is_user": True} if request.principal.is_user else {}),
        }
    )


@plain_route("POST", "/v1/admin/audit", None, roles=[Role.ADMIN], returns=AuditReport)
async def audit_store(request: ApiRequest) -> Response:
    """Check the invariants of the stored data in the caller's namespace, or in all namespaces."""
    with request.service.exclusive("audit", kind="resource_exhausted"):
        report = await request.wait_for(audit(request.engine, namespace=request.namespace))
    return request.respond(report)


@route(
    "POST",
    "/v1/admin/rotate-waitpoint-secret",
    "rotate_waitpoint_hmac_secret_all",
    body=RotateWaitpointHmacSecretAllArgs,
    statuses={200: dict[str, object]},
)
async def rotate_waitpoint_secret(request: ApiRequest) -> Response:
    """Rotate the key that signs waitpoint tokens. The old key stays valid for a grace period."""
    grace_ms = (await request.json()).get("grace_ms", request.service.options.hmac_grace_ms)
    command = await request.command(RotateWaitpointHmacSecretAllArgs, grace_ms=grace_ms)
    if not command.new_kid or ":" in command.new_kid:
        raise refused(400, "new_kid must be non-empty and must not contain ':'")
    with request.service.exclusive("admin_rotate"):
        try:
            async with asyncio.timeout(ROTATION_S):
                result = await request.execute(command)
        except TimeoutError:
            raise refused(504, "rotation timed out; it is safe to send the request again") from None
    failed = [entry.partition for entry in result.entries if entry.error_code is not None]
    rotated = len(result.entries) - len(failed)
    if not rotated:
        raise errors.RotationConflict(kid=command.new_kid)
    return request.respond({"rotated": rotated, "failed": failed, "new_kid": command.new_kid})


@route("GET", "/metrics", None, ignores_query=True, statuses={200: PlainText})
async def read_metrics(request: ApiRequest) -> Response:
    """Read the Prometheus metrics of this process and its store, if metrics are enabled."""
    watched = request.service.watched
    if watched is None or not request.service.options.metrics:
        raise refused(404, "not found: this server has no metrics; enable them with FF_METRICS=on")
    return Response(
        await watched.render(), headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
    )
