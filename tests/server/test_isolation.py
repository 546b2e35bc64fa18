"""A token of one namespace learns nothing about another one, on any route or by any operation.

Everything that the namespace ``other`` has bears one uuid. Each question is asked three times: by a
stranger with ids that nobody has, by the stranger with the ids of ``other``, and by its owner. The
first two answers are the same to the byte; that the third differs shows that there was something to
be seen.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import msgspec
import pytest

from flowfabric.contracts.keyring import SeedWaitpointHmacSecretArgs
from flowfabric.contracts.packed import JSON
from flowfabric.engine.engine import Engine
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.server.routes import ROUTES, Route
from flowfabric.server.routes.commands import operations
from flowfabric.stores.memory import MemoryStore
from tests.contracts.samples import UUID
from tests.server.conftest import SECRET
from tests.server.tenants import (
    OTHERS,
    body_of,
    command_of,
    creation,
    everything,
    path_of,
)

NOBODYS = "33333333-2222-4333-8444-555555555555"
EVERYTHING = tuple(Role)
VARIES = re.compile(r'\b1[0-9]{12}\b|\{fp:\d+\}|"seed":\d+')
"""Times, each store's hash seed, and partitions: that of a flow follows from its id."""

CREATES = {
    "create_execution",
    "create_flow",
    "submit_flow",
    "create_budget",
    "create_quota_policy",
    "declare_budget",
    "declare_quota_policy",
    "start_bulk",
}
"""An id that is taken cannot be taken again, and only that is said; ids are random, so nobody guesses one."""


@asynccontextmanager
async def two_namespaces() -> AsyncIterator[tuple[httpx.AsyncClient, Engine]]:
    """A server whose namespace ``other`` has one of everything, and whose ``demo`` has nothing."""
    tokens = [entry_for(namespace, namespace, EVERYTHING, namespace) for namespace in ("demo", "other")]
    async with Engine(MemoryStore()) as engine:
        await engine.execute(SeedWaitpointHmacSecretArgs(kid="k1", secret_hex=SECRET))
        for command in everything():
            await engine.execute(command, namespace="other")
        service = Service(engine, ServerOptions(tokens=tuple(tokens)))
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://server") as client:
            yield client, engine
        service.close()


async def ask(
    client: httpx.AsyncClient, who: str, whose: str, asked: tuple[str, str], body: str | None = None
) -> tuple[int, str]:
    """What a token is answered when it asks for this uuid; the uuid itself is blotted out."""
    method, path = asked
    answer = await client.request(
        method,
        path.replace(UUID, whose),
        content=None if body is None else body.replace(UUID, whose),
        headers={"Authorization": f"Bearer {who}", "Content-Type": JSON},
    )
    return answer.status_code, VARIES.sub("", answer.text.replace(whose, ""))


async def three_answers(method: str, path: str, body: str | None) -> list[tuple[int, str]]:
    """Nobody's ids and those of ``other`` as a stranger sees them, and the latter as their owner does."""
    answers = []
    for who, whose in (("demo", NOBODYS), ("demo", OTHERS), ("other", OTHERS)):
        async with two_namespaces() as (client, _):
            answers.append(await ask(client, who, whose, (method, path), body))
    return answers


BLIND = {
    "add_execution_to_flow",
    "block_route",
    "capabilities",
    "claim_batch",
    "claim_for_worker",
    "expire_execution",
    "find_ids",
    "get_execution_result",
    "issue_claim_grant",
    "list_declarations",
    "list_edges",
    "list_execution_summaries",
    "list_expired_leases",
    "list_flows",
    "list_locks",
    "list_suspended",
    "list_waitpoint_hmac_kids",
    "list_workers",
    "log_export",
    "ping",
    "read_budget_history",
    "read_hash_seed",
    "read_pending_work",
    "read_retention",
    "rotate_waitpoint_hmac_secret",
    "rotate_waitpoint_hmac_secret_all",
    "scan_eligible",
    "seed_waitpoint_hmac_secret",
    "server_time",
    "set_retention",
    "stage_dependency_edge",
    "tail_events",
    "trim_retention",
    "unset_retention",
}
"""Operations that tell their owner no more: because it has nothing of the kind, or they name nothing."""


@pytest.mark.exhaustive
@pytest.mark.parametrize("operation", sorted(set(operations()) - CREATES))
async def test_an_operation_answers_for_another_namespaces_ids_as_for_unknown_ids(operation: str) -> None:
    told_more = False
    for full in (False, True):
        body = command_of(operation, full=full)
        missing, foreign, own = await three_answers("POST", f"/v1/commands/{operation}", body)
        assert foreign == missing
        told_more |= own != missing
    assert told_more == (operation not in BLIND)


@pytest.mark.parametrize("operation", sorted(CREATES))
async def test_records_of_another_namespace_are_not_replaced(operation: str) -> None:
    body = command_of(operation, full=False)
    async with two_namespaces() as (client, _):
        before = await seen_by_its_owner(client)
        status, told = await ask(client, "demo", OTHERS, ("POST", f"/v1/commands/{operation}"), body)
        assert status in (400, 409)
        assert "secret" not in told
        assert await seen_by_its_owner(client) == before


async def seen_by_its_owner(client: httpx.AsyncClient) -> list[tuple[int, str]]:
    return [
        await ask(client, "other", OTHERS, ("GET", path_of(route)))
        for route in ROUTES
        if route.method == "GET" and "/v1/view/" in route.path and "{" in route.path
    ]


WITH_IDS = [route for route in ROUTES if re.search(r"_id}|{key}|/schedules/", route.path)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("route", WITH_IDS, ids=lambda route: f"{route.method} {route.path}")
async def test_a_route_answers_for_another_namespaces_ids_as_for_unknown_ids(route: Route) -> None:
    answers = []
    for whose in (NOBODYS, OTHERS):
        async with two_namespaces() as (client, _):
            answers.append(await ask(client, "demo", whose, (route.method, path_of(route)), body_of(route)))
    assert answers[0] == answers[1]


async def test_lists_show_nothing_of_others() -> None:
    lists = [
        route
        for route in ROUTES
        if route.method == "GET" and route.path.startswith("/v1/") and "{" not in route.path
    ]
    async with two_namespaces() as (client, _):
        for route in lists:
            if "/live/" not in route.path:
                query = "?partition=7" if "partition" in route.query else ""
                _, told = await ask(client, "demo", OTHERS, ("GET", f"{route.path}{query}"))
                assert "secret" not in told
                assert "other" not in told, route.path


BY_ID = ("/v1/executions?partition=7&", "/v1/view/suspended?", "/v1/view/flows?")
"""Lists whose cursors name what they continue behind."""


@pytest.mark.slow
@pytest.mark.parametrize("path", BY_ID)
async def test_a_cursor_of_another_namespace_leads_to_the_same_page_as_an_unknown_one(path: str) -> None:
    """Between the ids is nothing of the caller's, so all of them have to lead to the same page."""
    answers = []
    for whose in (f"21{OTHERS[2:]}", OTHERS, NOBODYS):
        async with two_namespaces() as (client, engine):
            for first in "19":
                own = creation(f"{{fp:7}}:{first}{OTHERS[1:]}")
                await engine.execute(msgspec.structs.replace(own, namespace="demo"), namespace="demo")
            cursor = whose if "flows" in path else f"%7Bfp:7%7D:{whose}"
            answers.append(await ask(client, "demo", whose, ("GET", f"{path}cursor={cursor}")))
    assert answers[0] == answers[1] == answers[2]
