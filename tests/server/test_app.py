"""How a request finds its route."""

from flowfabric.server.routes import ROUTES


def test_a_path_is_matched_by_one_route_only() -> None:
    for route in ROUTES:
        path = route.path.replace("{", "").replace("}", "")
        assert [one for one in ROUTES if one.method == route.method and one.pattern.fullmatch(path)] == [
            route
        ]


async def test_a_wrong_method_is_told_the_right_ones_and_a_wrong_path_nothing(client) -> None:
    answer = await client.delete("/v1/executions")
    assert (answer.status_code, answer.headers["allow"]) == (405, "GET, HEAD, POST")
    for path in ("/v1/executions/", "/openapi-json"):
        answer = await client.get(path)
        assert (answer.status_code, answer.content) == (404, b"")
