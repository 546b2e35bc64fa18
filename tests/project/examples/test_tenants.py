"""The service for many tenants: its routes and its provider."""

import runpy
import threading
from functools import partial
from types import SimpleNamespace

import httpx
import pytest

from flowfabric.integrations.httpx import http_client
from flowfabric.testing import simulate
from tests.project.tree import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.subprocess  # The SDK asks for the platform's name.
@pytest.mark.library
async def test_a_small_tenant_passes_a_backlog_and_only_its_user_sees_and_reviews_it(monkeypatch, capsys):
    reply = {"choices": [{"message": {"content": "Short"}}], "usage": {"total_tokens": 200}}
    provider = httpx.MockTransport(lambda request: httpx.Response(200, json=reply))
    monkeypatch.setattr("flowfabric.integrations.httpx.http_client", partial(http_client, transport=provider))
    monkeypatch.setenv("OPENAI_API_KEY", "made-up")
    service = SimpleNamespace(**runpy.run_path(str(ROOT / "examples/tenants/service.py")))
    client = httpx.AsyncClient(transport=httpx.ASGITransport(service.app), base_url="http://app")
    ada, bob, yes = {"User": "ada"}, {"User": "bob"}, {"approved": True}

    async with simulate(service.ff) as sim, client:
        await client.post("/documents", json=["A report"] * 45, headers=ada)
        await sim.settle()
        [letter] = (await client.post("/documents", json=["A letter"], headers=bob)).json()
        await sim.settle()
        path = f"/documents/{letter}"
        assert (await client.get(path, headers=bob)).json()["position"] == 0
        assert (await client.get("/reviews", headers=bob)).json() == {}

        await sim.advance(70)
        assert (await client.get("/reviews", headers=bob)).json() == {letter: "Publish 'Short'?"}
        reports = (await client.get("/reviews", headers=ada)).json()
        assert letter not in reports
        assert len(reports) == 39  # two minutes' requests, less the letter's
        assert (await client.get(path, headers=ada)).status_code == 404
        assert (await client.post(f"{path}/review", json=yes, headers=ada)).status_code == 404
        assert (await client.get(path, headers={"User": "dan"})).status_code == 401
        assert letter in (await client.get("/reviews", headers=bob)).json()

        (await client.post(f"{path}/review", json={"approved": False}, headers=bob)).raise_for_status()
        await service.ff.run(letter).result()
        assert "Published" not in capsys.readouterr().out
        assert not sim.warnings


@pytest.mark.server
@pytest.mark.parametrize("limits", [{"requests": 2, "tokens": 1_000}, {"requests": 9, "tokens": 250}])
def test_the_provider_refuses_a_request_beyond_either_limit(limits):
    request = {"messages": [{"content": "Hi"}], "max_completion_tokens": 100}
    with runpy.run_path(str(ROOT / "examples/tenants/provider.py"))["Provider"](
        **limits, window_s=60
    ) as provider:
        threading.Thread(target=provider.serve_forever, args=[0.01], daemon=True).start()
        with httpx.Client(base_url=provider.url, trust_env=False) as client:
            answers = [client.post("/chat/completions", json=request) for _ in range(3)]
        provider.shutdown()
    assert [answer.status_code for answer in answers] == [200, 200, 429]
    assert 0 < int(answers[2].headers["Retry-After"]) <= 60
    assert (provider.peak_requests, provider.peak_tokens, provider.refused) == (2, 200, 1)
