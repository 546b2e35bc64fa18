"""How a request finds its route."""

import httpx
from starlette.responses import PlainTextResponse

from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.server.routes import ROUTES


def client_of(app, **options) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, **options), base_url="http://server")


def test_the_app_lists_every_route_and_knows_their_paths(service) -> None:
    app = make_app(service)
    assert [route.path_format for route in app.routes] == [row.path for row in ROUTES]
    assert app.url_path_for("read_state", execution_id="7:a") == "/v1/executions/7:a/state"


def test_a_path_is_matched_by_one_route_only(service) -> None:
    routes = make_app(service).routes
    for route in routes:
        path = route.path_format.replace("{", "").replace("}", "")
        assert [one for one in routes if one.methods == route.methods and one.path_regex.match(path)] == [
            route
        ]


async def test_middleware_learns_which_route_has_answered(service) -> None:
    app, seen = make_app(service), []

    async def instrumented(scope, receive, send):
        await app(scope, receive, send)
        seen.append((scope["route"].path, scope["path_params"]))

    async with client_of(instrumented) as client:
        await client.get("/v1/runs/7")
    assert seen == [("/v1/runs/{execution_id}", {"execution_id": "7"})]


async def test_an_added_route_needs_a_token_and_health_below_a_root_path_none(engine) -> None:
    app = make_app(Service(engine, ServerOptions(tokens=(entry_for("t", "ana", [Role.READ], None),))))
    app.add_route("/v1/executions", lambda _: PlainTextResponse("mine"), methods=["DELETE"])
    async with client_of(app, root_path="/ff") as client:
        assert (await client.get("/ff/healthz")).status_code == 200
        assert (await client.delete("/ff/v1/executions")).status_code == 401
        assert (
            await client.delete("/ff/v1/executions", headers={"Authorization": "Bearer t"})
        ).text == "mine"


async def test_a_wrong_method_is_told_the_right_ones_and_a_wrong_path_nothing(client) -> None:
    answer = await client.delete("/v1/executions")
    assert (answer.status_code, answer.headers["allow"]) == (405, "GET, HEAD, POST")
    for path in ("/v1/executions/", "/openapi-json"):
        answer = await client.get(path)
        assert (answer.status_code, answer.content) == (404, b"")
