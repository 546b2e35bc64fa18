"""A client of a server that has one token for each role."""

from contextlib import asynccontextmanager

import httpx

from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app

TOKENS = tuple(entry_for(role.value, role.value, [role], None) for role in Role)


@asynccontextmanager
async def client_of(engine):
    service = Service(engine, ServerOptions(tokens=TOKENS))
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(
        transport=transport, base_url="http://server", headers=role("admin")
    ) as client:
        yield client
    service.close()


def role(name):
    return {"Authorization": f"Bearer {name}"}
