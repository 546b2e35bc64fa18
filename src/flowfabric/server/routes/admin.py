"""Health, metrics, the audit, and the keys that sign waitpoint tokens."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.audit import AuditReport, audit
from flowfabric.contracts.keyring import RotateWaitpointHmacSecretAllArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.server.auth import Role
from flowfabric.server.problems import refused
from flowfabric.server.readiness import PATIENCE_S
from flowfabric.server.request import JSON
from flowfabric.server.routing import PlainText, plain_route, route
from flowfabric.util.version import installed_version

if TYPE_CHECKING:
    from flowfabric.server.request import Call

ROTATION_S: Final = 120


@route("GET", "/healthz", None, is_probe=True, ignores_query=True, statuses={200: dict[str, str]})
async def read_health(call: Call) -> Response:
    """Say whether the server reaches its store."""
    await call.engine.execute(ServerTimeArgs())
    return call.answer({"status": "ok"})


@route("GET", "/readyz", None, is_probe=True, ignores_query=True, statuses={200: dict[str, str]})
async def read_readiness(call: Call) -> Response:
    """Say whether requests should come here: not while it ends, or while it cannot do all it should."""
    call.service.require_open()
    try:
        async with asyncio.timeout(PATIENCE_S):
            await call.engine.execute(ServerTimeArgs())
    except (errors.StoreError, TimeoutError) as error:
        raise refused(503, "the store is not responding", kind="unavailable", retryable=True) from error
    if missing := call.service.missing():
        raise refused(503, missing, kind="unavailable", retryable=True)
    if not await call.service.commits.passes():
        raise refused(503, "the store does not accept commits", kind="unavailable", retryable=True)
    return call.answer({"status": "ready"})


@route("GET", "/openapi.json", None, ignores_query=True, statuses={200: dict[str, object]})
async def read_openapi(call: Call) -> Response:
    """Describe every route."""
    return Response(_document(), media_type=JSON)


@cache
def _document() -> bytes:
    """The document as it is sent. It is large, and open to everybody, so it is written once."""
    from flowfabric.server.openapi import openapi_document  # noqa: PLC0415 - it needs the finished table

    return msgspec.json.encode(openapi_document())


@route("GET", "/v1/server", None, roles=Role, statuses={200: dict[str, object]})
async def read_server(call: Call) -> Response:
    """Say what this server is, what its store keeps, and who is asking."""
    durability = call.engine.durability
    assert durability is not None
    return call.answer(
        {
            "version": installed_version(),
            "store": durability.store,
            "durability": durability.level,
            "name": call.principal.name,
            "namespace": call.namespace,
            "roles": sorted(call.principal.roles),
        }
    )


@plain_route("POST", "/v1/admin/audit", None, roles=[Role.ADMIN], answers=AuditReport)
async def audit_store(call: Call) -> Response:
    """Check the invariants of everything that is stored in the caller's namespace, or in all."""
    with call.service.exclusive("audit", kind="resource_exhausted"):
        report = await call.wait_for(audit(call.engine, namespace=call.namespace))
    return call.answer(report)


@route(
    "POST",
    "/v1/admin/rotate-waitpoint-secret",
    "rotate_waitpoint_hmac_secret_all",
    body=RotateWaitpointHmacSecretAllArgs,
    statuses={200: dict[str, object]},
)
async def rotate_waitpoint_secret(call: Call) -> Response:
    """Install a new key that signs waitpoint tokens; the old one verifies for a while."""
    grace_ms = (await call.json()).get("grace_ms", call.service.options.hmac_grace_ms)
    command = await call.command(RotateWaitpointHmacSecretAllArgs, grace_ms=grace_ms)
    if not command.new_kid or ":" in command.new_kid:
        raise refused(400, "new_kid must be non-empty and must not contain ':'")
    with call.service.exclusive("admin_rotate"):
        try:
            async with asyncio.timeout(ROTATION_S):
                result = await call.execute(command)
        except TimeoutError:
            raise refused(504, "rotation timed out; it is safe to send the request again") from None
    failed = [entry.partition for entry in result.entries if entry.error_code is not None]
    done = len(result.entries) - len(failed)
    if not done:
        raise errors.RotationConflict(kid=command.new_kid)
    return call.answer({"rotated": done, "failed": failed, "new_kid": command.new_kid})


@route("GET", "/metrics", None, ignores_query=True, statuses={200: PlainText})
async def read_metrics(call: Call) -> Response:
    """Tell what this process has counted, and what its store holds, if the server has metrics on."""
    watched = call.service.watched
    if watched is None or not call.service.options.metrics:
        raise refused(404, "not found: this server has no metrics; enable them with FF_METRICS=on")
    return Response(
        await watched.render(), headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
    )
