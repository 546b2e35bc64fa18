"""The pages that a server without tokens answers, and the path prefix of a proxy."""

from contextlib import nullcontext

import pytest

from flowfabric import errors
from flowfabric.server import ServerOptions
from flowfabric.server.sites import Site

pytestmark = pytest.mark.central


@pytest.mark.parametrize(
    ("method", "headers", "is_accepted"),
    [
        ("POST", {}, True),
        ("POST", {b"origin": b"http://localhost"}, True),
        ("POST", {b"origin": b"https://flows.test"}, True),
        ("POST", {b"origin": b"https://shop.test"}, True),
        ("POST", {b"origin": b"https://other.test"}, False),
        ("POST", {b"origin": b"https://proxy.test", b"sec-fetch-site": b"same-origin"}, True),
        ("POST", {b"origin": b"https://localhost", b"sec-fetch-site": b"cross-site"}, False),
        ("GET", {b"sec-fetch-site": b"cross-site", b"sec-fetch-mode": b"navigate"}, True),
        ("POST", {b"sec-fetch-site": b"cross-site", b"sec-fetch-mode": b"navigate"}, False),
        ("GET", {b"sec-fetch-site": b"same-site", b"sec-fetch-mode": b"no-cors"}, False),
        ("GET", {b"host": b"localhost/ui"}, False),
    ],
)
def test_a_page_of_an_unlisted_origin_may_only_link_to_the_server(method, headers, is_accepted):
    site = Site(ServerOptions(public_url="https://flows.test:443", cors_origins=("https://shop.test",)))
    with nullcontext() if is_accepted else pytest.raises(errors.Unauthorized):
        site.require_own({"method": method}, {b"host": b"localhost", **headers})


@pytest.mark.parametrize(
    ("mounted", "forwarded", "path", "root", "route"),
    [
        ("", b"", "/flows/v1/runs", "/flows", "/v1/runs"),
        ("", b"", "/v1/runs", "/flows", "/v1/runs"),
        ("", b"", "/flows", "/flows", "/"),
        ("", b"/jobs/", "/v1/runs", "/jobs", "/v1/runs"),
        ("", b"/v", "/v1/runs", "/v", "/v1/runs"),
        ("", b"/v1", "/v1/runs", "/v1", "/v1/runs"),
        ("/app", b"/jobs", "/app/v1/runs", "/app", "/v1/runs"),
    ],
)
def test_a_proxy_may_strip_its_prefix_or_leave_it(mounted, forwarded, path, root, route):
    site = Site(ServerOptions(public_url="https://flows.test/flows/"))
    scope = {"path": path, "root_path": mounted}
    assert site.route_path(scope, {b"x-forwarded-prefix": forwarded}) == route
    assert scope == {"path": root + route, "root_path": root}
