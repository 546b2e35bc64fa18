"""A server and a Python client of different store formats refuse each other. Other clients are served."""

import httpx
import msgspec
import pytest

from flowfabric import FlowFabric, errors
from flowfabric.client.connect import server_engine
from flowfabric.contracts import ServerTimeArgs
from flowfabric.remote import HttpEngine
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.formats import only_reading

OLDER_ID = "0123456789abcdef-7"
FORMS = {"application/msgpack": msgspec.msgpack.encode, "application/json": msgspec.json.encode}


@pytest.fixture
async def app():
    async with FlowFabric("memory://") as ff:
        service = Service(ff.engine, ServerOptions())
        yield make_app(service)
        service.close()


@pytest.mark.central
@pytest.mark.parametrize(
    ("form", "request_id", "status"),
    [
        ("application/msgpack", OLDER_ID, 409),
        ("application/msgpack", "order-7", 200),
        ("application/json", OLDER_ID, 200),
    ],
)
async def test_only_the_client_of_an_earlier_release_is_refused(app, form, request_id, status):
    batch = {"commands": [{"operation": "server_time", "command": {}, "request_id": request_id}]}
    headers = {"Content-Type": form, "Idempotency-Key": request_id}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        for path, body in (("/v1/commands", batch), ("/v1/commands/server_time", {})):
            response = await client.post(path, content=FORMS[form](body), headers=headers)
            assert response.status_code == status
            assert ("a newer FlowFabric is needed" in response.text) == (status == 409)


async def test_this_client_is_served_with_any_request_id_and_behind_any_proxy(app):
    async def rewriting(scope, receive, send):
        headers = [pair for pair in scope["headers"] if pair[0] != b"user-agent"]
        await app(scope | {"headers": headers}, receive, send)

    for server, request_id in ((app, OLDER_ID), (rewriting, None)):
        async with HttpEngine("http://localhost", transport=httpx.ASGITransport(server)) as engine:
            assert (await engine.execute(ServerTimeArgs(), request_id=request_id)).now_ms


async def test_an_older_server_is_refused_except_for_reading():
    reply = {"version": "0.3.0", "store": "sqlite", "durability": "D2"}
    transport = httpx.MockTransport(lambda _: httpx.Response(200, json=reply))
    with pytest.raises(errors.StoreUnusable, match=r"runs FlowFabric 0\.3\.0.*`flowfabric migrate`"):
        await HttpEngine("http://localhost", transport=transport).start()
    with only_reading():
        reader = server_engine("http://localhost", None, namespace=None)
    reader._connection._transport = transport
    async with reader:
        assert reader.durability.level == "D2"
