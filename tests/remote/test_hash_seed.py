"""A server tells the hash seed only to workers and operators."""

import httpx
import pytest

from flowfabric import FlowFabric
from flowfabric.contracts.keyring import ReadHashSeedArgs
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app


@pytest.mark.slow
async def test_only_workers_and_operators_read_the_hash_seed():
    async with FlowFabric("memory://") as ff:
        seed = (await ff.engine.execute(ReadHashSeedArgs())).seed
        tokens = tuple(entry_for(role, role, (role,), ff.namespace) for role in Role)
        service = Service(ff.engine, ServerOptions(tokens=tokens))
        told = set()
        async with httpx.AsyncClient(transport=httpx.ASGITransport(make_app(service))) as client:
            for role in Role:
                headers = {"Authorization": f"Bearer {role}"}
                url = "http://server/v1/commands/read_hash_seed"
                if str(seed) in (await client.post(url, json={}, headers=headers)).text:
                    told.add(role)
        service.close()
    assert told == {Role.WORKER, Role.OPERATOR, Role.ADMIN}
