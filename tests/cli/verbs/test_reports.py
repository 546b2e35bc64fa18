"""``kinds`` and ``cost`` on the command line, over HTTP and in the blocking API."""

import asyncio

import httpx
import pytest

from flowfabric import FlowFabric, Task, sync
from flowfabric.engine.operations import costs
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app


async def work_and_view(url, *paths):
    ff = FlowFabric(url)

    @ff.handler
    async def order(task: Task, cents: int) -> None:
        await task.report_usage(cents=cents)

    async with ff, ff.worker():
        for cents, tags in ((20, {"customer": "acme"}), (1, {"customer": "acme"}), (3, {"who": "\x1b[31m"})):
            await (await ff.submit(order, cents, tags=tags)).result()
        tokens = (entry_for("token-of-a-reader", "reader", (Role.READ,), ff.namespace),)
        service = Service(ff.engine, ServerOptions(tokens=tokens))
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(make_app(service)),
            base_url="http://localhost",
            headers={"Authorization": "Bearer token-of-a-reader"},
        ) as client:
            answers = [(await client.get(path)).json() for path in paths]
        service.close()
    return answers


@pytest.mark.slow
def test_kinds_are_the_same_in_the_terminal_over_http_and_in_python(shell):
    [page] = asyncio.run(work_and_view(shell.url, "/v1/view/kinds?since=24h"))
    printed = shell.json("kinds", "--since", "24h")
    assert (printed.keys(), printed["kinds"], printed["next_cursor"]) == (page.keys(), page["kinds"], None)
    [row] = page["kinds"]
    nothing = {"p50": None, "p95": None}
    previous = {"completed": 0, "failed": 0, "failure_rate": 0, "waiting_ms": nothing, "running_ms": nothing}
    assert (row.pop("kind"), row.pop("previous"), row.keys()) == ("order", previous, previous.keys())
    assert shell.out("kinds").splitlines()[1].split()[:4] == ["order", "3", "0", "0.0%"]
    assert "previous period starts at" in shell.err
    with sync.FlowFabric(shell.url) as ff:
        assert [(row.kind, row.completed) for row in ff.kinds()] == [("order", 3)]


@pytest.mark.slow
def test_costs_are_the_same_in_the_terminal_over_http_and_in_python(shell, monkeypatch):
    [page] = asyncio.run(work_and_view(shell.url, "/v1/view/costs?by=customer&since=1d&tag=customer=acme"))
    assert page == {"costs": {"acme": {"cents": 21}}, "next_cursor": None}
    monkeypatch.setattr(costs, "RUNS_PER_CALL", 1)
    assert shell.json("cost", "--by", "customer", "--since", "1d", "--tag", "customer=acme") == page
    assert shell.out("cost", "--by", "who").split() == ["who", "cents", "(no", "tag)", "21", "\\x1b[31m", "3"]
    assert shell.run("cost")[0] == 2
    with sync.FlowFabric(shell.url) as ff:
        assert ff.runs(tags={"customer": "acme"}).cost(by="customer") == page["costs"]
